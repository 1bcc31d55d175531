"""Determines from the nodes' status reports whether every partition has a quorum, and which nodes are degraded.

A partition has a quorum if some node could coordinate its requests. That node must be
serving and reachable from this client. It must also be connected to enough of the partition's replicas, and must not
suspect them of having failed. If the node is a replica, it counts itself. The replicas must suffice both for strong
calls and for the store's default W and R (R183). A replica whose disk hangs or is full counts only for R.

The result can be slightly stale. A node that died less than a second ago may still be counted, unless the caller knows
its state from another source, such as the supervisor of a local cluster.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from kvclient.consistency import plan_read, plan_write, read_level
from kvclient.net.routing.routing_table import Table
from kvclient.options import Options, StoreSettings
from kvclient.wire.status import DEGRADED_CAUSES

SERVING = "serving"
JOINING = "joining"
UP = "up"
UNREACHABLE = "unreachable"
"""State of a node that did not reply to this client. Other nodes may still be able to reach it."""
UNRESPONSIVE = "unresponsive"
"""The cause of degradation for a node that other nodes report as slow or silent.

It is used only if the node reports no cause itself.
"""


class _Fields(NamedTuple):
    ok: bool
    partitions: int
    without_quorum: int
    nodes: Mapping[str, str]
    reason: str


class Health(_Fields):
    """The result of `Kv.health`: a named tuple of five fields, which also has the property `degraded`.

    Attributes:
        ok: True if every partition has enough replicas for strong calls, and for the stores' default W and R.
        partitions: Total number of partitions.
        without_quorum: Number of partitions in which at least one of the checked stores has no quorum.
        nodes: The state of each node, by name: "serving", "joining", "draining" or "unreachable".
        reason: Why the cluster is unhealthy; "" if it is healthy.
    """

    _degraded: Mapping[str, str] = {}  # not a field, because programs unpack the five released ones
    _lacks_only_defaults = False

    @property
    def degraded(self) -> dict[str, str]:
        """Maps the name of each degraded node to the cause. Requests avoid these nodes, so `ok` may still be true.

        The causes are "slow-disk", "slow-loop", "slow-network", "no-quorum", "disk-full", "catching-up" and
        "unresponsive".
        """
        return dict(self._degraded)

    def __repr__(self) -> str:
        fields = super().__repr__()
        return f"{fields[:-1]}, degraded={self._degraded!r})" if self._degraded else fields


def default_quorums(settings: StoreSettings) -> tuple[int, int]:
    """Return how many replicas a write and a read without options need, at the store's consistency level."""
    write = plan_write(settings, Options())
    read = plan_read(settings, Options())
    w = write.put_w
    return max(settings.quorum, w) if write.strong else w, settings.quorum if read.strong else read.r


def default_level(settings: StoreSettings) -> str:
    """Return the consistency level of a read without options."""
    return read_level(settings, Options())


def replicas_needed(settings: StoreSettings) -> int:
    """Return how many replicas of a key must be available for both default and strong calls to succeed."""
    return max(settings.quorum, *default_quorums(settings))


def evaluate(
    table: Table,
    stores: Sequence[str],
    stats: Mapping[str, Mapping[str, Any]],
    *,
    strong_only: bool = False,
    stall: str = "",
) -> Health:
    """Compute the health of `stores` from the status of each node, as returned by `Kv.status`.

    With `strong_only`, the stores' default W and R are ignored. `stall` describes a stall of this client during the
    check, which makes healthy nodes appear unreachable.
    """
    nodes = _states(table, stats)
    writes = set()
    reads = set()
    for settings in map(table.settings, stores):
        w, r = (0, 0) if strong_only else default_quorums(settings)
        writes.add((settings.replicas, max(settings.quorum, w)))
        reads.add((settings.replicas, r))
    without_quorum = partitions_lacking(table, stats, writes=writes, reads=reads)
    reason = _reason(table, nodes, disk_faults(stats), without_quorum)
    lacks_only_defaults = bool(reason) and not strong_only and evaluate(table, stores, stats, strong_only=True).ok
    if lacks_only_defaults:
        reason += "; strong calls still succeed, but a store's default W or R needs more replicas"
    if reason and stall and UNREACHABLE in nodes.values():
        reason += f"; {stall}"
    health = Health(not without_quorum, table.partitions, without_quorum, nodes, reason)
    health._degraded = degraded_nodes(stats)
    health._lacks_only_defaults = lacks_only_defaults
    return health


