"""`kvnode compact`: remove the deleted and expired values from the files of every node, and report the freed space.

A replica that has missed a delete takes its value for a live one. The command therefore has three phases (R95):

1. Each node turns the deletes and expiries that it knows of into committed tombstones.
2. A repair brings those to the replicas that lack them.
3. Each node rewrites its files.
"""

from __future__ import annotations

import asyncio
import sys
import time
from dataclasses import dataclass, replace
from typing import Any

from kvclient.wire.admin_replies import CompactionReply
from kvclient.wire.client_messages import COMPACT_ALL, COMPACT_ROWS
from kvnode.tools.admin import output, target
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import ClusterOptions, json_option, target_options
from kvnode.tools.cli.repair import has_failed, repair_nodes

POLL_S = 0.25
_FAILED_POLLS_MAX = 20
"""Number of consecutive failed polls after which a node is reported as failed."""
HEADERS = ("node", "before", "after", "freed", "live")
_OTHER_NODES = (
    "not every node may have been covered, because the cluster's nodes could not be listed or have changed meanwhile;"
    " run the command again"
)

_ONLY_REPORT = 0
"""The phase to request for a node's progress, without starting anything."""

NodeResult = dict[str, Any]
"""One node's entry in `--json`: its name with its sizes and any `leftover` values, or with an `error`."""


@command(short_help="Erase deleted and expired values now, and free their space.")
@target_options
@json_option
def compact(cluster: ClusterOptions, as_json: bool) -> None:
    """Rewrite the files of all nodes without their deleted, expired and overwritten values.

    If the exit code is 0, no file of a node holds a value that was deleted or had expired when the command started. The
    key of such a value stays until gc_grace has passed. If a node is down or may still hold a value, the command says
    why, and the exit code is 1.

    The command first repairs the replicas, because one may have missed a delete. The nodes keep serving. A node that
    uses SQLite needs twice the size of its file in free space, and may delay writes, so such nodes take turns. With
    --address, only the given nodes rewrite their files.

    To free space, nodes also compact by themselves once a third of their files is garbage, or when their disk is full.
    """
    started = time.monotonic()
    nodes, problems = asyncio.run(_compact(cluster.target, only_selected=bool(cluster.address)))
    seconds = round(time.monotonic() - started, 1)
    if as_json:
        output.echo(
            output.as_json({"seconds": seconds, "nodes": nodes, "problems": problems, "complete": not problems})
        )
    else:
        output.echo(_summary(nodes, problems, seconds))
    sys.exit(1 if problems else 0)


def _summary(nodes: list[NodeResult], problems: list[str], seconds: float) -> str:
    names = ("bytes_before", "bytes", "freed_bytes", "live_bytes")
    rows = [
        [node["node"], *("-" if node.get(name) is None else output.size(node[name]) for name in names)]
        for node in nodes
    ]
    freed = output.size(sum(node.get("freed_bytes", 0) for node in nodes))
    return "\n".join([output.table(HEADERS, rows), *problems, f"{freed} freed in {seconds} s"])


async def _compact(selected: target.Target, *, only_selected: bool) -> tuple[list[NodeResult], list[str]]:
    """Run the three phases. Return the result of each compacted node, and the reasons why values may remain.

    The first two phases involve the whole cluster. With `only_selected`, the third leaves out the other nodes.
    """
    members_before = await _members(selected)
    everyone = members_before or selected  # if no node has replied, the phases report each node's error

    with_tombstones = await _run_phase(everyone, COMPACT_ROWS, "finish deletes", one_at_a_time=False)
    early_problems = _problems(with_tombstones) or await _repair(everyone)

    # Despite such problems, the nodes free what they can.
    # SQLite stores no writes during its last step, so its nodes take turns, and a majority stays free.
    has_sqlite = any(node.get("engine") == "sqlite" for node in with_tombstones)
    rewriting = selected if only_selected else everyone
    compacted = await _run_phase(rewriting, COMPACT_ALL, "compact", one_at_a_time=has_sqlite)
    if problems := _problems(compacted) or early_problems:
        return compacted, problems

    # A node that has joined meanwhile may have been sent a value whose delete had not been repaired yet.
    members_after = await _members(everyone)
    if members_before is None or members_after is None or set(members_after.names) != set(members_before.names):
        return compacted, [_OTHER_NODES]
    return compacted, []


