"""`kvnode compact`: have every node rewrite its files now, and report the space that this frees."""

from __future__ import annotations

import asyncio
import sys
import time
from typing import Any

from kvnode.tools.admin import output, target
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import ClusterOptions, json_option, target_options

POLL_S = 0.25
_FAILED_POLLS_MAX = 20
"""Number of consecutive failed polls after which a node is reported as failed."""
HEADERS = ("node", "before", "after", "freed", "live")

Stats = dict[str, Any]


@command(short_help="Free the disk space of deleted and expired values now.")
@target_options
@json_option
def compact(cluster: ClusterOptions, as_json: bool) -> None:
    """Rewrite the files of all nodes without their deleted, expired and overwritten values.

    Nodes do this by themselves once a third of their files is garbage, or when their disk is full. The command starts
    it immediately and without pauses. The nodes keep serving, and they finish even if you interrupt the command.

    Tombstones stay until gc_grace has passed, and the write-ahead log keeps its size. A node that is down is reported,
    and the exit code is 1. With --address, only the given nodes are compacted.
    """
    found = cluster.target
    started = time.monotonic()
    nodes = asyncio.run(_compact(found))
    seconds = round(time.monotonic() - started, 1)
    is_complete = not any("error" in node for node in nodes)
    if as_json:
        output.echo(output.as_json({"seconds": seconds, "nodes": nodes, "complete": is_complete}))
    else:
        output.echo(_summary(nodes, seconds))
    sys.exit(0 if is_complete else 1)


def _summary(nodes: list[Stats], seconds: float) -> str:
    names = ("bytes_before", "bytes", "freed_bytes", "live_bytes")
    rows = [
        [node["node"], *("-" if node.get(name) is None else output.size(node[name]) for name in names)]
        for node in nodes
    ]
    errors = [f"{node['node']} was not compacted: {node['error']}" for node in nodes if "error" in node]
    freed = output.size(sum(node.get("freed_bytes", 0) for node in nodes))
    return "\n".join([output.table(HEADERS, rows), *errors, f"{freed} freed in {seconds} s"])


async def _compact(found: target.Target) -> list[Stats]:
    done = [0.0] * len(found.addresses)
    with output.progress("compact", 100) as advance:
        nodes = asyncio.gather(*(_compact_node(found, at, done) for at in range(len(done))))
        while not nodes.done():
            await asyncio.wait([nodes], timeout=POLL_S)
            running = ", ".join(name for name, part in zip(found.names, done, strict=True) if part < 1)
            advance(round(100 * sum(done) / len(done)), running)
    return nodes.result()


async def _compact_node(found: target.Target, at: int, done: list[float]) -> Stats:
    """Compact the files of the node at index `at` in the cluster `found`, and return the sizes or an error.

    Meanwhile, the function stores the node's progress, from 0 to 1, in `done[at]`.
    """
    from kvnode.tools.admin import probe

    name = found.names[at]
    host, port = found.addresses[at]
    failures = 0
    try:
        first = stats = await probe.compact(host, port, found.cluster, 1)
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
    if stats["problem"] or stats["runs"] <= first["runs"]:
        return {"node": name, "error": stats["problem"] or "the node restarted meanwhile; run the command again"}
    sizes = {"bytes_before": first["bytes"], "bytes": stats["bytes"], "live_bytes": stats["live_bytes"]}
    return {"node": name, **sizes, "freed_bytes": max(0, first["bytes"] - stats["bytes"])}