def _states(table: Table, stats: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    return {name: str(stats.get(name, {}).get("state", UNREACHABLE)) for name in table.names}


def disk_faults(stats: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    """Map each node that cannot store writes to a clause such as "the disk of n1 hangs"."""
    disks = {name: own.get("disk") or {} for name, own in stats.items()}
    return {
        name: f"the disk of {name} {'is full' if disk.get('is_full') else 'hangs'}"
        for name, disk in disks.items()
        if disk.get("is_full") or disk.get("is_hanging")
    }


def partitions_lacking(
    table: Table,
    stats: Mapping[str, Mapping[str, Any]],
    *,
    writes: Collection[tuple[int, int]] = (),
    reads: Collection[tuple[int, int]] = (),
) -> int:
    """Count the partitions of which no node reaches enough replicas. Each need is an N and a quorum size."""
    nodes = _states(table, stats)
    gone = {index for index, name in enumerate(table.names) if nodes[name] not in (SERVING, UNREACHABLE)}
    views = [
        _view(table, stats[name], index) - gone for index, name in enumerate(table.names) if nodes[name] == SERVING
    ]
    faults = disk_faults(stats)
    writable = [{index for index in view if table.names[index] not in faults} for view in views]
    verdicts: dict[tuple[int | None, ...], bool] = {}
    lacking = 0
    for order in table.preference_with_gaps():
        if order not in verdicts:
            verdicts[order] = all(
                any(_has_quorum(view, order[:replicas], quorum) for view in usable)
                for usable, needs in ((writable, writes), (views, reads))
                for replicas, quorum in needs
            )
        lacking += not verdicts[order]
    return lacking


def _has_quorum(view: set[int], replicas: tuple[int | None, ...], quorum: int) -> bool:
    if None in replicas:  # R41: a quorum needs at most the replicas that are not declared dead
        quorum = min(quorum, len(replicas) - replicas.count(None)) or 1
    return len(view.intersection(replicas)) >= quorum


def serves_strong_calls(health: Health) -> bool:
    """Return whether every partition has the quorums of strong calls, whatever the stores' default W and R are."""
    return health.ok or health._lacks_only_defaults


def degraded_nodes(stats: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    """Return a map from the name of each degraded node to the cause. `stats` maps node names to status reports.

    The cause comes from the node's own report. If the node did not reply, it comes from the reports of its peers.
    """
    found = {}
    for name, own in stats.items():
        cause = own.get("degraded", "")
        if own.get("state", UNREACHABLE) == UNREACHABLE:
            links = [link for other in stats.values() if (link := (other.get("links") or {}).get(name))]
            causes = [link["degraded"] for link in links if link.get("degraded")]
            causes += [UNRESPONSIVE for link in links if link.get("is_slow") or link.get("state") == "silent"]
            cause = causes[0] if causes else ""
        if cause:
            found[name] = str(cause)
    return found


def describe_cause(cause: str) -> str:
    """Return a clause that describes a cause of degradation, such as "its disk syncs are overdue"."""
    return "it is connected but does not respond" if cause == UNRESPONSIVE else DEGRADED_CAUSES.get(cause, cause)


def _view(table: Table, stats: Mapping[str, Any], index: int) -> set[int]:
    """Return the indices of the nodes that a node reports as up, including its own."""
    peers = stats.get("peers")
    if not isinstance(peers, dict):
        return {index}
    return {index} | {number for number, name in enumerate(table.names) if peers.get(name) == UP}


def _reason(table: Table, nodes: Mapping[str, str], faults: Mapping[str, str], without_quorum: int) -> str:
    if not without_quorum:
        return ""
    others = [f"{name} is {state}" for name, state in nodes.items() if state != SERVING]
    because = ", ".join([*others, *faults.values()]) or "the nodes are not connected to each other"
    return f"{without_quorum} of {table.partitions} partitions have no quorum: {because}"
