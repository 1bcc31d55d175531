"""Fault injection commands for a local cluster: kill, pause, resume, restart, partition and heal."""

from __future__ import annotations

from pathlib import Path

import click

from kvnode.local import statefile
from kvnode.tools.admin import output, target
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import config_option, data_dir_option

RESTART_TIMEOUT_S = 700.0
"""Seconds that `kvnode restart` waits for the supervisor to stop a node and start it again.

The supervisor has its own timeouts for both steps. This one is long because the stop alone may take up to
`drain_timeout_s` (at most 600 s).
"""
REQUEST_TIMEOUT_S = 100.0


def _node_command(what: str, short_help: str, text: str, timeout_s: float = REQUEST_TIMEOUT_S) -> click.Command:
    """Build a command that sends the supervisor a request for one node, and prints the node's new state."""

    @command(what, short_help=short_help, help=text)
    @click.argument("node_id", metavar="NODE")
    @config_option
    @data_dir_option
    def run(node_id: str, config: Path | None, data_dir: Path | None) -> None:
        reply = statefile.send_request(target.find_directory(config, data_dir), timeout_s, do=what, node=node_id)
        state = next((child for child in statefile.parse_children(reply) if child.id == node_id), None)
        if state is None:  # the supervisor drops a stopped node that had not joined the ring yet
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
    """Partition the network between the nodes of a local cluster started with `kvnode up --proxied`.

    \b
    n1,n2/n3      two sides; same as n3, because the unlisted nodes form one more side
    n1,n2/n2,n3   a bridge: n2 reaches both n1 and n3

    Two nodes can communicate only if they share a side. Clients still reach every node. A new partition replaces the
    previous one, and `kvnode heal` removes it.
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
    """Remove all injected network faults from a local cluster, so that all nodes reach each other at full speed."""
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
