"""Dapr's state API over HTTP, and the live page."""
