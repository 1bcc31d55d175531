"""Run a membership change for the commands in `ring` and `apply`: preview it, request it, and show its progress.

In a cluster run by `kvnode up`, any new node's process is started first. The nodes validate and carry out the change
(`kvnode.server.rebalance.reconfiguration`), so it continues if the command exits.
"""

from __future__ import annotations

import asyncio
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NoReturn

from kvclient.wire import client_messages as m
from kvclient.wire.admin_replies import ChangeReply, RingMember
from kvnode import config as configuration
from kvnode.core.failure_domains import Location, host_name
from kvnode.local import statefile
from kvnode.local.statefile import LocalError
from kvnode.tools.admin import addresses, locations, output, survival, target
from kvnode.tools.admin.advice import START_HINT
from kvnode.tools.admin.transfer_meter import TransferMeter
from kvnode.tools.cli.confirmation import require_terminal

ABORTED = 1
REFUSED = 4
POLL_S = 0.2
START_S = 90.0
"""Seconds to wait for a newly started node to ask to join the cluster.

This is longer than the supervisor's timeout for starting a node.
"""
STUCK_S = 5.0
"""Seconds without progress after which the command prints what a membership change is waiting for.

This applies only if there is no progress bar.
"""
REPORT_S = 10.0
"""Seconds between progress messages during a data transfer, if there is no progress bar."""
NO_REPLY_S = 30.0
"""Seconds for which the command keeps following a membership change while no node replies.

After that time, it assumes that the cluster has stopped.
"""


@dataclass(frozen=True, slots=True)
class ChangeRequest:
    """A membership change requested by the user."""

    what: str
    """The name of the command, or "" to ask only for the present ring."""
    node: str = ""
    """The node that joins, leaves or is replaced. For "apply", this is the path of the cluster file."""
    by: str = ""
    """The node that replaces `node`, or "" if that is rebuilt under its own name."""
    options: int = 0
    """The `CHANGE_...` flags of the message."""
    ring: bytes = b""
    """For "apply", the packed ring of the cluster file."""
    also_dead: tuple[str, ...] = ()

    @property
    def done(self) -> str:
        """The message to print when the change has completed."""
        return {
            "join": f"{self.node} has joined",
            "leave": f"{self.node} has left",
            "replace": f"{self.by or self.node} has replaced {'' if self.by else 'the old '}{self.node}",
            "apply": f"the ring now matches {self.node}",
        }.get(self.what, "the change was aborted")

    def message(self, extra: int = 0) -> m.ChangeMembership:
        """Return the `ChangeMembership` message for this request, with the flags in `extra` added to its options."""
        body = self.ring or "\0".join(self.also_dead).encode(errors="replace")
        return m.ChangeMembership(1, self.what, self.node, self.by, self.options | extra, body)


QUERY = ChangeRequest("")


def send_change(found: target.Target, request: ChangeRequest, extra: int = 0) -> ChangeReply:
    """Send a change request to the first node that is serving, and return its reply. Raises ProbeError."""
    from kvnode.tools.admin import probe

    try:
        return asyncio.run(probe.change(found.addresses, found.cluster, request.message(extra)))
    except probe.ProbeError as error:
        if error.state == "down" and all(configuration.is_loopback(address.host) for address in found.addresses):
            raise probe.ProbeError(f"{error}; {START_HINT}", error.state) from error
        raise


def silent_nodes_last(found: target.Target) -> target.Target:
    """Return `found` with a node that answers in front. Each request of a change would wait for a frozen one."""
    from kvnode.tools.admin import probe

    if len(found.addresses) == 1:
        return found
    return found.starting_at(asyncio.run(probe.first_to_answer(found.addresses, found.cluster)))


