"""`kvnode ring`, and what changes it: join, leave, replace, plan, apply, abort.

Decides: how a change is shown before, while and after it happens, and that a cluster of `kvnode up` starts the process
that it needs.  Leaves to others: whether a change may begin, and carrying it on (`kvnode.repair.ring_change`): it goes
on whoever looks.

Exit codes: 0 done; 1 aborted; 4 refused.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import click

from kvclient.wire import messages as m
from kvnode import config as configuration
from kvnode.admin import output, target
from kvnode.admin.advice import START_HINT
from kvnode.cli.base import command
from kvnode.cli.options import ClusterOptions, json_option, target_options
from kvnode.local import statefile
from kvnode.local.plan import DEFAULT_CONFIG, DEFAULT_DATA_DIR
from kvnode.local.statefile import LocalError

ABORTED, REFUSED = 1, 4
POLL_S = 0.25
START_S = 90.0
"""A process that was started for a change asks to be let in by then; the supervisor's own bound is shorter."""
STUCK_S = 5.0
"""Where nobody sees the progress, it is said what a change waits for if nothing has moved for so long."""
NO_REPLY_S = 30.0
"""If no node answers for so long the cluster has stopped, and with it the change."""
HEADERS = ("node", "state", "address", "zone", "weight", "partitions", "primary")

Stats = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class ChangeRequest:
    """A change that somebody asks for."""

    what: str
    node: str = ""
    by: str = ""
    options: int = 0
    ring: bytes = b""

    @property
    def done(self) -> str:
        """How it is said once it has happened."""
        return {
            "join": f"{self.node} has joined",
            "leave": f"{self.node} has left",
            "replace": f"{self.by or self.node} has replaced {'' if self.by else 'the old '}{self.node}",
            "apply": f"the ring now matches {self.node}",
        }.get(self.what, "the change was aborted")

    def message(self, extra: int = 0) -> m.ChangeMembership:
        """Return it as a request."""
        return m.ChangeMembership(1, self.what, self.node, self.by, self.options | extra, self.ring)


QUERY = ChangeRequest("")


def send_change(found: target.Target, request: ChangeRequest, extra: int = 0) -> Stats:
    """Ask the first node that serves.  Raises ProbeError."""
    from kvnode.admin import probe

    try:
        return asyncio.run(probe.change(found.addresses, found.cluster, request.message(extra)))
    except probe.ProbeError as error:
        if error.state == "down" and all(configuration.is_loopback(address.host) for address in found.addresses):
            raise probe.ProbeError(f"{error}; {START_HINT}", error.state) from error
        raise


# -- the commands


@command("ring", short_help="Show the nodes and any membership change in progress.")
@target_options
@json_option
@click.option("--toml", "as_toml", is_flag=True, help="Print the nodes in cluster file format.")
def ring(cluster: ClusterOptions, as_json: bool, as_toml: bool) -> None:
    """Show which nodes there are, what each has, and what a change that is under way waits for.

    Partitions are those of which a node has a copy, primary those for which clients ask it first.
    """
    stats = send_change(cluster.target, QUERY)
    output.echo(toml(stats) if as_toml else output.as_json(stats) if as_json else format_ring(stats))


def toml(stats: Stats) -> str:
    """Return the tables [[nodes]] of a ring."""
    tables = []
    for node in stats["nodes"]:
        host, _, port = node["address"].rpartition(":")
        strings = {"id": node["name"], "host": host, "zone": node["zone"]}
        lines = [f"{key} = {output.as_json(value)}" for key, value in strings.items()]
        tables.append("\n".join(["[[nodes]]", *lines, f"port = {port}", f"weight = {node['weight']:g}"]))
    return "\n\n".join(tables)


def format_ring(stats: Stats) -> str:
    """Return a ring for people."""
    count = sum(node["stays"] for node in stats["nodes"])
    head = f"ring {stats['epoch']}: {output.counted(count, 'node')}, {stats['partitions']} partitions"
    rows = [
        [node["name"], node["state"], node["address"], node["zone"], f"{node['weight']:g}", *node["owns"]]
        for node in stats["nodes"]
    ]
    lines = [f"{head}; {stats['what']}", output.table(HEADERS, rows, may_transpose=True)]
    lines += [f"waiting: {reason}" for reason in stats["waits_for"]]
    return output.paragraphs(
        [*lines, *(_candidate_note(name, candidate, stats) for name, candidate in stats["candidates"].items())]
    )


def _target_ring(stats: Stats) -> tuple[Any, ...]:
    """Return what tells one ring from another: for a joint one, what it is to become."""
    nodes = {(node["id"], node["name"], node["zone"], node["weight"]) for node in stats["nodes"] if node["stays"]}
    return nodes, stats["stores"]


def _candidate_note(name: str, candidate: Stats, stats: Stats) -> str:
    if any(node["name"] == name for node in stats["nodes"]):
        return f"{name} is running with a new data directory: rebuild it with `kvnode replace {name}`"
    return f"{name} ({candidate['address']}) is waiting to join: admit it with `kvnode join {name}`"


