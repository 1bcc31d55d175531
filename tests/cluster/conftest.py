"""Fixtures for tests that run clusters of real processes."""

from support.old_releases import install_release
from support.real_clusters import cluster, command, new_cluster, own_packages, shared_cluster

__all__ = ["cluster", "command", "install_release", "new_cluster", "own_packages", "shared_cluster"]