async def _repair(nodes: target.Target) -> list[str]:
    """Repair all stores, and return the problem if that has failed."""
    if any(map(has_failed, await repair_nodes(nodes, store=""))):
        return ["a replica may have missed a delete, because the repair failed; `kvnode repair` has the details"]
    return []


async def _members(found: target.Target) -> target.Target | None:
    """Return `found` with all nodes of the cluster, or None if none replies. A URL or a file may lack some."""
    from kvnode.tools.admin import probe

    try:
        table = await probe.table(found.addresses, found.cluster)
    except probe.ProbeError:
        return None
    given = dict(zip(found.names, found.addresses, strict=True))
    addresses = tuple(given.get(name, address) for name, address in zip(table.names, table.addresses, strict=True))
    return replace(found, names=table.names, addresses=addresses)


def _problems(nodes: list[NodeResult]) -> list[str]:
    problems = []
    for node in nodes:
        if "error" in node:
            problems.append(f"{node['node']} was not compacted: {node['error']}")
        elif node["leftover"]:
            problems.append(f"{node['node']} may still hold deleted values: {node['leftover']}")
    return problems


async def _run_phase(nodes: target.Target, phase: int, title: str, *, one_at_a_time: bool) -> list[NodeResult]:
    """Run `phase`, which is `COMPACT_ROWS` or `COMPACT_ALL`, on all `nodes`, and show a progress bar."""
    runs = [_NodeRun(name, address, nodes.cluster) for name, address in zip(nodes.names, nodes.addresses, strict=True)]
    turns = asyncio.Semaphore(1 if one_at_a_time else len(runs))

    async def in_turn(run: _NodeRun) -> NodeResult:
        async with turns:
            return await run.complete(phase)

    with output.progress(title, 100) as advance:
        results = asyncio.gather(*map(in_turn, runs))
        while not results.done():
            await asyncio.wait([results], timeout=POLL_S)
            unfinished = ", ".join(run.name for run in runs if run.progress < 1)
            advance(round(100 * sum(run.progress for run in runs) / len(runs)), unfinished)
    return results.result()


@dataclass
class _NodeRun:
    """One phase on one node."""

    name: str
    address: tuple[str, int]
    cluster: str
    progress: float = 0.0
    """From 0 to 1. It is 1 only once the run has ended."""

    async def complete(self, phase: int) -> NodeResult:
        """Start the phase, wait for its end, and return the node's sizes or an error."""
        from kvnode.tools.admin import probe

        try:
            before = await probe.compact(*self.address, self.cluster, phase)
            after = await self._poll_until_ended(before)
        except probe.ProbeError as error:
            return {"node": self.name, "error": str(error)}
        finally:
            self.progress = 1.0
        if phase == COMPACT_ALL and (after["problem"] or after["runs"] <= before["runs"]):
            reason = after["problem"] or "the node restarted meanwhile; run the command again"
            return {"node": self.name, "error": reason}
        return {
            "node": self.name,
            "engine": after["engine"],
            "bytes_before": before["bytes"],
            "bytes": after["bytes"],
            "live_bytes": after["live_bytes"],
            "freed_bytes": max(0, before["bytes"] - after["bytes"]),
            "leftover": after["leftover"] if phase == COMPACT_ALL else after["leftover_in_rows"],
        }

    async def _poll_until_ended(self, reply: CompactionReply) -> CompactionReply:
        """Return the node's first reply that is not `running`. Raises ProbeError if it stays silent."""
        from kvnode.tools.admin import probe

        failed_polls = 0
        while reply["running"]:
            self.progress = min(0.99, max(self.progress, reply["done"]))
            await asyncio.sleep(POLL_S)
            try:
                reply = await probe.compact(*self.address, self.cluster, _ONLY_REPORT)
                failed_polls = 0
            except probe.ProbeError:
                failed_polls += 1
                if failed_polls > _FAILED_POLLS_MAX:
                    raise
        return reply
