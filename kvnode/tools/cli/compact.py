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
from dataclasses import replace
from typing import Any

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

Stats = dict[str, Any]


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
    nodes, problems = asyncio.run(_compact(cluster.target, only_given=bool(cluster.address)))
    seconds = round(time.monotonic() - started, 1)
    if as_json:
        output.echo(
            output.as_json({"seconds": seconds, "nodes": nodes, "problems": problems, "complete": not problems})
        )
    else:
        output.echo(_summary(nodes, problems, seconds))
    sys.exit(1 if problems else 0)


def _summary(nodes: list[Stats], problems: list[str], seconds: float) -> str:
    names = ("bytes_before", "bytes", "freed_bytes", "live_bytes")
    rows = [
        [node["node"], *("-" if node.get(name) is None else output.size(node[name]) for name in names)]
        for node in nodes
    ]
    freed = output.size(sum(node.get("freed_bytes", 0) for node in nodes))
    return "\n".join([output.table(HEADERS, rows), *problems, f"{freed} freed in {seconds} s"])


async def _compact(found: target.Target, *, only_given: bool) -> tuple[list[Stats], list[str]]:
    """Run the three phases. Return the result of each compacted node, and the reasons why values may remain."""
    listed = await _members(found)
    members = listed or found  # each node's error is reported below
    prepared = await _run_on(members, COMPACT_ROWS, "finish deletes", one_at_a_time=False)
    unprepared = _problems(prepared)
    if not unprepared and any(map(has_failed, await repair_nodes(members, store=""))):
        unprepared = ["a replica may have missed a delete, because the repair failed; `kvnode repair` has the details"]
    # Even then, the nodes free what they can. SQLite stores no writes during its last step, so a majority stays free.
    takes_turns = any(node.get("engine") == "sqlite" for node in prepared)
    nodes = await _run_on(found if only_given else members, COMPACT_ALL, "compact", one_at_a_time=takes_turns)
    if problems := _problems(nodes) or unprepared:
        return nodes, problems
    # A node that has joined meanwhile may have been sent a value whose delete had not been repaired yet.
    listed_now = await _members(members)
    is_covered = listed is not None and listed_now is not None and set(listed_now.names) == set(listed.names)
    return nodes, [] if is_covered else [_OTHER_NODES]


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


def _problems(nodes: list[Stats]) -> list[str]:
    return [
        f"{node['node']} was not compacted: {node['error']}"
        if "error" in node
        else f"{node['node']} may still hold deleted values: {node['leftover']}"
        for node in nodes
        if "error" in node or node["leftover"]
    ]


async def _run_on(found: target.Target, begin: int, label: str, *, one_at_a_time: bool) -> list[Stats]:
    done = [0.0] * len(found.addresses)
    turns = asyncio.Semaphore(1 if one_at_a_time else len(done))

    async def in_turn(at: int) -> Stats:
        async with turns:
            return await _run_on_node(found, at, begin, done)

    with output.progress(label, 100) as advance:
        nodes = asyncio.gather(*map(in_turn, range(len(done))))
        while not nodes.done():
            await asyncio.wait([nodes], timeout=POLL_S)
            running = ", ".join(name for name, part in zip(found.names, done, strict=True) if part < 1)
            advance(round(100 * sum(done) / len(done)), running)
    return nodes.result()


async def _run_on_node(found: target.Target, at: int, begin: int, done: list[float]) -> Stats:
    """Run the phase `begin` on the node at index `at` in the cluster `found`, and return the sizes or an error.

    Meanwhile, the function stores the node's progress, from 0 to 1, in `done[at]`.
    """
    from kvnode.tools.admin import probe

    name = found.names[at]
    host, port = found.addresses[at]
    failures = 0
    try:
        first = stats = await probe.compact(host, port, found.cluster, begin)
        while stats["running"]:
            done[at] = min(0.99, max(done[at], stats["done"]))
            await asyncio.sleep(POLL_S)
            try:
                stats = await probe.compact(host, port, found.cluster, 0)
                failures = 0
            except probe.ProbeError:
                failures += 1
                if failures > _FAILED_POLLS_MAX:
                    raise
    except probe.ProbeError as error:
        return {"node": name, "error": str(error)}
    finally:
        done[at] = 1.0
    if begin == COMPACT_ALL and (stats["problem"] or stats["runs"] <= first["runs"]):
        return {"node": name, "error": stats["problem"] or "the node restarted meanwhile; run the command again"}
    return {
        "node": name,
        "engine": stats["engine"],
        "bytes_before": first["bytes"],
        "bytes": stats["bytes"],
        "live_bytes": stats["live_bytes"],
        "freed_bytes": max(0, first["bytes"] - stats["bytes"]),
        "leftover": stats["leftover"] if begin == COMPACT_ALL else stats["leftover_in_rows"],
    }
