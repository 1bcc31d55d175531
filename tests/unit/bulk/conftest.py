"""Fixtures that provide a scripted cluster and a client connected to it."""

from scripted import cluster, kv

__all__ = ["cluster", "kv"]
