"""Fixtures for the gateway's unit tests, which use a scripted cluster."""

from support.scripted_cluster import cluster, kv, make_cluster

__all__ = ["cluster", "kv", "make_cluster"]
