"""`kvnode repair`: let every node compare its copies with its partners now, and say what came of it.

Decides: how the progress of all nodes becomes one bar, and the summary.  Leaves to others: comparing and repairing
(`kvnode.repair.comparison`); of two nodes only one asks the other, so each node is asked to begin.
"""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import suppress
from dataclasses import replace
from typing import Any

import click

from kvclient import options
from kvclient.errors import KvError
from kvnode.admin import output, target
from kvnode.admin.advice import LIST_STORES_TIMEOUT_S, warn_if_unknown_store
from kvnode.cli.base import command
from kvnode.cli.options import ClusterOptions, json_option, target_options

POLL_S = 0.25
_FAILED_POLLS_MAX = 20
"""Questions without an answer after which a node is given up."""
HEADERS = ("node", "compared with", "not compared with", "ranges", "differing", "records sent", "repaired")

Stats = dict[str, Any]


@command(short_help="Compare all replicas now and repair differences.")
@click.option("--store", default="", help="Repair only this store. Default: all stores.")
@target_options
@json_option
def repair(cluster: ClusterOptions, as_json: bool) -> None:
    """Compare all copies of all keys now, and repair those that differ.

    Nodes do so by themselves every few minutes and when one comes back; this does not wait for that.  It keeps to the
    repair budget, so clients should not notice.

    Of each pair of nodes the first one compares the ranges that both keep, and its row counts what was sent and changed
    on either side.  A range is one partition of the stores that have the same number of copies.  A node that is down
    cannot be compared: it is named, and the exit code is 1.  With --address only those nodes begin.
    """
    found, store = cluster.target, cluster.store
    if store:
        options.store_prefix(store)
        with suppress(KvError):  # a node that cannot be reached is said below
            replace(cluster, timeout=LIST_STORES_TIMEOUT_S).run(lambda kv: warn_if_unknown_store(kv, store))
    started = time.monotonic()
    nodes = asyncio.run(_repair(found, store))
    seconds = round(time.monotonic() - started, 1)
    failed = [stats for stats in nodes if "error" in stats or stats["failed"]]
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


async def _repair(found: target.Target, store: str) -> list[Stats]:
    """Let every node begin, and wait until all have ended."""
    nodes = await asyncio.gather(*(_poll(found, at, store, 1) for at in range(len(found.names))))
    failures = [0] * len(nodes)
    with output.progress("repair", None) as advance:
        while any(stats.get("running") for stats in nodes):
            await asyncio.sleep(POLL_S)
            for at, stats in enumerate(nodes):
                if not stats.get("running"):
                    continue
                reply = await _poll(found, at, store, 0)
                failures[at] = failures[at] + 1 if "error" in reply else 0
                if not failures[at] or failures[at] > _FAILED_POLLS_MAX:
                    nodes[at] = reply
            advance(sum(stats.get("compared", 0) for stats in nodes), _progress_text(nodes))
    return list(nodes)


def _progress_text(nodes: list[Stats]) -> str:
    ranges = sum(stats.get("ranges", 0) for stats in nodes)
    repaired = sum(stats.get("repaired", 0) for stats in nodes)
    unbuilt = [stats["node"] for stats in nodes if stats.get("trees", 1.0) < 1.0]
    waiting = f", still building hash trees on {', '.join(unbuilt)}" if unbuilt else ""
    return f"of {ranges} ranges, {repaired} keys repaired{waiting}"


async def _poll(found: target.Target, at: int, store: str, begin: int) -> Stats:
    from kvnode.admin import probe

    host, port = found.addresses[at]
    try:
        stats = await probe.repair(host, port, found.cluster, begin, store)
    except probe.ProbeError as error:
        return {"node": found.names[at], "error": str(error)}
    return {"node": found.names[at], **stats}
