"""Tie a continuous backup to one cluster, so that no other cluster's snapshot marks all its keys as deleted (R116).

A cluster has no id, and another may have its name and addresses. Like a client (R154), the file recognizes it by the
random ids of its present and former nodes, which it stores with its points.
"""

from __future__ import annotations

from kvclient import ConfigError, Kv
from kvclient.internal import Partitions
from kvnode.tools.bulk.continuous.layout import NODE_IDS
from kvnode.tools.bulk.continuous.writer import Writer


class OtherCluster(ConfigError):
    """The follower's addresses lead to another cluster than the one that it must follow."""


class Identity:
    """The cluster that a file follows. A file without a point follows any cluster with the name `expected`, if set."""

    def __init__(self, file: Writer, expected: str) -> None:
        self._file = file
        self._expected = expected

    def check(self, kv: Kv) -> list[int]:
        """Return the node ids of the cluster of `kv`, which are none until a node serves. Raises OtherCluster."""
        cluster = Partitions(kv)
        name = cluster.table.cluster
        found = cluster.node_ids
        where = ", ".join(str(link.address) for link in cluster.connections.values() if link.is_usable)
        newest = self._file.newest
        if found and newest is not None and found.isdisjoint(self._file.recall(NODE_IDS, list[int]) or ()):
            own = newest.scope.cluster
            other = "another cluster of that name" if name == own else f"the cluster {name!r}"
            raise OtherCluster(
                f"{self._file.path} follows the cluster {own!r}, but {where or 'the address'} belongs to {other}, so"
                " nothing was written; correct the address, or after a restore into a new cluster, keep this file and"
                " start a new file"
            )
        if found and self._expected not in ("", name):
            raise OtherCluster(
                f"{where or 'the address'} belongs to the cluster {name!r}, not {self._expected!r}, so nothing was"
                " written; correct the address"
            )
        return sorted(found)

    def record(self, node_ids: list[int]) -> None:
        """Store the result of `check`, within the draft of a point of that cluster."""
        self._file.remember(NODE_IDS, node_ids)
