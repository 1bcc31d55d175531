"""Fixtures for the gateway's unit tests, which use a scripted cluster."""

from scripted import cluster, kv, make_cluster

__all__ = ["cluster", "kv", "make_cluster"]