class ChangeRunner:
    """Runs one membership change from the command line, from preview to completion."""

    def __init__(
        self, found: target.Target, request: ChangeRequest, *, dry_run: bool, yes: bool, as_json: bool
    ) -> None:
        self._found = silent_nodes_last(found.with_all_nodes())
        self._request = request
        self._dry_run = dry_run
        self._yes = yes
        self._as_json = as_json
        self._supervised = found.data_dir if found.data_dir and statefile.is_supervised(found.data_dir) else None
        """The cluster's data directory if `kvnode up` runs it, and otherwise None."""
        self._extra: dict[str, Any] = {}
        """Additional fields to include in the command's `--json` output."""
        self._states: dict[str, str] = {}
        """The state of each node, according to the last reply that has listed it."""
        self._has_checked_permission = False

    @property
    def down_nodes(self) -> set[str]:
        """The nodes that have not reported to the cluster during this command."""
        return {name for name, state in self._states.items() if state in ("down", "dead")}

    def run(self, *starts: str) -> None:
        """Preview the change, ask for confirmation, start it and wait for it.

        `starts` names the nodes whose processes a local cluster must start first.
        """
        are_running = [self._start(name) for name in starts] if self._supervised else []
        if not all(are_running):
            self._show_without_nodes(starts)
            self._warn_of_stale_reads()
            return
        before = self._ask(QUERY)
        planned = self._send(m.CHANGE_DRY_RUN)
        self._show(before, planned)
        self._warn_of_stale_reads()
        if self._dry_run:
            return
        self._confirm()
        begun = self._begin(before)
        try:
            ended = self._follow(begun)
        except KeyboardInterrupt:
            output.notice("the change continues in the cluster; follow it with `kvnode ring`, or run `kvnode abort`")
            raise
        self._print_outcome(begun, ended)

    def note_pending_edits(self) -> None:
        """In a local cluster, print the edits that are not in effect."""
        from kvnode.tools.admin import pending_edits

        if self._supervised:
            pending_edits.note(self._supervised, self._user_file(self._supervised), suspected=self.down_nodes)

    def _user_file(self, directory: Path) -> Path | None:
        from kvnode.tools.admin import pending_edits

        return pending_edits.user_file(directory, self._found.source, directory)

    def _show(self, before: ChangeReply, planned: ChangeReply) -> None:
        """Print the change from the ring `before` to the one that is `planned`."""
        if not self._as_json:
            output.line(plan_text(before, planned))
            if "critical" in planned:
                subject = "according to the cluster file and for strong calls, the planned ring"
                output.line(survival.describe(planned["critical"], subject))
        elif self._dry_run:
            output.echo(output.as_json({**planned, **self._extra}))
        if warning := loss_warning(self._request, planned):
            output.notice(warning)
        for name in self._request.also_dead:
            output.notice(
                f"warning: {name} is declared dead too, which cannot be undone. Make sure that it is"
                " stopped: nodes that are only cut off can go on acknowledging writes, which are then lost"
            )
        staying = [node for node in planned["nodes"] if node["stays"]]
        for warning in (*survival.similar_zones(node["zone"] for node in staying), *self._mismatches(staying)):
            output.notice(f"warning: {warning}")

    def _warn_of_stale_reads(self) -> None:
        from kvnode.tools.admin import probe, store_summary

        try:
            warning = store_summary.ring_change_warning(self._store_settings())
        except probe.ProbeError as error:  # advice must not keep the change from starting
            warning = f"the W and R of the stores were not checked: {error}"
        if warning:
            output.notice(f"warning: {warning}")

    def _store_settings(self) -> list[tuple[str, Mapping[str, Any]]]:
        """Return the settings on which programs may rely during the change, with their stores. Raises ProbeError."""
        from kvnode.tools.admin import probe

        table = asyncio.run(probe.table(self._found.addresses, self._found.cluster))
        return list(table.store_fields.items())

    def _mismatches(self, nodes: Sequence[RingMember]) -> list[str]:
        """Ask the `nodes` of a planned ring where they run, and return a warning if that ring disagrees (R236)."""
        from kvnode.tools.admin import probe

        listening = [addresses.split(node["address"]) for node in nodes]
        declared = [
            Location(node["zone"], host_name(host), node["name"])
            for node, (host, _) in zip(nodes, listening, strict=True)
        ]
        if len({each.host for each in declared}) == 1:  # no ring could keep these nodes apart
            return []
        replies = asyncio.run(probe.statuses(listening, self._found.cluster, any_state=True))
        reports = locations.reported([each for each in replies if not isinstance(each, probe.ProbeError)])
        return locations.mismatches(declared, reports)

    def _show_without_nodes(self, names: Sequence[str]) -> None:
        """Print what else is known of the change in a dry run, which has not started the new nodes `names`."""

    def _listed_nodes(self) -> Sequence[configuration.NodeConfig]:
        """Return the nodes in the user's cluster file. A new node that is not among them gets a free port."""
        return configuration.load(self._found.source).nodes if self._found.source else ()

    def _describe_cluster(self) -> str:
        from kvnode.tools.admin import probe

        return self._found.describe(self._found.cluster or asyncio.run(probe.table(self._found.addresses)).cluster)

    def _confirm(self) -> None:
        if self._yes:
            return
        require_terminal()
        if not output.confirm(f"Change {self._describe_cluster()}?"):
            output.notice("nothing was changed")
            sys.exit(ABORTED)

    def _begin(self, before: ChangeReply) -> ChangeReply:
        """Start the membership change, but only if the ring is still the same as `before` (R155).

        `before` describes the ring for which the change was planned.
        """
        return self._send(self._check_ring(before) << m.CHANGE_IF_EPOCH_SHIFT)

    def _check_ring(self, before: ChangeReply) -> int:
        """Return the ring's current version (epoch). Exit if its nodes or replica counts differ from `before`."""
        now = self._ask(QUERY)
        if _layout(now) != _layout(before):
            self._reject_outdated(f"it now has ring {now['epoch']}")
        return int(now["epoch"])

    def _reject_outdated(self, detail: str) -> NoReturn:
        text = f"the cluster has changed since the plan was shown: {detail}; review the new plan"
        self._reject({"refused": text, "is_outdated": True})

    def _ask(self, request: ChangeRequest, extra: int = 0) -> ChangeReply:
        stats = send_change(self._found, request, extra)
        self._states |= {node["name"]: node["state"] for node in stats.get("nodes", ())}
        return stats

    def _send(self, extra: int = 0) -> ChangeReply:
        """Send the change request, with the option flags in `extra`, and return the reply.

        If the cluster rejects it, print the reason and exit.
        """
        stats = self._ask(self._request, extra)
        if "refused" in stats:
            self._reject(stats)
        return stats

    def _reject(self, stats: ChangeReply) -> NoReturn:
        if self._as_json:
            output.echo(output.as_json({**stats, **self._extra}))
        output.notice(f"rejected: {stats['refused']}")
        sys.exit(REFUSED)

    def _check_permission(self) -> None:
        """Raise if the cluster denies the change to this user. The supervisor starts a node without asking that."""
        from kvnode.tools.admin import probe

        if self._has_checked_permission:  # each preview waits for a frozen node
            return
        self._has_checked_permission = True
        try:
            self._ask(self._request, m.CHANGE_DRY_RUN)  # a refusal is expected, because the new node is not running
        except probe.ProbeError as error:
            if error.state != "down" and not error.is_timeout:
                raise

    def _start(self, name: str) -> bool:
        """In a local cluster, start the node `name` if necessary, and wait until it asks to join.

        Returns False if the node is not running and this is a dry run, which starts nothing.
        """
        from kvnode.tools.admin import pending_edits

        assert self._supervised is not None
        children = statefile.running(self._supervised).nodes
        is_child = any(child.id == name and child.is_alive for child in children)
        if not is_child and self._is_running(name):  # the user has started it with `kvnode node`
            return True
        if not is_child and not self._may_start(name):
            source = self._found.source
            option = ["--config", str(source)] if source else ["--data-dir", str(self._supervised)]
            output.notice(
                f"{name} was not started, because the cluster file does not list it; to start it on a free port,"
                f" select the cluster with {shlex.join(option)}"
            )
            return True  # the cluster rejects the change until the node asks to join
        # A dry run starts nothing, but a user who has only the cluster's address needs permission for any preview.
        if not is_child and (not self._dry_run or self._found.is_recognized):
            self._check_permission()
        if self._dry_run and not is_child:
            report = output.notice if self._as_json else output.line
            report(f"{name} is not running; without --dry-run it would be started here first")
            return False
        if not (is_child or self._yes):  # the question follows the plan, for which the node must already run
            require_terminal()
        like = self._request.node if self._request.what == "replace" else ""
        listed = next((asdict(node) for node in self._listed_nodes() if node.id == name), None)
        engine = "" if self._dry_run else pending_edits.requested_engine(self._user_file(self._supervised))
        reply = statefile.send_request(
            self._supervised, START_S, do="start", node=name, like=like, listed=listed, engine=engine
        )
        self._wait_for_join_request(name, reply)
        return True

    def _wait_for_join_request(self, name: str, reply: Mapping[str, Any]) -> None:
        """Wait until a started node asks to join, or serves. `reply` is the supervisor's. Raises LocalError."""
        from kvnode.tools.admin import probe

        assert self._supervised is not None
        began_s = time.monotonic()
        while (state := _child_state(name, reply)) == "waiting" and time.monotonic() - began_s < START_S:
            if probe.has_requested_join(self._ask(QUERY), name, time.monotonic() - began_s):
                return
            time.sleep(POLL_S)
            reply = statefile.send_request(self._supervised, START_S, do="status")
        if state != "serving":
            raise LocalError(f"{name} was started but did not request to join (state: {state}); see its log")

    def _may_start(self, name: str) -> bool:
        """Return whether the supervisor may start `name`. After a selection by address, the folder must list it.

        A script may start a node from another file, and repeat the change until that node is up. A node with a free
        port, started here, would take its place.
        """
        config = self._found.config
        if config is None or not self._found.is_recognized:
            return True
        return any(node.id == name for node in (*config.nodes, *self._listed_nodes()))

    def _is_running(self, name: str) -> bool:
        """Return whether the node `name` answers. The cluster remembers a request to join after its sender has died."""
        from kvnode.tools.admin import probe

        with suppress(probe.ProbeError):
            ring = self._ask(QUERY)
            known = {node["name"]: node for node in ring["nodes"]} | ring["candidates"]
            if name in known:
                host, port = addresses.split(known[name]["address"])
                return asyncio.run(probe.status(host, port, self._found.cluster, any_state=True))["node"] == name
        return False

    def _follow(self, stats: ChangeReply) -> ChangeReply:
        """Show progress until the change has finished and every node has dropped the data that it no longer owns."""
        from kvnode.tools.admin import probe

        title = f"ring {stats['epoch']}: {stats['what']}"
        planned = _target_ring(stats)
        percent = -1
        percent_shown = 0
        has_reported_wait = False
        moved_s = replied_s = reported_s = time.monotonic()
        meter = TransferMeter(stats["epoch"], moved_s)
        is_transfer = stats["is_joint"]
        has_bar = output.is_terminal(sys.stderr)
        # The full title would not fit next to the reasons.
        with output.progress(f"ring {stats['epoch']}", None) as advance:
            while stats["is_joint"] or stats["waits_for"]:
                earlier_percent = percent
                percent = max(percent, percent_done(stats))
                percent_shown = min(percent, 99)  # the nodes have more to do once the data is copied
                transferred = meter.describe() if stats["is_joint"] else ""
                advance(percent_shown, f"% done; {transferred if transferred and percent < 100 else reasons(stats)}")

                if not has_bar and transferred and time.monotonic() - reported_s > REPORT_S:
                    reported_s = time.monotonic()
                    output.notice(f"ring {stats['epoch']}: {percent_shown}% done; {transferred}")
                if percent != earlier_percent or meter.is_advancing:
                    moved_s = time.monotonic()
                if not has_bar and not has_reported_wait and time.monotonic() - moved_s > STUCK_S:
                    has_reported_wait = True
                    output.notice(f"{title}; waiting: {reasons(stats)}")

                time.sleep(POLL_S)
                try:
                    stats = self._ask(QUERY)
                    replied_s = time.monotonic()
                    meter.update(stats["progress"], replied_s)
                except probe.ProbeError:  # the queried node may be the one that is leaving
                    if time.monotonic() - replied_s > NO_REPLY_S:
                        raise
            # The bar's last state stays on the screen.
            if _target_ring(stats) == planned:
                advance(100, "% done")
            else:
                advance(percent_shown, "% done; aborted")
        if is_transfer:
            meter.finish()
            self._extra["transferred"] = meter.to_json()
            if meter.describe() and not self._as_json:
                output.notice(f"transferred {meter.describe()}")
        return stats

    def _done(self) -> str:
        """Return the message for a completed change."""
        return self._request.done

    def _print_outcome(self, begun: ChangeReply, ended: ChangeReply) -> None:
        """Print the outcome of the change, and exit with `ABORTED` if it was aborted."""
        if self._supervised:
            # makes the supervisor drop nodes that have left
            statefile.send_request(self._supervised, START_S, do="status")
        is_done = _target_ring(begun) == _target_ring(ended)
        if self._as_json:
            output.echo(output.as_json({"done": is_done, **ended, **self._extra}))
        else:
            names = ", ".join(node["name"] for node in ended["nodes"])
            output.line(f"{self._done() if is_done else 'aborted'}: ring {ended['epoch']} has {names}")
        for note in dead_notes(ended):
            output.notice(note)
        if not is_done:
            sys.exit(ABORTED)


