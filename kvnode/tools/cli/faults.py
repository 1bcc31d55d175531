"""Fault injection commands for a local cluster: kill, pause, resume, restart, partition, slow and heal."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import click

from kvnode.local import statefile
from kvnode.tools.admin import output, target
from kvnode.tools.cli.base import command
from kvnode.tools.cli.options import Duration, config_option, data_dir_option

RESTART_TIMEOUT_S = 700.0
"""Seconds that `kvnode restart` waits for the supervisor to stop a node and start it again.

The supervisor has its own timeouts for both steps. This one is long because the stop alone may take up to
`drain_timeout_s` (at most 600 s).
"""
REQUEST_TIMEOUT_S = 100.0


def _node_command(what: str, short_help: str, text: str, timeout_s: float = REQUEST_TIMEOUT_S) -> click.Command:
    """Build a command that sends the supervisor a request for each named node, and prints the node's new state."""

    @command(what, short_help=short_help, help=text)
    @click.argument("names", metavar="NODE...", nargs=-1, required=True)
    @config_option
    @data_dir_option
    def run(names: tuple[str, ...], config: Path | None, data_dir: Path | None) -> None:
        from kvnode.tools.admin import pending_edits

        directory = target.find_directory_to_control(config, data_dir, "use the init system on the node's host")
        if what == "restart":
            pending_edits.note_other_data_dir(config, data_dir)
        request = partial(statefile.send_request, directory, timeout_s)
        known = [child.id for child in statefile.parse_children(request(do="status"))]
        for name in names:  # a mistyped name must not leave half of the fault injected
            statefile.check_child(name, known)
        file = pending_edits.user_file(directory, config, data_dir) if what == "restart" else None
        if file is not None:
            request = partial(request, engine=pending_edits.requested_engine(file))  # for a node that lost its disk
        failures = []
        for name in dict.fromkeys(names):
            try:
                children = statefile.parse_children(request(do=what, node=name))
            except statefile.LocalError as error:
                failures.append(str(error))
                continue
            state = next((child for child in children if child.id == name), None)
            if state is None:  # the supervisor drops a stopped node that had not joined the ring yet
                output.echo(f"{name}: gone")
            else:
                output.echo(f"{name}: {state.state}" + (f" (pid {state.pid})" if state.pid else ""))
        if what == "restart":
            pending_edits.note(directory, file)
        if failures:
            raise statefile.LocalError("\n".join(failures))

    return run


@command(short_help="Partition the network between nodes.")
@click.argument("sides", metavar="A,B/C", nargs=-1, required=True)
@click.option("--one-way", is_flag=True, help="Drop only the traffic from the first side to the others.")
@config_option
@data_dir_option
def partition(sides: tuple[str, ...], one_way: bool, config: Path | None, data_dir: Path | None) -> None:
    """Partition the network between the nodes of a local cluster started with `kvnode up --proxied`.

    \b
    n1,n2/n3      two sides; same as n3, because the unlisted nodes form a side
    n4 n5         each argument is a side, so this isolates each of the two
    n1,n2/n2,n3   a bridge: n2 reaches both n1 and n3

    Two nodes can communicate only if they share a side. Clients still reach every node. A new partition replaces the
    previous one, and `kvnode heal` removes it.
    """
    from kvnode.faults.partition import describe, links_to_cut, parse_sides

    directory = target.find_directory(config, data_dir)
    names = [node.id for node in statefile.running(directory).nodes]
    cuts = links_to_cut(parse_sides("/".join(sides), names), one_way=one_way)
    reply = statefile.send_request(directory, REQUEST_TIMEOUT_S, do="cut", links=sorted(cuts))
    output.line(f"cut: {describe(map(tuple, reply['cuts'])) or 'nothing'}; undo this with `kvnode heal`")


@command(short_help="Delay the messages between nodes.")
@click.argument("names", metavar="NODE...", nargs=-1, required=True)
@click.option("--delay", type=Duration(), required=True, help="The delay in each direction, such as 200ms; up to 60s.")
@config_option
@data_dir_option
def slow(names: tuple[str, ...], delay: float, config: Path | None, data_dir: Path | None) -> None:
    """Delay the messages between these nodes and all others, in a local cluster started with `kvnode up --proxied`.

    Clients still reach every node at full speed. A new delay replaces the previous one, `kvnode status` shows it, and
    `kvnode heal` removes it.
    """
    from kvnode.local.process_faults import ProcessFaults

    directory = target.find_directory(config, data_dir)
    known = [node.id for node in statefile.running(directory).nodes]
    if len(known) == 1:
        raise statefile.LocalError("a single node has no messages to delay; use `kvnode pause`, or a larger cluster")
    faults = ProcessFaults(known, partial(statefile.send_request, directory, REQUEST_TIMEOUT_S))
    try:
        faults.slow(*names, delay=delay)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    output.line(f"slowed by {delay * 1000:g} ms: {', '.join(dict.fromkeys(names))}; undo this with `kvnode heal`")


# Extra arguments are let through to be refused with a better message than click's.
@command(short_help="Remove all injected network faults.", context_settings={"allow_extra_args": True})
@config_option
@data_dir_option
def heal(config: Path | None, data_dir: Path | None) -> None:
    """Remove all injected network faults from a local cluster, so that all nodes reach each other at full speed."""
    if click.get_current_context().args:
        raise click.UsageError("heal takes no node, because it removes the network faults of all; run `kvnode heal`")
    statefile.send_request(target.find_directory(config, data_dir), REQUEST_TIMEOUT_S, do="heal")
    output.echo("removed all network faults")


COMMANDS = (
    _node_command(
        "kill",
        "Kill nodes.",
        "Kill nodes of a local cluster with SIGKILL. They stay down until `kvnode restart`.",
    ),
    _node_command(
        "pause",
        "Pause nodes.",
        "Pause nodes of a local cluster with SIGSTOP. They keep their connections open but stop replying.",
    ),
    _node_command("resume", "Resume paused nodes.", "Resume paused nodes of a local cluster with SIGCONT."),
    _node_command(
        "restart",
        "Restart nodes.",
        "Restart nodes of a local cluster in turn, draining those that are running. Returns once they are serving."
        "\n\nThe nodes keep their configuration, except that an empty data directory gets the file's storage_engine."
        " The command names any edits of the cluster file, and what applies them.",
        RESTART_TIMEOUT_S,
    ),
    partition,
    slow,
    heal,
)
