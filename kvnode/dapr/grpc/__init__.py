"""Dapr's state, lock and configuration APIs over gRPC."""
