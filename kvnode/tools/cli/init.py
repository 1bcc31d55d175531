"""`kvnode init`: write a starter cluster file that documents each setting's unit, limits and default."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import click

import kvnode
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.config.schema import first_duplicate
from kvnode.local import plan
from kvnode.tools.admin import output
from kvnode.tools.cli.base import command
from kvnode.util import destination

_NODES = re.compile(r"^\[\[nodes\]\].*?(?=\n\n(?!\[\[nodes\]\]))", re.DOTALL | re.MULTILINE)
"""Matches the template's consecutive [[nodes]] tables."""
_ZONE = re.compile(r"[\w.:/-]{1,64}")
LOCAL_HOST = "127.0.0.1"
_NODE = '[[nodes]]\nid = "{id}"\nhost = "{host}"\nport = {port}\nzone = "{zone}"'


_USERS = """
# Users and their access rules. `kvnode certs` creates a certificate for each user; `kvnode token NAME` creates a token.
[users.admin]
may = [{ do = "admin" }]            # the command line authenticates as admin

[users.gateway]
may = [{ do = "write", store = "statestore" }]
"""


class NodeCount(click.IntRange):
    """A click parameter type that accepts a node count or "auto"."""

    name = "number"

    def __init__(self) -> None:
        super().__init__(1, configuration.NODES_MAX)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the node count, or `plan.AUTO` for "auto"."""
        return plan.AUTO if value == "auto" else super().convert(value, param, ctx)


def _parse_zones(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> list[tuple[str, str]]:
    """Return (host, zone) for each host in the values of --zone."""
    found = []
    for value in values:
        zone, _, hosts = (part.strip() for part in value.partition("="))
        if not _ZONE.fullmatch(zone) or not all(map(str.strip, hosts.split(","))):
            raise click.BadParameter(f"{value!r} is not a zone name followed by its hosts, such as east=db1,db2")
        found += [(host.strip(), zone) for host in hosts.split(",")]
    if (twice := first_duplicate(host for host, _ in found)) is not None:
        raise click.BadParameter(f"host {twice!r} is listed twice; each host belongs to one zone")
    return found


@command(short_help="Write a cluster file that documents every setting.")
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False), default="cluster.toml")
@click.option("--hosts", metavar="A,B,C", help="Host names or addresses, each reachable from all the other hosts.")
@click.option(
    "--zone",
    "zones",
    metavar="NAME=A,B",
    multiple=True,
    callback=_parse_zones,
    help="A zone and its hosts, instead of --hosts. Repeat it for each zone.",
)
@click.option(
    "--nodes", type=NodeCount(), metavar="N|auto", help="Nodes per host; auto means one per core of this machine."
)
def init(file: Path, hosts: str | None, zones: list[tuple[str, str]], nodes: int | None) -> None:
    """Write a cluster file that documents every setting. FILE defaults to ./cluster.toml.

    By default the file describes three nodes on this machine, the same cluster that `kvnode up` starts without a file.
    With --hosts it describes a cluster on several machines that keeps the replicas of each key on different hosts, with
    one node per core unless --nodes is given. With --zone, the replicas spread over the zones first, and then over the
    hosts of each zone. An existing file is never overwritten.
    """
    if zones and hosts is not None:
        raise click.UsageError("--hosts and --zone cannot be combined; list every host under its --zone")
    text = _template()
    if zones or hosts is not None or nodes is not None:
        zones = zones or [(host.strip(), host.strip()) for host in (hosts or LOCAL_HOST).split(",")]
        names = [host for host, _ in zones]
        enough = -(-plan.NODES_DEFAULT // len(names))  # at least one node per replica, even with few cores
        text = _on_hosts(text, zones, nodes or max(enough, plan.cores()))
        if not all(map(configuration.is_loopback, names)):
            text = text.replace('# clients = "local"', 'clients = "users"  ') + _USERS
    config = configuration.parse(text, file.parent)
    # The file holds no secrets, and the nodes may run as a different user.
    destination.write_new(file, text.encode(), "init", mode=0o644)
    output.echo(_next_steps(file, config), err=destination.is_stdout(file))


def _on_hosts(text: str, hosts: list[tuple[str, str]], nodes: int) -> str:
    """Return the cluster file template `text` with its nodes replaced by `nodes` nodes on each host.

    `hosts` is a list of (host, zone) pairs.
    """
    tables = [
        _NODE.format(
            id=f"{host.replace(':', '.')}-{number}", host=host, port=configuration.LOCAL_PORT + number - 1, zone=zone
        )
        for host, zone in hosts
        for number in range(1, nodes + 1)
    ]
    text = _NODES.sub(lambda _: "\n\n".join(tables), text)
    text = text.replace("partitions = 256 ", f"partitions = {configuration.partitions_for(len(tables)):<4}")
    _, _, rest = text.partition("\n")  # the first line describes the sample cluster
    return f"# A cluster of {len(tables)} nodes, {nodes} on each host.\n{rest}"


def _next_steps(file: Path, config: Config) -> str:
    hosts, copies = len({node.host for node in config.nodes}), config.stores["default"].replicas
    first, described = config.nodes[0].id, f"{file} describes {len(config.nodes)} nodes on"
    if hosts == 1:
        return f"{described} this machine; start them with `kvnode up --config {file}`"
    few = f"\nwith {hosts} hosts, some keys have two of their {copies} replicas on one host; use {copies} hosts"
    zones = len({node.zone for node in config.nodes})
    if hosts >= copies > zones:
        few = f"\nthe loss of a zone can stop the cluster; use {copies} zones to survive that"
    return (
        f"{described} {hosts} hosts. Create certificates with `kvnode certs --config {file}`, copy them and {file} to"
        f" each host, and have an init system run each node, as in `kvnode node {first} --config {file}`"
        f"{few if zones < copies or hosts < copies else ''}"
    )


def _template() -> str:
    """Return the sample cluster file, which is inside the package in a wheel and next to it in a source tree."""
    package = Path(kvnode.__file__).parent
    inside = package / "cluster.toml"
    return (inside if inside.exists() else package.parent / "cluster.toml").read_text("utf-8")
