"""Connections to the nodes: addresses, TLS, credentials, the connection pool and routing."""
