"""Changes of the set of nodes, asked for until they have happened: whatever else goes wrong meanwhile.

Decides: when a change has happened, and how long it may take.  Leaves to others: which change (`nemeses_of_rings`), and
the processes and disks of the nodes (`cluster`).

A change may end itself, be refused because another one is not quite over, or lose its answer: so it is asked for again
until the ring shows it.  The ring is what the node says that has the latest one.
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
"""Within which a change must have happened, be there a fault or not: a window's fault ends long before."""
_ASK_S: Final = 5.0
_POLL_S: Final = 0.2

Stats = dict[str, Any]


class Change(NamedTuple):
    """What is asked for."""

    what: str
    node: str = ""
    by: str = ""
    comes: str = ""
    """The id of the node that is to be there afterwards."""

    def has_happened(self, stats: Stats) -> bool:
        """Return whether a ring that is not joint shows it."""
        nodes = {node["id"]: node["name"] for node in stats["nodes"]}
        return self.comes in nodes if self.comes else self.node not in nodes.values()


def latest(answers: Iterable[Stats | None]) -> Stats | None:
    """Return what the node says that has the latest ring; None if nobody answers."""
    return max((stats for stats in answers if stats), key=lambda stats: int(stats["epoch"]), default=None)


def members(stats: Stats) -> dict[str, str]:
    """Return the nodes of a ring, those that come or go among them, with their addresses."""
    return {node["name"]: node["address"] for node in stats["nodes"] if node["state"] != "dead"}


def unsettled(stats: Stats | None) -> list[str]:
    """Say why a change is not over."""
    if stats is None:
        return ["no node says which ring there is"]
    under_way = [f"ring {stats['epoch']} is still joint: {stats['what']}"] if stats["is_joint"] else []
    behind = [
        f"{name} still goes by ring {report['epoch']}, not by {stats['epoch']}"
        for name, report in stats["progress"].items()
        if report["epoch"] != stats["epoch"]
    ]
    return [*under_way, *stats["waits_for"], *behind]


def free_name(names: Sequence[str]) -> str:
    """Return the first name that no node has."""
    return next(name for number in count(1) if (name := f"n{number}") not in names)


async def look(cluster: Cluster) -> Stats | None:
    """Return the ring as it is now, and let the cluster follow it."""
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
    """Return the id of a node that was started to come in, once it has asked for that.  Raises LocalError."""
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < CHANGE_S:
        stats = await look(cluster)
        if stats is not None and probe.has_requested_join(stats, name, waited_s):
            return str(stats["candidates"][name]["id"])
        await asyncio.sleep(_POLL_S)
    raise LocalError(f"{name} was started and has not asked to be let in for {CHANGE_S:g} s")


async def change(cluster: Cluster, wanted: Change, begun: Callable[[], None]) -> float:
    """Ask for a change until it has happened and everybody has let go; return how many seconds that took.

    `begun` is called as soon as the ring is joint, or is over so soon.  Raises LocalError.
    """
    began_s, said = time.monotonic(), "nobody answers"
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
    raise LocalError(f"{wanted.what} {wanted.node} {wanted.by} has not happened in {CHANGE_S:g} s: {said}")


async def ask(cluster: Cluster, wanted: Change) -> str:
    """Ask for a change once; return why it is refused, or ""."""
    message = m.ChangeMembership(1, wanted.what, wanted.node, wanted.by, 0, b"")
    for host, port in cluster.hosts:
        stats = await _ask(cluster, host, port, message)
        if stats is not None:
            if "refused" not in stats:
                cluster.follow(members(stats))
            return str(stats.get("refused", ""))
    return "nobody answers"


async def give_up(cluster: Cluster) -> None:
    """Ask until no change is under way, and everybody has let go.  Raises LocalError."""
    began_s, reasons = time.monotonic(), [""]
    while time.monotonic() - began_s < CHANGE_S:
        stats = await look(cluster)
        if not (reasons := unsettled(stats)):
            return
        if stats is not None and stats["is_joint"]:
            await ask(cluster, Change("abort"))
        await asyncio.sleep(_POLL_S)
    raise LocalError(f"a change that is given up does not end in {CHANGE_S:g} s: {'; '.join(reasons)}")
