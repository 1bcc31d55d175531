"""`kvnode hot`: the most frequently requested keys, summed over all nodes."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from typing import Any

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

    The rates are estimates and cover only keys that you may read. The exit code is 1 if no node replies.
    """
    from kvnode.tools.admin.probe import ProbeError

    nodes = asyncio.run(fetch_status(cluster.target)).nodes
    missing = {node["node"]: node.get("error", "it runs an older version") for node in nodes if "hot" not in node}
    for name, why in missing.items():
        output.notice(f"{name} is not counted: {why}")
    if len(missing) == len(nodes):
        raise ProbeError("no node reported its hot keys; see `kvnode status`")
    keys = hottest(nodes)[:limit]
    if as_json:
        output.echo(json.dumps({"hot": keys, "not_counted": list(missing)}))
    elif keys:
        rows = [(key["store"], key["key"], key["per_s"], ", ".join(key["nodes"])) for key in keys]
        output.echo(output.table(("store", "key", "requests/s", "nodes"), rows))
    else:
        output.echo("no hot keys in the last few seconds")


def hottest(nodes: Sequence[NodeStatus]) -> list[dict[str, Any]]:
    """Merge the nodes' hot keys into entries with `store`, `key`, `per_s` and `nodes`, highest rate first."""
    found: dict[tuple[str, str], dict[str, Any]] = {}
    for node in nodes:
        for key in node.get("hot", ()):
            total = found.setdefault((key["store"], key["key"]), {**key, "per_s": 0.0, "nodes": []})
            total["per_s"] = round(total["per_s"] + key["per_s"], 1)
            total["nodes"].append(node["node"])
    return sorted(found.values(), key=lambda key: -key["per_s"])
