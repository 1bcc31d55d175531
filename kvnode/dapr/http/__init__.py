"""Dapr's state API over HTTP, and the gateway's web dashboard (the live page)."""