def _target_ring(stats: ChangeReply) -> tuple[Any, ...]:
    """Return a comparable value that identifies a ring by its nodes and stores.

    During a membership change, it identifies the ring that will result from the change.
    """
    fields = ("id", "name", "zone", "host", "weight")
    nodes = {tuple(map(node.get, fields)) for node in stats["nodes"] if node["stays"]}
    return nodes, stats["stores"]


def _layout(stats: ChangeReply) -> tuple[Any, ...]:
    """Return a comparable value that summarizes the nodes and stores in the ring description `stats`.

    The value must stay the same from the planning of a membership change until its start. It omits the nodes' random
    ids, because the ring may record them for the first time during that interval, at a change of any kind.
    """
    fields = ("name", "zone", "host", "weight", "stays")
    return stats["is_joint"], [tuple(map(node.get, fields)) for node in stats["nodes"]], stats["stores"]


def dead_notes(stats: ChangeReply) -> list[str]:
    """Return the remedy for each node that is declared dead, unless a change is replacing or removing it."""
    return [
        survival.describe_dead(node["name"]) for node in stats["nodes"] if node["state"] == "dead" and node["stays"]
    ]


def _child_state(name: str, reply: Mapping[str, Any]) -> str:
    return next((child.state for child in statefile.parse_children(reply) if child.id == name), "gone")


