"""Drive membership changes to completion while other faults are active.

A change may abort, be rejected because the previous one is still finishing, or lose its reply. It is therefore
requested repeatedly until the ring reflects it. The current ring is taken from the node with the highest epoch.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import count
from typing import Any, Final, NamedTuple

from kvclient.wire import messages as m
from kvnode.admin import probe
from kvnode.admin.probe import ProbeError
from scripts.harness.chaos.cluster import Cluster, LocalError

CHANGE_S: Final = 120.0
"""Timeout for a membership change. It applies with or without concurrent faults, which end much sooner."""
_ASK_S: Final = 5.0
_POLL_S: Final = 0.2

Stats = dict[str, Any]


class Change(NamedTuple):
    """A requested membership change: the action, the node it concerns, and the replacement node, if any."""

    what: str
    node: str = ""
    by: str = ""
    comes: str = ""
    """The id of the node that must be a member afterwards, or "" if a node only leaves."""

    def has_happened(self, stats: Stats) -> bool:
        """Return whether the given ring, which must not be joint, reflects this change."""
        nodes = {node["id"]: node["name"] for node in stats["nodes"]}
        return self.comes in nodes if self.comes else self.node not in nodes.values()


def latest(answers: Iterable[Stats | None]) -> Stats | None:
    """Return the ring status with the highest epoch, or None if no node responded."""
    return max((stats for stats in answers if stats), key=lambda stats: int(stats["epoch"]), default=None)


def members(stats: Stats) -> dict[str, str]:
    """Return the addresses of a ring's nodes by name, including joining and leaving nodes but not dead ones."""
    return {node["name"]: node["address"] for node in stats["nodes"] if node["state"] != "dead"}


def unsettled(stats: Stats | None) -> list[str]:
    """Return the reasons why a membership change is incomplete, or an empty list if it is complete."""
    if stats is None:
        return ["no node reported its ring"]
    under_way = [f"ring {stats['epoch']} is still joint: {stats['what']}"] if stats["is_joint"] else []
    behind = [
        f"{name} still uses ring {report['epoch']} instead of {stats['epoch']}"
        for name, report in stats["progress"].items()
        if report["epoch"] != stats["epoch"]
    ]
    return [*under_way, *stats["waits_for"], *behind]


def free_name(names: Sequence[str]) -> str:
    """Return the first name of the form n1, n2, ... that is not in `names`."""
    return next(name for number in count(1) if (name := f"n{number}") not in names)


async def look(cluster: Cluster) -> Stats | None:
    """Fetch the latest ring status and update the cluster's node list from it. Return None if no node responds."""
    asked = [_ask(cluster, host, port, m.ChangeMembership(1, "", "", "", 0, b"")) for host, port in cluster.hosts]
    stats = latest(await asyncio.gather(*asked))
    if stats is not None:
        cluster.follow(members(stats))
    return stats


async def _ask(cluster: Cluster, host: str, port: int, change: m.ChangeMembership) -> Stats | None:
    try:
        return dict((await probe.request(host, port, cluster.config.cluster_name, change, _ASK_S)).message.stats)
    except ProbeError:
        return None


async def arrived(cluster: Cluster, name: str) -> str:
    """Wait until a newly started node requests admission, and return its id. Raises LocalError on timeout."""
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < CHANGE_S:
        stats = await look(cluster)
        if stats is not None and probe.has_requested_join(stats, name, waited_s):
            return str(stats["candidates"][name]["id"])
        await asyncio.sleep(_POLL_S)
    raise LocalError(f"{name} was started and did not request admission within {CHANGE_S:g} s")


async def change(cluster: Cluster, wanted: Change, begun: Callable[[], None]) -> float:
    """Request a membership change until it is complete and the old owners have dropped the moved data.

    Returns the elapsed seconds. `begun` is called once the ring is joint or the change has already finished. Raises
    LocalError on timeout.
    """
    began_s, said = time.monotonic(), "no node responded"
    while time.monotonic() - began_s < CHANGE_S:
        stats = await look(cluster)
        if stats is not None and not stats["is_joint"] and wanted.has_happened(stats):
            begun()
            if not (reasons := unsettled(stats)):
                return time.monotonic() - began_s
            said = "; ".join(reasons)
        elif stats is not None and stats["is_joint"]:
            begun()
            said = "; ".join(unsettled(stats))
        elif stats is not None:
            said = await ask(cluster, wanted) or said
        await asyncio.sleep(_POLL_S)
    raise LocalError(f"{wanted.what} {wanted.node} {wanted.by} did not complete within {CHANGE_S:g} s: {said}")


async def ask(cluster: Cluster, wanted: Change) -> str:
    """Request a membership change once. Return the reason if it was rejected, or "" if it was accepted."""
    message = m.ChangeMembership(1, wanted.what, wanted.node, wanted.by, 0, b"")
    for host, port in cluster.hosts:
        stats = await _ask(cluster, host, port, message)
        if stats is not None:
            if "refused" not in stats:
                cluster.follow(members(stats))
            return str(stats.get("refused", ""))
    return "no node responded"


async def give_up(cluster: Cluster) -> None:
    """Abort the current membership change and wait until cleanup has finished. Raises LocalError on timeout."""
    began_s, reasons = time.monotonic(), [""]
    while time.monotonic() - began_s < CHANGE_S:
        stats = await look(cluster)
        if not (reasons := unsettled(stats)):
            return
        if stats is not None and stats["is_joint"]:
            await ask(cluster, Change("abort"))
        await asyncio.sleep(_POLL_S)
    raise LocalError(f"the aborted membership change did not finish within {CHANGE_S:g} s: {'; '.join(reasons)}")
