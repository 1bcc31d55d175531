"""Fixtures for the tests of the framework backends, which run on real clusters."""

import pytest
from processes import cluster, new_cluster, own_packages, shared_cluster

from kvclient.integrations import _common

__all__ = ["cluster", "new_cluster", "own_packages", "shared_cluster"]


@pytest.fixture(scope="module", autouse=True)
def release_shared_clients():
    """Let the backends' clients end with their clusters, so that none keeps dialing ports that later tests reuse."""
    yield
    _common._connect.cache_clear()
