"""Tells the client's cluster from another one with the same name, such as one that a backup was restored into (R154).

Epochs and versions of two clusters cannot be compared. A cluster has no id of its own, but each data directory has a
random one, and two nodes of one cluster always know an id in common.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kvclient.net.connection import NodeConnection
from kvclient.wire.status import NO_QUORUM


class ClusterIdentity:
    """The node ids by which a client knows its cluster."""

    def __init__(self) -> None:
        self._node_ids: set[int] = set()
        self.era = 0
        """How often the client has moved to another cluster."""

    def is_foreign(self, welcome: Mapping[str, Any]) -> bool:
        """Return whether a WELCOME comes from another cluster.

        A node that is not serving proves nothing, because it may have lost its disk and be waiting to be rebuilt.
        """
        listed = welcome.get("node_ids") if welcome["serving"] else None
        return bool(listed and self._node_ids and self._node_ids.isdisjoint(listed))

    def learn(self, welcome: Mapping[str, Any]) -> None:
        """Record the ids in a WELCOME of the client's cluster. A node before release 0.5 sends only its own."""
        if welcome["serving"]:
            self._node_ids.update(welcome.get("node_ids", ()), (welcome["node_id"],))

    def forget(self) -> None:
        """Forget the known node ids and increment `era`, so that the next WELCOME defines the client's cluster."""
        self._node_ids.clear()
        self.era += 1


def should_move(foreign: NodeConnection, others: Iterable[NodeConnection]) -> bool:
    """Return whether the client should switch to the other cluster to which the connection `foreign` leads.

    It should if that node is more useful than all `others`: usable where they are not, or with a quorum that they lack.
    A surviving node of a lost cluster has no quorum, so the client prefers the new cluster.
    """
    return all(_usefulness(link) < _usefulness(foreign) for link in others)


def _usefulness(link: NodeConnection) -> tuple[bool, bool]:
    return link.is_usable, link.is_usable and link.health.degraded != NO_QUORUM