def _change_options(command: Any) -> Any:
    """Give a command what all changes have."""
    for option in (
        json_option,
        click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
        click.option("--dry-run", is_flag=True, help="Show what would happen without changing anything."),
        target_options,
    ):
        command = option(command)
    return command


loss_option = click.option(
    "--accept-data-loss", is_flag=True, help="Proceed even if acknowledged writes may exist only on the lost disk."
)


@command("join", short_help="Add a node to the cluster.")
@click.argument("node")
@_change_options
def join(node: str, cluster: ClusterOptions, **flags: bool) -> None:
    """Let NODE into the cluster, which goes on serving: it gets its share of the data from the others.

    In a cluster of `kvnode up` this starts the node, too.  Elsewhere start it before, with `kvnode node NODE`, a
    cluster file that names it beside the others, and its certificate, which `kvnode certs` makes.
    """
    ChangeRunner(cluster.target, ChangeRequest("join", node), **flags).run(node)


@command("leave", short_help="Remove a node from the cluster.")
@click.argument("node")
@click.option("--dead", is_flag=True, help="The node and its disk are permanently lost; use the other replicas' data.")
@loss_option
@_change_options
def leave(node: str, cluster: ClusterOptions, dead: bool, accept_data_loss: bool, **flags: bool) -> None:
    """Let NODE hand over what it has to the others, and go.  Its process ends by itself."""
    options = m.CHANGE_DEAD * dead | m.CHANGE_ACCEPT_LOSS * accept_data_loss
    ChangeRunner(cluster.target, ChangeRequest("leave", node, options=options), **flags).run()


@command("replace", short_help="Replace a node, or rebuild one that lost its disk.")
@click.argument("old")
@click.argument("new", required=False)
@loss_option
@_change_options
def replace(old: str, new: str | None, cluster: ClusterOptions, accept_data_loss: bool, **flags: bool) -> None:
    """Let NEW take the place of OLD, and exactly its share of the data.

    Without NEW it is OLD itself, started again with an empty data directory because its disk was lost.  In a cluster of
    `kvnode up` this starts the node, too.
    """
    request = ChangeRequest("replace", old, new or "", m.CHANGE_ACCEPT_LOSS * accept_data_loss)
    ChangeRunner(cluster.target, request, **flags).run(new or old)


@command("abort", short_help="Abort the membership change in progress.")
@_change_options
def abort(cluster: ClusterOptions, **flags: bool) -> None:
    """End the change that is under way: the ring is again what it was before.  Nothing is lost by it."""
    ChangeRunner(cluster.target, ChangeRequest("abort"), **flags).run()


@command("plan", short_help="Show what `apply` would change.")
@target_options
@json_option
def plan(cluster: ClusterOptions, as_json: bool) -> None:
    """Say what an edited cluster file would change in the ring, and who would get how much."""
    _apply(cluster, dry_run=True, yes=False, as_json=as_json)


@command("apply", short_help="Update the ring from an edited cluster file.")
@_change_options
def apply(cluster: ClusterOptions, **flags: bool) -> None:
    """Let the ring follow the cluster file: zones, weights, copies and quorums of stores, and nodes that it adds.

    Nodes that the file does not name stay; `kvnode leave` lets them go.
    """
    _apply(cluster, **flags)


def _apply(cluster: ClusterOptions, **flags: bool) -> None:
    """Let the ring be as the file says that somebody edits: not what `kvnode up` has made of it."""
    from kvnode.cluster.view import ring_record
    from kvnode.core.membership import pack_ring

    file = cluster.config or (cluster.data_dir / statefile.CONFIG_FILE if cluster.data_dir else DEFAULT_CONFIG)
    if not (cluster.config or cluster.data_dir or file.exists()):
        file = DEFAULT_DATA_DIR / statefile.CONFIG_FILE
    desired, known = (
        ring_record(configuration.load(file)),
        {node["name"] for node in send_change(cluster.target, QUERY)["nodes"]},
    )
    new = [node.id for node in desired.nodes if node.id not in known]
    ChangeRunner(cluster.target, ChangeRequest("apply", str(file), ring=pack_ring(desired)), **flags).run(*new)


COMMANDS = (ring, join, leave, replace, plan, apply, abort)


# -- a change from its plan to its end


