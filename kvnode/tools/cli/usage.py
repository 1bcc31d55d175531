"""`kvnode usage`: show each store's size, size limit and activity, or one store's largest keys and prefixes."""

from __future__ import annotations

import shutil
import sys
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from kvnode.tools.admin import output
from kvnode.tools.admin.advice import warn_if_unknown_store
from kvnode.tools.admin.largest import Largest, LargestTags
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import ClusterOptions, json_option, target_options, timeout_option

if TYPE_CHECKING:
    from kvclient import Kv

HEADERS = ("store", "keys", "size", "tombstones", "budget", "used", "when full", "evictions", "hit rate")
Stats = dict[str, Any]


@command(short_help="Show the size and budget of each store.")
@target_options
@click.option("--store", "name", metavar="NAME", help="Show only this store, with its largest keys and prefixes.")
@click.option(
    "--limit",
    type=click.IntRange(0, 10_000),
    default=10,
    show_default=True,
    help="Number of largest keys and prefixes to list with --store. 0 skips the scan.",
)
@timeout_option
@json_option
def usage(cluster: ClusterOptions, name: str | None, limit: int, as_json: bool) -> None:
    """Show the keys, size, tombstones, budget, evictions and hit rate of each store that you may read.

    The size is that of one copy of the keys and values. Evictions and hit rates count from each node's start. With
    --store, the nodes also scan the store for its largest keys and prefixes, without sending the values. A prefix ends
    with ":", "/" or "|". In a store with hash tags, a second scan finds the largest tags.

    The exit code is 1 if the counts are too low, because no replica of some partitions has reported.
    """
    report = cluster.run(partial(_report, cluster=cluster, name=name, limit=limit, as_json=as_json))
    if as_json:
        output.echo(output.as_json(report))
    elif "largest_keys" in report:
        _print_largest(report)
    sys.exit(1 if any(store["partitions_missing"] for store in report["stores"].values()) else 0)


async def _report(kv: Kv, cluster: ClusterOptions, name: str | None, limit: int, as_json: bool) -> Stats:
    """Fetch and return the usage report of the store `name`, or of all stores.

    Unless `as_json` is set, the table of counts is printed before the slow scan for the largest keys begins.
    """
    report = await (kv.usage(name) if cluster.timeout is None else kv.usage(name, timeout=cluster.timeout))
    for warning in _warnings(report):
        output.notice(warning)
    if not as_json:
        output.echo(_table(_rows(report)))
    if name is None:
        return report
    counts = report["stores"][name]
    if counts["complete"] and not counts["keys"]:
        await warn_if_unknown_store(kv, name, writes=False)
    if limit and not counts["partitions_missing"]:
        report |= await _scan(kv, name, counts["keys"] if counts["complete"] else None, limit)
    return report


async def _scan(kv: Kv, store: str, keys: int | None, limit: int) -> Stats:
    from kvclient.internal import Partitions

    largest = Largest(limit)
    done = 0
    done_bytes = 0
    table = Partitions(kv).table
    with output.progress("scan", keys) as advance:
        async for page in Partitions(kv).sizes(store):
            for key, size_bytes in page:
                largest.add(key, size_bytes)
                done_bytes += size_bytes
            done += len(page)
            advance(done, f"keys, {output.size(done_bytes)}")
    return largest.finish() | (await _scan_tags(kv, store, limit) if table.settings(store).hash_tags else {})


async def _scan_tags(kv: Kv, store: str, limit: int) -> Stats:
    from kvclient.internal import Partitions

    largest = LargestTags(limit)
    partitions = Partitions(kv)
    with output.progress("tags", partitions.table.partitions) as advance:
        for partition in range(partitions.table.partitions):
            async for page in partitions.sizes(store, [partition]):
                for key, size_bytes in page:
                    largest.add(key, size_bytes)
            largest.end_partition()
            advance(partition + 1, "partitions")
    return largest.finish()


def _warnings(report: Stats) -> list[str]:
    stores = report["stores"].values()
    warnings = [f"{node} did not report: {why}" for node, why in report["not_counted"].items()]
    if missing := max((store["partitions_missing"] for store in stores), default=0):
        warnings.append(
            f"the counts leave out up to {missing} of {report['partitions']} partitions, whose replicas are down or"
            " still counting after a start or a ring change; see `kvnode status`"
        )
    elif not all(store["complete"] for store in stores):
        warnings.append("there are too many undeclared stores to count each one; declare a store for its exact counts")
    return warnings


def _table(rows: output.Rows) -> str:
    """Format the table of stores for `kvnode usage`. It has borders only if they fit in the terminal's width."""
    plain = output.plain_table(HEADERS, rows)
    width = max(map(len, plain.splitlines())) + len(HEADERS) + 3
    return output.table(HEADERS, rows) if width <= shutil.get_terminal_size().columns else output.SafeText(plain)


def _rows(report: Stats) -> output.Rows:
    rows = []
    for name, store in report["stores"].items():
        budget = store["bytes_max"]
        reads = (store["hits"] or 0) + (store["misses"] or 0)
        rows.append([
            name,
            *_counts(store, "" if store["complete"] else ">="),
            output.size(budget) if budget else "-",
            f"{store['bytes'] / budget:.0%}" if budget else "-",
            store["when_full"] or "-",
            f"{store['evictions'] or 0:,}" if store["evictions"] or store["when_full"] == "evict" else "-",
            f"{store['hits'] / reads:.0%}" if reads else "-",
        ])  # fmt: skip
    if report["others"]:
        rows.append(["(other undeclared stores)", *_counts(report["others"], ""), *"-----"])
    return rows


def _counts(store: Stats, mark: str) -> list[str]:
    return [mark + text for text in (f"{store['keys']:,}", output.size(store["bytes"]), f"{store['tombstones']:,}")]


def _print_largest(report: Stats) -> None:
    keys = [(row["key"], output.size(row["bytes"])) for row in report["largest_keys"]]
    prefixes = [(row["prefix"], f"{row['keys']:,}", output.size(row["bytes"])) for row in report["largest_prefixes"]]
    tags = [(row["tag"], f"{row['keys']:,}", output.size(row["bytes"])) for row in report.get("largest_tags", ())]
    for headers, rows in (
        (("largest keys", "size"), keys),
        (("largest prefixes", "keys", "size"), prefixes),
        (("largest tags", "keys", "size"), tags),
    ):
        if rows:
            output.echo()
            output.echo(output.table(headers, rows))
