"""Drive membership changes to completion while other faults are active.

A change may abort, be rejected because the previous one is still finishing, or lose its reply. It is therefore
requested repeatedly until the ring reflects it. The current ring is taken from the node with the highest epoch.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import count
from typing import Final, NamedTuple, cast

from kvclient.wire.admin_replies import ChangeReply
from kvnode.server import messages as m
from kvnode.tools.admin import probe
from kvnode.tools.admin.probe import ProbeError
from scripts.harness.chaos.cluster import ChaosCluster, LocalError

CHANGE_S: Final = 120.0
"""Timeout for a membership change. It applies with or without concurrent faults, which end much sooner."""
_REQUEST_TIMEOUT_S: Final = 5.0
_POLL_S: Final = 0.2


class Change(NamedTuple):
    """A requested membership change: the action, the node it concerns, and the replacement node, if any."""

    what: str
    node: str = ""
    by: str = ""
    new_id: str = ""
    """The id of the node that must be a member afterwards, or "" if a node only leaves."""

    def has_happened(self, ring: ChangeReply) -> bool:
        """Return whether the given ring, which must not be joint, reflects this change."""
        nodes = {node["id"]: node["name"] for node in ring["nodes"]}
        return self.new_id in nodes if self.new_id else self.node not in nodes.values()


def latest(rings: Iterable[ChangeReply | None]) -> ChangeReply | None:
    """Return the ring status with the highest epoch, or None if no node responded."""
    return max((ring for ring in rings if ring), key=lambda ring: int(ring["epoch"]), default=None)


def members(ring: ChangeReply) -> dict[str, str]:
    """Return the addresses of a ring's nodes by name, including joining and leaving nodes but not dead ones."""
    return {node["name"]: node["address"] for node in ring["nodes"] if node["state"] != "dead"}


def unsettled(ring: ChangeReply | None) -> list[str]:
    """Return the reasons why a membership change is incomplete, or an empty list if it is complete."""
    if ring is None:
        return ["no node reported its ring"]
    under_way = [f"ring {ring['epoch']} is still joint: {ring['what']}"] if ring["is_joint"] else []
    behind = [
        f"{name} still uses ring {report['epoch']} instead of {ring['epoch']}"
        for name, report in ring["progress"].items()
        if report["epoch"] != ring["epoch"]
    ]
    return [*under_way, *ring["waits_for"], *behind]


def free_name(names: Sequence[str]) -> str:
    """Return the first name of the form n1, n2, ... that is not in `names`."""
    return next(name for number in count(1) if (name := f"n{number}") not in names)


async def fetch_ring(cluster: ChaosCluster) -> ChangeReply | None:
    """Fetch the latest ring status and update the cluster's node list from it. Return None if no node responds."""
    requests = [
        _request(cluster, host, port, m.ChangeMembership(1, "", "", "", 0, b"")) for host, port in cluster.hosts
    ]
    ring = latest(await asyncio.gather(*requests))
    if ring is not None:
        cluster.update_members(members(ring))
    return ring


async def _request(cluster: ChaosCluster, host: str, port: int, change: m.ChangeMembership) -> ChangeReply | None:
    try:
        return cast(
            ChangeReply,
            (await probe.request(host, port, cluster.config.cluster_name, change, _REQUEST_TIMEOUT_S)).message.stats,
        )
    except ProbeError:
        return None


async def wait_for_candidate(cluster: ChaosCluster, name: str) -> str:
    """Wait until a newly started node requests admission, and return its id. Raises LocalError on timeout."""
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < CHANGE_S:
        ring = await fetch_ring(cluster)
        if ring is not None and probe.has_requested_join(ring, name, waited_s):
            return str(ring["candidates"][name]["id"])
        await asyncio.sleep(_POLL_S)
    raise LocalError(f"{name} was started and did not request admission within {CHANGE_S:g} s")


async def change(cluster: ChaosCluster, requested: Change, begun: Callable[[], None]) -> float:
    """Request a membership change until it is complete and the old owners have dropped the moved data.

    Returns the elapsed seconds. `begun` is called once the ring is joint or the change has already finished. Raises
    LocalError on timeout.
    """
    began_s, last_reason = time.monotonic(), "no node responded"
    while time.monotonic() - began_s < CHANGE_S:
        ring = await fetch_ring(cluster)
        if ring is not None and not ring["is_joint"] and requested.has_happened(ring):
            begun()
            if not (reasons := unsettled(ring)):
                return time.monotonic() - began_s
            last_reason = "; ".join(reasons)
        elif ring is not None and ring["is_joint"]:
            begun()
            last_reason = "; ".join(unsettled(ring))
        elif ring is not None:
            last_reason = await request_change(cluster, requested) or last_reason
        await asyncio.sleep(_POLL_S)
    raise LocalError(
        f"{requested.what} {requested.node} {requested.by} did not complete within {CHANGE_S:g} s: {last_reason}"
    )


async def request_change(cluster: ChaosCluster, requested: Change) -> str:
    """Request a membership change once. Return the reason if it was rejected, or "" if it was accepted."""
    message = m.ChangeMembership(1, requested.what, requested.node, requested.by, 0, b"")
    for host, port in cluster.hosts:
        ring = await _request(cluster, host, port, message)
        if ring is not None:
            if "refused" not in ring:
                cluster.update_members(members(ring))
            return str(ring.get("refused", ""))
    return "no node responded"


async def abort_change(cluster: ChaosCluster) -> None:
    """Abort the current membership change and wait until cleanup has finished. Raises LocalError on timeout."""
    began_s, reasons = time.monotonic(), [""]
    while time.monotonic() - began_s < CHANGE_S:
        ring = await fetch_ring(cluster)
        if not (reasons := unsettled(ring)):
            return
        if ring is not None and ring["is_joint"]:
            await request_change(cluster, Change("abort"))
        await asyncio.sleep(_POLL_S)
    raise LocalError(f"the aborted membership change did not finish within {CHANGE_S:g} s: {'; '.join(reasons)}")
