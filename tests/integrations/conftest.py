"""Fixtures for the tests of the framework backends, which run on real clusters."""

from support.real_clusters import cluster, new_cluster, own_packages, shared_cluster

__all__ = ["cluster", "new_cluster", "own_packages", "shared_cluster"]
