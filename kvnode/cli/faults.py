"""Faults of a local cluster, on purpose: kill, pause, resume, restart, partition, heal.

Decides: how they are said.  Leaves to others: doing it (`kvnode.local.supervisor`, `kvnode.local.network`).
"""

from __future__ import annotations

from pathlib import Path

import click

from kvnode.admin import output, target
from kvnode.cli.base import command
from kvnode.cli.options import config_option, data_dir_option
from kvnode.local import statefile

RESTART_TIMEOUT_S = 700.0
"""A node may take up to `drain_timeout_s` (600 s at most) to stop; the supervisor bounds it and the start."""
REQUEST_TIMEOUT_S = 100.0


def _node_command(what: str, short_help: str, text: str, timeout_s: float = REQUEST_TIMEOUT_S) -> click.Command:
    """Return the command that asks the supervisor to do something to one node."""

    @command(what, short_help=short_help, help=text)
    @click.argument("node_id", metavar="NODE")
    @config_option
    @data_dir_option
    def run(node_id: str, config: Path | None, data_dir: Path | None) -> None:
        reply = statefile.send_request(target.find_directory(config, data_dir), timeout_s, do=what, node=node_id)
        state = next((child for child in statefile.parse_children(reply) if child.id == node_id), None)
        if state is None:  # it was waiting to be let in, and asks no more
            output.echo(f"{node_id}: gone")
        else:
            output.echo(f"{node_id}: {state.state}" + (f" (pid {state.pid})" if state.pid else ""))

    return run


@command(short_help="Partition the network between nodes.")
@click.argument("sides", metavar="A,B/C")
@click.option("--one-way", is_flag=True, help="Drop only the traffic from the first side to the others.")
@config_option
@data_dir_option
def partition(sides: str, one_way: bool, config: Path | None, data_dir: Path | None) -> None:
    """Cut the network between the nodes of a local cluster that was started with `up --proxied`.

    \b
    n1,n2/n3      two sides; so does n3: whoever is not named forms one more side
    n1,n2/n2,n3   a bridge: n2 reaches both
    Two nodes reach each other iff some side has both.  It replaces an earlier partition; `kvnode heal` ends it.
    Clients still reach every node.
    """
    from kvnode.local.partition import describe, links_to_cut, parse_sides

    directory = target.find_directory(config, data_dir)
    names = [node.id for node in statefile.running(directory).nodes]
    cuts = links_to_cut(parse_sides(sides, names), one_way=one_way)
    reply = statefile.send_request(directory, REQUEST_TIMEOUT_S, do="cut", links=sorted(cuts))
    output.echo(f"cut: {describe(map(tuple, reply['cuts'])) or 'nothing'}; undo this with `kvnode heal`")


@command(short_help="Remove all injected network faults.")
@config_option
@data_dir_option
def heal(config: Path | None, data_dir: Path | None) -> None:
    """Mend the network of a local cluster: every node reaches every other at full speed."""
    statefile.send_request(target.find_directory(config, data_dir), REQUEST_TIMEOUT_S, do="heal")
    output.echo("removed all network faults")


COMMANDS = (
    _node_command(
        "kill",
        "Kill a node.",
        "Kill a node of a local cluster with SIGKILL. It stays down until `kvnode restart`.",
    ),
    _node_command(
        "pause",
        "Pause a node.",
        "Pause a node of a local cluster with SIGSTOP. It keeps its connections open but stops replying.",
    ),
    _node_command("resume", "Resume a paused node.", "Resume a paused node of a local cluster with SIGCONT."),
    _node_command(
        "restart",
        "Restart a node.",
        "Restart a node of a local cluster, draining it first if it is running. Returns once the node is serving.",
        RESTART_TIMEOUT_S,
    ),
    partition,
    heal,
)
