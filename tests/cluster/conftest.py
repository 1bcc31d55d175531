"""Fixtures for tests that run clusters of real processes."""

from processes import cluster, command, new_cluster, own_packages, shared_cluster

__all__ = ["cluster", "command", "new_cluster", "own_packages", "shared_cluster"]
