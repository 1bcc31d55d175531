"""Fixtures that provide a scripted cluster and a client connected to it."""

import pytest
from support.scripted_cluster import cluster, kv, make_cluster

__all__ = ["cluster", "kv", "make_cluster"]


@pytest.fixture(autouse=True)
def no_wait_between_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    """A scripted cluster keeps no snapshot by default, and each backup would spend a second on its attempts."""
    monkeypatch.setattr("kvnode.tools.bulk.backup.snapshot.RETRY_S", 0)
