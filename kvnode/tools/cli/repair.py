"""`kvnode repair`: start anti-entropy on every node now, and report the results.

In each pair of nodes only one initiates the comparison (`kvnode.server.repair.anti_entropy.initiator`), so the command
sends the request to all nodes.
"""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import suppress
from dataclasses import replace
from typing import Any

import click

from kvclient import KvError
from kvclient.internal import store_prefix
from kvnode.tools.admin import output, target
from kvnode.tools.admin.advice import LIST_STORES_TIMEOUT_S, warn_if_unknown_store
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import ClusterOptions, json_option, target_options

POLL_S = 0.25
_FAILED_POLLS_MAX = 20
"""Number of consecutive failed polls after which a node is reported as failed."""
HEADERS = ("node", "compared with", "not compared with", "ranges", "differing", "records sent", "repaired")

_ONLY_REPORT, _BEGIN = 0, 1
"""What a request asks of a node: only its progress, or to begin a repair first."""

Stats = dict[str, Any]
"""A node's reply with its name, or its name and an `error`."""


@command(short_help="Compare all replicas now and repair differences.")
@click.option("--store", default="", help="Repair only this store. Default: all stores.")
@target_options
@json_option
def repair(cluster: ClusterOptions, as_json: bool) -> None:
    """Compare the replicas of all keys now, and repair those that differ.

    Nodes run this anti-entropy repair automatically every few minutes and when a node comes back; the command starts it
    immediately. It stays within the repair budget, so clients should not be affected.

    For each pair of nodes, the first node compares the ranges that both store. Its row in the output counts the records
    sent and repaired on both sides. A range is one partition of all stores with the same replica count. A node that is
    down is reported, and the exit code is 1. With --address, only the given nodes start comparisons.
    """
    found = cluster.target
    store = cluster.store
    if store:
        store_prefix(store)
        with suppress(KvError):  # unreachable nodes are reported below
            replace(cluster, timeout=LIST_STORES_TIMEOUT_S).run(lambda kv: warn_if_unknown_store(kv, store))
    started = time.monotonic()
    nodes = asyncio.run(repair_nodes(found, store))
    seconds = round(time.monotonic() - started, 1)
    failed = [stats for stats in nodes if has_failed(stats)]
    if as_json:
        output.echo(output.as_json({"seconds": seconds, "nodes": nodes, "complete": not failed}))
    else:
        output.echo(_summary(nodes, store, seconds, is_complete=not failed))
    sys.exit(1 if failed else 0)


def _summary(nodes: list[Stats], store: str, seconds: float, *, is_complete: bool) -> str:
    rows: list[list[object]] = []
    for stats in nodes:
        if "error" in stats:
            rows.append([stats["node"], *("-" for _ in HEADERS[1:])])
        else:
            failed = stats["failed"]
            compared = [name for name in stats["partners"] if name not in failed]
            counts = [stats[name] for name in ("compared", "differing", "sent", "repaired")]
            rows.append([stats["node"], ", ".join(compared) or "-", ", ".join(failed) or "-", *counts])
    repaired = sum(stats.get("repaired", 0) for stats in nodes)
    differing = sum(stats.get("differing", 0) for stats in nodes)
    ranges = sum(stats.get("compared", 0) for stats in nodes)
    of_store = f" of store {store!r}" if store else ""
    totals = f"{output.counted(repaired, 'key')}{of_store} repaired"
    totals += f"; {differing:,} of {output.counted(ranges, 'range')} differed"
    errors = [f"{stats['node']}: {stats['error']}" for stats in nodes if "error" in stats]
    if not is_complete:
        totals += "; not all replicas were compared"
    return output.paragraphs([output.table(HEADERS, rows, may_transpose=True), *errors, f"{totals}; {seconds:g} s"])


def has_failed(stats: Stats) -> bool:
    """Return whether a node's result shows that it has not compared all of its replicas."""
    return "error" in stats or bool(stats["failed"])


async def repair_nodes(found: target.Target, store: str) -> list[Stats]:
    """Start a repair on every node, poll until all have finished, and return each node's result."""
    # A node ignores the request during an earlier repair, which may cover another store, or precede the latest writes.
    await _until_all_idle(found, store, _ONLY_REPORT)
    return await _until_all_idle(found, store, _BEGIN)


async def _until_all_idle(found: target.Target, store: str, begin: int) -> list[Stats]:
    """Send each node the request `begin`, and return their last replies once none is repairing."""
    nodes = await asyncio.gather(*(_poll(found, at, store, begin) for at in range(len(found.names))))
    failures = [0] * len(nodes)
    with output.progress("repair", None) as advance:
        while any(stats.get("running") for stats in nodes):
            await asyncio.sleep(POLL_S)
            for at, stats in enumerate(nodes):
                if not stats.get("running"):
                    continue
                reply = await _poll(found, at, store, _ONLY_REPORT)
                failures[at] = failures[at] + 1 if "error" in reply else 0
                if "error" not in reply or failures[at] > _FAILED_POLLS_MAX:
                    nodes[at] = reply
            advance(sum(stats.get("compared", 0) for stats in nodes), _progress_text(nodes))
    return list(nodes)


def _progress_text(nodes: list[Stats]) -> str:
    ranges = sum(stats.get("ranges", 0) for stats in nodes)
    repaired = sum(stats.get("repaired", 0) for stats in nodes)
    unbuilt = [stats["node"] for stats in nodes if stats.get("trees", 1.0) < 1.0]
    waiting = f", still building hash trees on {', '.join(unbuilt)}" if unbuilt else ""
    return f"of {ranges} ranges, {output.counted(repaired, 'key')} repaired{waiting}"


async def _poll(found: target.Target, at: int, store: str, begin: int) -> Stats:
    from kvnode.tools.admin import probe

    host, port = found.addresses[at]
    try:
        stats = await probe.repair(host, port, found.cluster, begin, store)
    except probe.ProbeError as error:
        return {"node": found.names[at], "error": str(error)}
    return {"node": found.names[at], **stats}
