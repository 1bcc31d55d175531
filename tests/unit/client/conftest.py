"""Fixtures that connect the client's tests to a scripted cluster."""

from scripted import cluster, kv, make_cluster, served

__all__ = ["cluster", "kv", "make_cluster", "served"]