class ChangeRunner:
    """One change that somebody has asked for on the command line."""

    def __init__(
        self, found: target.Target, request: ChangeRequest, *, dry_run: bool, yes: bool, as_json: bool
    ) -> None:
        self._found, self._request = found, request
        self._dry_run, self._yes, self._as_json = dry_run, yes, as_json
        self._supervised = found.data_dir if found.data_dir and statefile.is_supervised(found.data_dir) else None

    def run(self, *starts: str) -> None:
        """Plan it, ask, begin, and show it to its end; `starts` are the nodes that must run for it."""
        are_running = [self._start(name) for name in starts] if self._supervised else []
        if not all(are_running):
            return
        planned = self._send(m.CHANGE_DRY_RUN)
        if self._dry_run or not self._as_json:
            output.echo(output.as_json(planned) if self._as_json else plan_text(planned))
        if self._dry_run:
            return
        confirms = not self._yes and output.is_terminal(sys.stdin) and output.is_terminal(sys.stderr)
        if confirms and not click.confirm("Continue?", err=True):
            output.notice("nothing was changed")
            sys.exit(ABORTED)
        begun = self._send()
        try:
            ended = self._follow(begun)
        except KeyboardInterrupt:
            output.notice("the change continues in the cluster; follow it with `kvnode ring`, or run `kvnode abort`")
            raise
        self._print_outcome(begun, ended)

    def _send(self, extra: int = 0) -> Stats:
        """Return what a node answers; end with its sentence if it refuses."""
        stats = send_change(self._found, self._request, extra)
        if "refused" in stats:
            if self._as_json:
                output.echo(output.as_json(stats))
            output.notice(f"rejected: {stats['refused']}")
            sys.exit(REFUSED)
        return stats

    def _start(self, name: str) -> bool:
        """Let the supervisor start a node that does not run, and wait until it asks to be let in; False if this is a
        dry run, which starts nothing."""
        from kvnode.admin import probe

        assert self._supervised is not None
        children = statefile.running(self._supervised).nodes
        if self._dry_run and not any(child.id == name and child.is_alive for child in children):
            output.echo(f"{name} is not running; without --dry-run it would be started here first")
            return False
        like = self._request.node if self._request.what == "replace" else ""
        reply = statefile.send_request(self._supervised, START_S, do="start", node=name, like=like)
        began_s = time.monotonic()
        while (state := _child_state(name, reply)) == "waiting" and time.monotonic() - began_s < START_S:
            if probe.has_requested_join(send_change(self._found, QUERY), name, time.monotonic() - began_s):
                return True
            time.sleep(POLL_S)
            reply = statefile.send_request(self._supervised, START_S, do="status")
        if state != "serving":
            raise LocalError(f"{name} was started but did not request to join (state: {state}); see its log")
        return True

    def _follow(self, stats: Stats) -> Stats:
        """Show how far a change is until it has ended, and everybody has let go of what is others' now."""
        from kvnode.admin import probe

        title, done, is_reported = f"ring {stats['epoch']}: {stats['what']}", -1, False
        moved_s = replied_s = time.monotonic()
        with output.progress(f"ring {stats['epoch']}", None) as advance:  # the rest would not fit beside the reasons
            while stats["is_joint"] or stats["waits_for"]:
                before, done = done, max(done, percent_done(stats))
                advance(done, f"% done; {reasons(stats)}")
                moved_s = time.monotonic() if done != before else moved_s
                if time.monotonic() - moved_s > STUCK_S and not is_reported and not output.is_terminal(sys.stderr):
                    is_reported = True
                    output.notice(f"{title}; waiting: {reasons(stats)}")
                time.sleep(POLL_S)
                try:
                    stats, replied_s = send_change(self._found, QUERY), time.monotonic()
                except probe.ProbeError:  # whoever was asked may be the one that leaves
                    if time.monotonic() - replied_s > NO_REPLY_S:
                        raise
        return stats

    def _print_outcome(self, begun: Stats, ended: Stats) -> None:
        """Say what came of it."""
        if self._supervised:
            statefile.send_request(self._supervised, START_S, do="status")  # it forgets who has left
        is_done = _target_ring(begun) == _target_ring(ended)
        if self._as_json:
            output.echo(output.as_json({"done": is_done, **ended}))
        else:
            names = ", ".join(node["name"] for node in ended["nodes"])
            output.echo(f"{self._request.done if is_done else 'aborted'}: ring {ended['epoch']} has {names}")
        if not is_done:
            sys.exit(ABORTED)


def _child_state(name: str, reply: Stats) -> str:
    return next((child.state for child in statefile.parse_children(reply) if child.id == name), "gone")


def percent_done(stats: Stats) -> int:
    """Return how many percent of what is handed over have arrived."""
    have, wanted = (sum(report[name] for report in stats["progress"].values()) for name in ("have", "wanted"))
    return 100 * have // wanted if wanted else 0


def reasons(stats: Stats) -> str:
    """Say in a few words what a change waits for."""
    first, *extra = stats["waits_for"] or ["the next ring is being decided"]
    return f"{first}, and {len(extra)} more" if extra else str(first)


def plan_text(planned: Stats) -> str:
    """Say what a change comes to: who gets how much."""
    if not planned["is_joint"]:
        names = ", ".join(node["name"] for node in planned["nodes"])
        return f"ring {planned['epoch']}: {names} (reverts to the previous ring)"
    total_bytes = sum(report["bytes"] for report in planned["progress"].values())
    copies = sum(node["owns"][0] for node in planned["nodes"]) or 1
    gets = [
        f"{name} receives {count} of {planned['partitions']} partitions,"
        f" about {output.size(total_bytes * count / copies)}"
        for name, count in sorted(planned["gets"].items())
    ]
    return "; ".join([f"ring {planned['epoch']}: {planned['what']}", *gets])