def percent_done(stats: ChangeReply) -> int:
    """Return the percentage of the data transfer that is complete."""
    for fields in (("filled", "to_fill"), ("have", "wanted")):
        done, total = (sum(report.get(name, 0) for report in stats["progress"].values()) for name in fields)
        if total:
            return int(100 * done // total)
    return 0


def reasons(stats: ChangeReply) -> str:
    """Return a short description of what the membership change in progress is waiting for."""
    first, *extra = stats["waits_for"] or ["the next ring is being decided"]
    return f"{first}, and {len(extra)} more" if extra else str(first)


def loss_warning(request: ChangeRequest, planned: ChangeReply) -> str:
    """Return a data-loss warning if the planned change removes or replaces a node without copying its data, else ""."""
    is_lost = any(node["name"] == request.node and node["state"] in ("dead", "down") for node in planned["nodes"])
    if request.what not in ("replace", "leave") or not (is_lost or (request.what == "replace" and not request.by)):
        return ""
    return (
        f"warning: writes held only by the lost disk of {request.node} are gone. That can include acknowledged writes"
        " that waited for only one replica, as with w=1"
    )


def plan_text(before: ChangeReply, planned: ChangeReply) -> str:
    """Describe a change of the ring `before`, with the partitions and bytes that each node will receive."""
    if not planned["is_joint"]:
        names = ", ".join(node["name"] for node in planned["nodes"])
        return f"ring {planned['epoch']}: {names} (reverts to the previous ring)"
    # The nodes that have reported their size are a sample of the partitions' copies. A dead node is not in it.
    reported = [node for node in before["nodes"] if node["name"] in planned["progress"] and node["state"] != "dead"]
    total_bytes = sum(planned["progress"][node["name"]]["bytes"] for node in reported)
    copies = sum(node["owns"][0] for node in reported) or 1
    gets = [
        f"{name} receives {count} of {planned['partitions']} partitions,"
        f" about {output.size(total_bytes * count / copies)}"
        for name, count in sorted(planned["gets"].items())
    ]
    return "; ".join([f"ring {planned['epoch']}: {planned['what']}", *gets])
