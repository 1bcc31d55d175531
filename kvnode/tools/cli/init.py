"""`kvnode init`: write a starter cluster file."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from functools import wraps
from pathlib import Path
from typing import Any

import click

from kvnode import config as configuration
from kvnode.config import DEFAULT_STORE, Config, NodeConfig, starter
from kvnode.config.schema import first_duplicate
from kvnode.local import plan
from kvnode.local.replication import Replication
from kvnode.tools.admin import output
from kvnode.tools.cli.base import command
from kvnode.util import destination, shell

_ZONE = re.compile(r"[\w.:/-]{1,64}")
LOCAL_HOST = "127.0.0.1"
_LOCAL = "on one machine. `kvnode up` starts it."


class NodeCount(click.IntRange):
    """A click parameter type that accepts a node count or "auto"."""

    name = "number"

    def __init__(self) -> None:
        super().__init__(1, configuration.NODES_MAX)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the node count, or `plan.AUTO` for "auto"."""
        return plan.AUTO if value == "auto" else super().convert(value, param, ctx)


def _integer_or_word(text: str) -> int | str:
    """Convert the value of -w, which `Replication` validates."""
    try:
        return int(text)
    except ValueError:
        return text


def replication_options(run: Callable[..., None]) -> Callable[..., None]:
    """Add --replicas, -w and -r to a command, and pass them to it as one `replication` argument."""

    @click.option("--replicas", type=int, metavar="N", help="Copies of each key. Default: 3, but at most one per node.")
    @click.option(
        "-w",
        type=_integer_or_word,
        metavar="W|majority",
        help="Replicas that a default write waits for. Default: majority. With a number, a write can be lost.",
    )
    @click.option(
        "-r",
        type=_integer_or_word,
        metavar="R|majority",
        help="Replicas that a default read waits for. Default: majority, or 1 with a number for -w. With a number, a"
        " read can be stale.",
    )
    @wraps(run)
    def with_replication(replicas: int | None, w: int | str | None, r: int | str | None, **others: Any) -> None:
        run(replication=Replication(replicas, w, r), **others)

    return with_replication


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


@command(short_help="Write a cluster file.")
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
@replication_options
@click.option("--full", is_flag=True, help="Also list every other setting, with its default, range and description.")
def init(
    file: Path, hosts: str | None, zones: list[tuple[str, str]], nodes: int | None, replication: Replication, full: bool
) -> None:
    """Write a cluster file with the nodes, N, W, R and the stores. FILE defaults to ./cluster.toml.

    By default the file describes three nodes on this machine, the same cluster that `kvnode up` starts without a file.
    If the folder already has a cluster, the file describes that one, and the options change it.

    With --hosts it describes a cluster on several machines that keeps the replicas of each key on different hosts, with
    one node per core unless --nodes is given. With --zone, the replicas spread over the zones first, and then over the
    hosts of each zone. An existing file is never overwritten.
    """
    if zones and hosts is not None:
        raise click.UsageError("--hosts and --zone cannot be combined; list every host under its --zone")
    folder = Path() if destination.is_stdout(file) else file.parent
    existing = None if zones or hosts is not None else plan.last_served(folder / plan.DEFAULT_DATA_DIR)
    if existing is not None:  # otherwise the file would pin the defaults of an earlier release
        existing = plan.with_new_defaults(folder / plan.DEFAULT_DATA_DIR, existing)
    config, where = _new_cluster(hosts, zones, nodes, replication)
    if existing is not None:
        least = len(config.nodes) if nodes == plan.AUTO else replication.replicas or 0
        config = _based_on(existing, config, nodes or max(least, len(existing.nodes)))
        where = _LOCAL
    title = f"A cluster of {output.counted(len(config.nodes), 'node')}, {where}"
    text = starter.cluster_file(replication.applied_to(config), title, is_full=full)
    config = configuration.parse(text, file.parent)
    # The file holds no secrets, and the nodes may run as a different user.
    destination.write_new(file, text.encode(), "init", mode=0o644)
    report = (
        output.paragraphs(_next_steps(file, config).split("\n"))
        if existing is None
        else _comparison(file, config, existing)
    )
    output.echo(report, err=destination.is_stdout(file))


