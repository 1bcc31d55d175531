"""`kvnode hot`: the most frequently requested keys, summed over all nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import click

from kvclient.wire.status import NodeStatus
from kvnode.tools.admin import output
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import ClusterOptions, json_option, target_options
from kvnode.tools.cli.status import fetch_status


@command(short_help="Show the most requested keys.")
@target_options
@json_option
@click.option("--limit", type=click.IntRange(1, 20), default=10, show_default=True, help="Maximum number of keys.")
def hot(cluster: ClusterOptions, as_json: bool, limit: int) -> None:
    """Show the most requested keys of the last 5 to 10 seconds, and the nodes that served them.

    Scans do not count for any key. `kvnode top` shows them, and the clients that cause the load.

    If a store has hash tags, the command also shows the busiest tags. A scan counts for a tag only if its prefix has
    the whole tag, and then once for each replica that takes part. The rates are estimates and cover only keys that you
    may read. The exit code is 1 if no node replies.
    """
    from kvnode.tools.admin.probe import ProbeError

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
    output.echo(_table(keys, "key") if keys else "no hot keys in the last few seconds")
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
