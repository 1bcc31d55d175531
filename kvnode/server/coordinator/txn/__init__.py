"""Transactions across keys: two-phase commit and the resolution of intents."""