def _new_cluster(
    hosts: str | None, zones: list[tuple[str, str]], nodes: int | None, replication: Replication
) -> tuple[Config, str]:
    """Return the cluster that the options describe in an empty folder, and the words that say where it runs."""
    nodes_min = max(plan.NODES_DEFAULT, replication.replicas or 0)  # one node per replica, even with few cores
    # Data directories are named after nodes, so the options that release 0.5 accepted must keep their names.
    names_by_host = nodes is not None and (nodes == plan.AUTO or nodes >= plan.NODES_DEFAULT) and not replication.given
    if not zones and hosts is None and not names_by_host:
        count = max(nodes_min, plan.cores()) if nodes == plan.AUTO else nodes or nodes_min
        return plan.default(count), _LOCAL
    # Without --zone, each host is a zone of its own.
    host_zones = zones or [(host.strip(), host.strip()) for host in (hosts or LOCAL_HOST).split(",")]
    per_host = nodes or max(-(-nodes_min // len(host_zones)), plan.cores())
    config = replace(plan.default(per_host * len(host_zones)), nodes=tuple(_on_hosts(host_zones, per_host)))
    return config, f"{per_host} on each host."


def _based_on(existing: Config, new: Config, count: int) -> Config:
    """Return the `existing` cluster with `count` nodes. `new` is what the options describe in an empty folder.

    A store with settings of its own is left out. It came from an earlier file, and a script that rebuilds that file
    appends its table again.
    """
    usual = (each for each in (new.nodes, plan.default(count).nodes) if set(existing.nodes) <= set(each))
    default = existing.stores[DEFAULT_STORE]
    stores = {
        name: store
        for name, store in existing.stores.items()
        if name in new.stores or store == default.inherited_by(name)
    }
    config = replace(existing, nodes=plan.resized(next(usual, existing.nodes), count), stores=stores)
    replicas = min(count, plan.NODES_DEFAULT)
    was_capped = default.replicas == len(existing.nodes) < replicas
    return Replication(replicas).applied_to(config) if was_capped else config


def _comparison(file: Path, config: Config, existing: Config) -> str:
    """Describe how `config`, the content of the new `file`, differs from the `existing` cluster."""
    from kvnode.config.cluster import differences
    from kvnode.config.schema import AppliedBy
    from kvnode.local import edits

    sizes = {
        "nodes": (len(existing.nodes), len(config.nodes)),
        "replicas": (existing.stores[DEFAULT_STORE].replicas, config.stores[DEFAULT_STORE].replicas),
    }
    lines = [
        *(f"{name}: {was} -> {now}" for name, (was, now) in sizes.items() if was != now),
        *edits.of_stores(existing, config),
        *edits.of_users(existing, config),
        *(f"{key} has its default" for key in differences(existing, config, AppliedBy.RESTART, AppliedBy.REBUILD)),
    ]
    title = f"{file} describes the cluster in {file.parent / plan.DEFAULT_DATA_DIR}"
    if not lines:
        return title
    apply = shell.command("apply", *(() if file == plan.DEFAULT_CONFIG else ("--config", file)))
    changes = [f"  {line}" for line in lines]
    advice = output.advised(f"run {apply} while the cluster is up")
    return output.paragraphs([f"{title}, with these changes:", *changes, advice])


def _on_hosts(hosts: list[tuple[str, str]], nodes: int) -> list[NodeConfig]:
    """Return `nodes` nodes for each (host, zone) pair in `hosts`."""
    return [
        NodeConfig(f"{host.replace(':', '.')}-{number}", host, configuration.LOCAL_PORT + number - 1, zone=zone)
        for host, zone in hosts
        for number in range(1, nodes + 1)
    ]


def _next_steps(file: Path, config: Config) -> str:
    hosts = len({node.host for node in config.nodes})
    copies = config.stores["default"].replicas
    first = config.nodes[0].id
    described = f"{file} describes {output.counted(len(config.nodes), 'node')} on"
    if hosts == 1:
        return f"{described} this machine; start the cluster with {shell.command('up', '--config', file)}"
    zones = len({node.zone for node in config.nodes})
    warning = ""
    if hosts < copies:
        warning = f"\nwith {hosts} hosts, some keys have two of their {copies} replicas on one host; use {copies} hosts"
    elif zones < copies:
        warning = f"\nthe loss of a zone can stop the cluster; use {copies} zones to survive that"
    return (
        f"{described} {hosts} hosts. Create certificates with {shell.command('certs', '--config', file)}, copy them and"
        f" {file} to each host, and have an init system run each node, as in"
        f" {shell.command('node', first, '--config', file)}{warning}"
    )
