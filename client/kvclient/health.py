"""Determines from the nodes' status reports whether every partition currently has a quorum.

A partition has a quorum if a serving node that this client can reach is connected to enough of the partition's replicas
(counting itself) and does not suspect them. That is what a coordinator needs (section 2 of the protocol).

The result can be slightly stale. A node that died less than a second ago may still be counted, unless the caller knows
its state from another source, such as the supervisor of a local cluster.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from kvclient.net.routing import Table

SERVING = "serving"
UP = "up"
UNREACHABLE = "unreachable"
"""State of a node that did not reply to this client. Other nodes may still be able to reach it."""


class Health(NamedTuple):
    """The result of `Kv.health`."""

    ok: bool
    """True if every partition has a quorum."""
    partitions: int
    """Total number of partitions."""
    without_quorum: int
    """Number of partitions in which at least one of the checked stores has no quorum."""
    nodes: Mapping[str, str]
    """The state of each node, by name: "serving", "joining", "draining" or "unreachable"."""
    reason: str
    """Why the cluster is unhealthy; "" if it is healthy."""


def evaluate(table: Table, stores: Sequence[str], stats: Mapping[str, Mapping[str, Any]]) -> Health:
    """Compute the health of `stores` from the status of each node, as returned by `Kv.status`."""
    nodes = {name: str(stats.get(name, {}).get("state", UNREACHABLE)) for name in table.names}
    gone = {index for index, name in enumerate(table.names) if nodes[name] not in (SERVING, UNREACHABLE)}
    views = [
        _view(table, stats[name], index) - gone for index, name in enumerate(table.names) if nodes[name] == SERVING
    ]
    needs = {(settings.replicas, settings.quorum) for settings in map(table.settings, stores)}
    verdicts: dict[tuple[int, ...], bool] = {}
    without_quorum = 0
    for preference in table.preference:
        order = tuple(preference)
        if order not in verdicts:
            verdicts[order] = all(
                any(len(view.intersection(order[:replicas])) >= quorum for view in views) for replicas, quorum in needs
            )
        without_quorum += not verdicts[order]
    return Health(not without_quorum, table.partitions, without_quorum, nodes, _reason(table, nodes, without_quorum))


def _view(table: Table, stats: Mapping[str, Any], index: int) -> set[int]:
    """Return the indices of the nodes that a node reports as up, including its own."""
    peers = stats.get("peers")
    if not isinstance(peers, dict):
        return {index}
    return {index} | {number for number, name in enumerate(table.names) if peers.get(name) == UP}


def _reason(table: Table, nodes: Mapping[str, str], without_quorum: int) -> str:
    if not without_quorum:
        return ""
    others = ", ".join(f"{name} is {state}" for name, state in nodes.items() if state != SERVING)
    because = others or "the nodes are not connected to each other"
    return f"{without_quorum} of {table.partitions} partitions have no quorum: {because}"
