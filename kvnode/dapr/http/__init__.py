"""Dapr's state, lock and configuration APIs over HTTP, and the gateway's web dashboard (the live page)."""
