"""Distinguishes the client's cluster from another with the same name, such as one restored from a backup (R154).

This matters because the membership epochs and key versions of two clusters cannot be compared. A cluster has no id of
its own. Instead, each node's data directory has a random id, and each node lists the ids of present and former members.
The lists of two nodes of one cluster always overlap.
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
        """The number of times that the client has switched to another cluster."""

    def is_foreign(self, welcome: Mapping[str, Any]) -> bool:
        """Return whether a node's handshake reply (WELCOME) shows that it belongs to another cluster than the client's.

        The result is False for a node that is not serving, because it may only have lost its disk and be waiting to be
        rebuilt.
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
    """Return whether the client should switch to the different cluster that the connection `foreign` has reached.

    `others` are the connections to the current cluster. The client switches if `foreign` is usable and none of them is,
    or if it has a quorum and none of them has. A replacement cluster is thus preferred to the surviving node of a lost
    cluster, which has no quorum.
    """
    return all(_usefulness(link) < _usefulness(foreign) for link in others)


def _usefulness(link: NodeConnection) -> tuple[bool, bool]:
    return link.is_usable, link.is_usable and link.health.degraded != NO_QUORUM
