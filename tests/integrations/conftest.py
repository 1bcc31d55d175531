"""Fixtures for the tests of the framework backends, which run on real clusters."""

from processes import cluster, own_packages, shared_cluster

__all__ = ["cluster", "own_packages", "shared_cluster"]
