"""`kvnode hot`: the most frequently requested keys, prefixes and hash tags, summed over all nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Literal

import click

from kvclient.wire.status import NodeStatus
from kvnode.tools.admin import output
from kvnode.tools.admin.hot import SHARE_MIN, fetch
from kvnode.tools.admin.top import Report
from kvnode.tools.admin.top_screen import describe_period, format_rate, missing_notes
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import ClusterOptions, json_option, target_options
from kvnode.tools.cli.period import note_widening, period_options, span_of


@command(short_help="Show the most requested keys and prefixes.")
@target_options
@json_option
@period_options
@click.option(
    "--limit", type=click.IntRange(1, 20), default=10, show_default=True, help="Maximum number of rows in each table."
)
def hot(cluster: ClusterOptions, as_json: bool, since: datetime | None, until: datetime | None, limit: int) -> None:
    """Show the most requested keys of the last 5 to 10 seconds, and the nodes that served them.

    With --since or --until, it covers any minutes of the last hour, and also shows the busiest prefixes. That finds a
    tenant whose requests are spread over many keys. A key, prefix or tag needs 2% of the requests to be listed there.

    Scans do not count for any key or prefix. `kvnode top` shows them, and the clients that cause the load.

    If a store has hash tags, the command also shows the busiest tags. In the last seconds, a scan counts for a tag if
    its prefix has the whole tag, once for each replica that takes part.

    The rates and shares are estimates, and cover only keys that you may read. If no node replies, the exit code is 1,
    or 4 with --since or --until.
    """
    span = span_of(since, until)
    if span is None:
        _show_last_seconds(cluster, limit, as_json=as_json)
        return
    report = cluster.run(partial(fetch, span=span, limit=limit))
    output.echo(output.as_json(report) if as_json else format_period(report))
    if not as_json:
        note_widening(since, until)


def format_period(report: Report) -> str:
    """Format the report of a period for the terminal."""
    blocks = [f"Busiest keys {describe_period(report)}"]
    for kind, field in (("prefix", "hot_prefixes"), ("tag", "hot_tags"), ("key", "hot")):
        star = "*" if kind == "prefix" else ""
        rows = [
            (
                each["store"],
                each[kind] + star,
                f"{each['share']:.0%}",
                format_rate(each["per_s"]),
                ", ".join(each["nodes"]),
            )
            for each in report[field]
        ]
        if rows:
            blocks += [output.table(("store", kind, "share", "requests/s", "nodes"), rows), ""]
    if not report["hot"]:
        blocks.append(f"No single key that you may read had {SHARE_MIN:.0%} of the requests.")
    return output.paragraphs([*blocks, *missing_notes(report), "The figures are estimates from samples."])


def _show_last_seconds(cluster: ClusterOptions, limit: int, *, as_json: bool) -> None:
    from kvnode.tools.admin.probe import ProbeError
    from kvnode.tools.cli.status_query import fetch_status

    nodes = asyncio.run(fetch_status(cluster.target)).nodes
    missing = {node["node"]: node["error"] for node in nodes if "hot" not in node}
    for name, why in missing.items():
        output.notice(f"{name} is not counted: {why}")
    if len(missing) == len(nodes):
        raise ProbeError("no node reported its hot keys; see `kvnode status`")
    keys = hottest(nodes)[:limit]
    tags = hottest(nodes, "tag")[:limit]
    if as_json:
        output.echo(json.dumps({"hot": keys, "hot_tags": tags, "not_counted": list(missing)}))
        return
    none = "no hot keys in the last few seconds; `kvnode hot --since 5m` looks further back, and shows prefixes too"
    output.echo(_table(keys, "key") if keys else none)
    if tags:
        output.echo()
        output.echo(_table(tags, "tag"))


def _table(entries: list[dict[str, Any]], kind: str) -> str:
    rows = [(each["store"], each[kind], each["per_s"], ", ".join(each["nodes"])) for each in entries]
    return output.table(("store", kind, "requests/s", "nodes"), rows)


def hottest(nodes: Sequence[NodeStatus], kind: Literal["key", "tag"] = "key") -> list[dict[str, Any]]:
    """Sum the request rates that the nodes report for their busiest keys or hash tags, and sort by decreasing rate.

    Each entry has the fields `store`, `key` or `tag`, `per_s`, and `nodes` (the nodes that reported it).
    """
    found: dict[tuple[str, str], dict[str, Any]] = {}
    for node in nodes:
        entries: Sequence[Mapping[str, Any]] = node.get("hot", ()) if kind == "key" else node.get("hot_tags", ())
        for entry in entries:
            total = found.setdefault((entry["store"], entry[kind]), {**entry, "per_s": 0.0, "nodes": []})
            total["per_s"] = round(total["per_s"] + entry["per_s"], 1)
            total["nodes"].append(node["node"])
    return sorted(found.values(), key=lambda entry: -entry["per_s"])
