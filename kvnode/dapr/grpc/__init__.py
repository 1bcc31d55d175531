"""Dapr's state API over gRPC."""
