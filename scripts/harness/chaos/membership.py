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

Facts = dict[str, Any]


class Change(NamedTuple):
    """What is asked for."""

    what: str
    node: str = ""
    by: str = ""
    comes: str = ""
    """The id of the node that is to be there afterwards."""

    def has_happened(self, facts: Facts) -> bool:
        """Return whether a ring that is not joint shows it."""
        nodes = {node["id"]: node["name"] for node in facts["nodes"]}
        return self.comes in nodes if self.comes else self.node not in nodes.values()


def latest(answers: Iterable[Facts | None]) -> Facts | None:
    """Return what the node says that has the latest ring; None if nobody answers."""
    return max((facts for facts in answers if facts), key=lambda facts: int(facts["epoch"]), default=None)


def members(facts: Facts) -> dict[str, str]:
    """Return the nodes of a ring, those that come or go among them, with their addresses."""
    return {node["name"]: node["address"] for node in facts["nodes"] if node["state"] != "dead"}


def unsettled(facts: Facts | None) -> list[str]:
    """Say why a change is not over."""
    if facts is None:
        return ["no node says which ring there is"]
    under_way = [f"ring {facts['epoch']} is still joint: {facts['what']}"] if facts["is_joint"] else []
    behind = [
        f"{name} still goes by ring {report['epoch']}, not by {facts['epoch']}"
        for name, report in facts["progress"].items()
        if report["epoch"] != facts["epoch"]
    ]
    return [*under_way, *facts["waits_for"], *behind]


def free_name(names: Sequence[str]) -> str:
    """Return the first name that no node has."""
    return next(name for number in count(1) if (name := f"n{number}") not in names)


async def look(cluster: Cluster) -> Facts | None:
    """Return the ring as it is now, and let the cluster follow it."""
    asked = [_ask(cluster, host, port, m.Change(1, "", "", "", 0, b"")) for host, port in cluster.hosts]
    facts = latest(await asyncio.gather(*asked))
    if facts is not None:
        cluster.follow(members(facts))
    return facts


async def _ask(cluster: Cluster, host: str, port: int, change: m.Change) -> Facts | None:
    try:
        return dict((await probe.ask(host, port, cluster.config.cluster_name, change, _ASK_S)).message.facts)
    except ProbeError:
        return None


async def arrived(cluster: Cluster, name: str) -> str:
    """Return the id of a node that was started to come in, once it has asked for that.  Raises LocalError."""
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < CHANGE_S:
        facts = await look(cluster)
        if facts is not None and probe.asks_to_join(facts, name, waited_s):
            return str(facts["candidates"][name]["id"])
        await asyncio.sleep(_POLL_S)
    raise LocalError(f"{name} was started and has not asked to be let in for {CHANGE_S:g} s")


async def change(cluster: Cluster, wanted: Change, begun: Callable[[], None]) -> float:
    """Ask for a change until it has happened and everybody has let go; return how many seconds that took.

    `begun` is called as soon as the ring is joint, or is over so soon.  Raises LocalError.
    """
    began_s, said = time.monotonic(), "nobody answers"
    while time.monotonic() - began_s < CHANGE_S:
        facts = await look(cluster)
        if facts is not None and not facts["is_joint"] and wanted.has_happened(facts):
            begun()
            if not (reasons := unsettled(facts)):
                return time.monotonic() - began_s
            said = "; ".join(reasons)
        elif facts is not None and facts["is_joint"]:
            begun()
            said = "; ".join(unsettled(facts))
        elif facts is not None:
            said = await ask(cluster, wanted) or said
        await asyncio.sleep(_POLL_S)
    raise LocalError(f"{wanted.what} {wanted.node} {wanted.by} has not happened in {CHANGE_S:g} s: {said}")


async def ask(cluster: Cluster, wanted: Change) -> str:
    """Ask for a change once; return why it is refused, or ""."""
    message = m.Change(1, wanted.what, wanted.node, wanted.by, 0, b"")
    for host, port in cluster.hosts:
        facts = await _ask(cluster, host, port, message)
        if facts is not None:
            if "refused" not in facts:
                cluster.follow(members(facts))
            return str(facts.get("refused", ""))
    return "nobody answers"


async def give_up(cluster: Cluster) -> None:
    """Ask until no change is under way, and everybody has let go.  Raises LocalError."""
    began_s, reasons = time.monotonic(), [""]
    while time.monotonic() - began_s < CHANGE_S:
        facts = await look(cluster)
        if not (reasons := unsettled(facts)):
            return
        if facts is not None and facts["is_joint"]:
            await ask(cluster, Change("abort"))
        await asyncio.sleep(_POLL_S)
    raise LocalError(f"a change that is given up does not end in {CHANGE_S:g} s: {'; '.join(reasons)}")
