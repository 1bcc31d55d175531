"""Validate, propose, drive and complete membership changes (R39, R43).

The ring that follows epoch e is decided once, by an ordinary linearizable create-if-absent of a key reserved for e.
Concurrent proposers therefore agree on one ring, and later proposers learn that ring.

One node, the *driver*, completes or aborts a change. It is the first live node in name order. It keeps only timers,
because each step follows from the ring and the nodes' progress reports. Another node can therefore take over as soon as
the driver fails, and two concurrent drivers are harmless.

See also `kvnode.core.membership`, which computes the new ring, `streaming`, which moves the data, and
`kvnode.server.cluster.epochs`, which adopts rings.
"""

from __future__ import annotations

from itertools import chain
from math import inf
from typing import Any, Final, cast

from kvclient.wire import codes
from kvclient.wire.admin_replies import ChangeReply
from kvclient.wire.client_messages import CHECK_ABSENT
from kvclient.wire.status import CATCHING_UP, DISK_FULL, SLOW_LOOP
from kvclient.wire.values import NO_VERSION, TAG_BYTES, Ballot, content_pack
from kvnode.core import membership, placement, ring_description
from kvnode.core.acl import User
from kvnode.core.membership import Candidate, ChangeRejected, Epoch, NothingToChange
from kvnode.core.model.edit import Edit
from kvnode.core.model.operation import APPLIED, CONFLICT, NOT_APPLIED, Operation, Result
from kvnode.core.model.version import is_ballot
from kvnode.core.ring import RingNode, RingRecord
from kvnode.server import messages as m
from kvnode.server.cluster.epochs import Epochs, parse_decision
from kvnode.server.cluster.identity import Identities, describe_other_types
from kvnode.server.cluster.peers import ClientLink
from kvnode.server.cluster.rpc import EXPIRED, NEXT_REPLY, Inbox, Reply, Rpc, RpcTable, Steps, Waiting
from kvnode.server.cluster.timings import HURRIED_REPORT_S, REPORT_S
from kvnode.server.cluster.view import ring_key
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.rebalance import feasibility
from kvnode.server.rebalance.streaming import Streaming
from kvnode.server.runtime import Runtime

_STEP_S: Final = 0.2
_PROPOSE_MS: Final = 5000
_WITHOUT_QUORUM_S: Final = 30.0
"""A change is aborted automatically after it has left some key without a quorum for this long."""
_STALLED_S: Final = 10.0
"""A change that is otherwise complete stops waiting for the remaining streams once they have stalled for this long."""
_SHOWN: Final = ("epoch", "have", "wanted", "leaving", "bytes", "keys", "received_bytes", "filled", "to_fill")
"""The fields of a node's progress report that are passed on to the CLI."""

_KEEPS_STREAMING: Final = ("", CATCHING_UP, SLOW_LOOP)
"""The causes of degradation with which a change still waits for a node. The transfer itself can cause them."""

Reports = dict[str, dict[str, Any]]


class Reconfiguration:
    """Handles requests for membership changes, and completes or aborts the change in progress.

    Only the first live node in name order completes or aborts a change.
    """

    def __init__(
        self,
        rpcs: RpcTable,
        epochs: Epochs,
        identities: Identities,
        streaming: Streaming,
        strong: Strong,
        runtime: Runtime,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._epochs = epochs
        self._identities = identities
        self._streaming = streaming
        self._strong = strong
        self._clock = runtime.clock
        self._rng = runtime.rng
        self._next_s = 0.0
        self._is_driving = False
        self._quorum_seen_s = 0.0
        """The monotonic time at which the membership change was last seen to leave every key's quorum intact.

        The change is aborted once this is more than `_WITHOUT_QUORUM_S` ago.
        """
        self.stalled_s = _STALLED_S
        self._counted_epoch = 0
        self._sent_batches: dict[str, int] = {}
        """The greatest number of streamed batches that each node has reported in `_counted_epoch`."""
        self._streamed_s = 0.0
        """The monotonic time at which `_sent_batches` last changed."""

    # -- progress reports

    def report(self) -> dict[str, Any]:
        """Return this node's epoch, its streaming and cleanup progress, and the nodes that have asked it to join."""
        received, total = self._streaming.progress()
        candidates = self._identities.candidates()
        unsent = self._streaming.unsent(self._usable()) if self._view.membership.is_joint else 0
        if not unsent:
            self._view.has_streamed = True  # this report may end the change
        return {
            "epoch": self._view.epoch,
            "ids": self._identities.bound,
            "have": received,
            "wanted": total,
            "unsent": unsent,
            "sent_batches": self._streaming.sent_batches,
            **self._streaming.transferred(),
            "leaving": len(self._streaming.leaving),
            "bytes": self._streaming.stored_bytes,
            "promised": bytes(self._streaming.promised),
            "waiting": [[each.node.to_list(), list(each.address), silent_s] for each, silent_s in candidates],
            "other_types": [
                each.node.node_id for each, _ in candidates if self._identities.keeps_other_types(each.types)
            ],
        }

    def _usable(self) -> int:
        """Return the bitmask of the nodes that respond, and report no fault that would hold up a stream."""
        peers = self._peers
        causes = {at: peers.health_table.rows[at].degraded for at in self._view.others}
        causes[self._view.local] = peers.health.degraded
        return peers.responsive & sum(1 << at for at, cause in causes.items() if cause in _KEEPS_STREAMING)

    def _gather(self, rpc: Rpc, wait_s: float = REPORT_S) -> Waiting[Reports]:
        """Collect the progress reports of this node and of all peers that reply, by node name."""
        names = self._view.names
        reports = {names[self._view.local]: self.report()}
        others = tuple(self._view.others)
        now_s = self._clock.monotonic_s()
        rpc.send(others, now_s + wait_s, _progress)
        for _ in others:
            index, reply = yield from self.next_report(rpc, now_s)
            if isinstance(reply, m.ProgressReply):
                reports[names[index]] = _checked(reply.stats)
        return reports

    def next_report(self, rpc: Rpc, sent_s: float) -> Waiting[Reply]:
        """Return the next reply to a query that was sent at `sent_s`.

        If the query expires before `REPORT_S` has passed, keep waiting for the nodes that are not suspected.
        """
        until_s = sent_s + REPORT_S
        while True:
            index, reply = yield NEXT_REPLY
            now_s = self._clock.monotonic_s()
            if reply is not EXPIRED or self._peers.health_table.suspected >> index & 1 or now_s >= until_s:
                return index, reply
            rpc.keep_waiting(index, min(until_s, now_s + HURRIED_REPORT_S))  # it may be suspected by then

    # -- operator requests

    def change(self, request: Request, change: m.ChangeMembership) -> None:
        """Handle a CHANGE request, and reply with the new ring, the current status, or the reason for rejecting it."""
        rpc = self._rpcs.begin(request)
        rpc.run(self._change(rpc, request, change))

    def _change(self, rpc: Rpc, request: Request, change: m.ChangeMembership) -> Steps:
        asks_only_status = not change.what
        reports = yield from self._gather(rpc, HURRIED_REPORT_S if asks_only_status else REPORT_S)
        before = self._view.membership
        try:
            after = before if asks_only_status else self._next(before, reports, change)
        except ChangeRejected as refusal:
            stats: ChangeReply = {"refused": str(refusal), "is_unchanged": isinstance(refusal, NothingToChange)}
            request.reply(m.Result(request.number, stats))
            return
        if after is not before and not change.options & m.CHANGE_DRY_RUN:
            request.may_have_effect = True
            failure = yield from self.propose(rpc, after)
            if failure:
                request.reply(m.Result(request.number, ChangeReply(refused=failure)))
                return
        user = cast(ClientLink, request.link).user
        request.reply(m.Result(request.number, self._describe(after, reports, user)))

    def _next(self, epoch: Epoch, reports: Reports, change: m.ChangeMembership) -> Epoch:
        """Return the epoch that results from `change`. Raises ChangeRejected if the change is not allowed."""
        membership.check_planned_for(epoch, change.options >> m.CHANGE_IF_EPOCH_SHIFT)
        self.check_majority("a membership change")
        if change.what == "abort":
            return membership.abort_change(epoch)
        # A busy node may miss one report, and still do its part.
        up = {*reports, *(self._view.names[at] for at in self._view.others if self._peers.responsive >> at & 1)}
        feasibility.check_not_stuck(epoch, up)
        membership.check_idle(epoch)
        is_up = change.node in reports
        is_gone = change.what in ("leave", "replace") and not is_up
        epoch = self.bind(epoch, reports)
        waiting = {name: candidate for name, (candidate, _) in self._waiting(reports).items()}
        if change.what == "apply":
            joint = membership.begin_apply(epoch, _parse_ring(change.ring), waiting)
            assert joint.next is not None
            # Compare with the next ring, not with the file: a member that the file omits stays, so it is no change.
            only_adds_hosts = not (epoch.ring.has_hosts or epoch.ring.difference(joint.next))
            if only_adds_hosts and (down := [node.id for node in epoch.live_nodes if node.id not in up]):
                # The file does not ask for this change, so it must not keep the store settings from being applied.
                raise NothingToChange(f"spreading the replicas over hosts needs every node; start {' and '.join(down)}")
            _check_cleaned_up(epoch, reports)  # after `NothingToChange`, because store settings alone need not wait
        else:
            if not is_gone:  # the others may be waiting for that very node
                _check_cleaned_up(epoch, reports)
            joint = self._change_nodes(_declare_others_dead(epoch, change, up), change, waiting, is_up=is_up)
            assert joint.next is not None
            joint = joint._replace(next=placement.carry_hosts(epoch.ring, joint.next, epoch.addresses, joint.addresses))
        # `kvnode apply` previews the ring before it changes the store types, so they may still differ then.
        if change.what != "apply" or not change.options & m.CHANGE_DRY_RUN:
            _check_store_types(joint, reports)
        feasibility.check_can_start(joint, up, _repair_command(change) if is_gone else "")
        return joint

    def check_majority(self, what: str) -> None:
        """Raise ChangeRejected if too few nodes are up to choose the next epoch. The error mentions `what`."""
        voters = self._view.of_key(ring_key(self._view.membership.number)).voters
        up = self._peers.up
        if not voters.can_complete_round(up):
            count = (up & voters.members).bit_count()
            nodes = voters.members.bit_count()
            raise ChangeRejected(
                f"{count} of {nodes} nodes are reachable, but {what} needs a majority; start more nodes, or if their"
                " data is permanently lost, build a new cluster with `kvnode salvage` (docs/how-to/recover.md)"
            )

    def bind(self, epoch: Epoch, reports: Reports) -> Epoch:
        """Return `epoch` with the nodes' ids and addresses filled in, as the basis for the next epoch (R44).

        Raises ChangeRejected if a node's id is unknown, because a report is missing or the node has never connected.
        """
        ids = self._ids(reports)
        peers = [self._peers.nodes[index] for index in self._view.others]
        silent = [peer.name for peer in peers if peer.link is not None and peer.name not in reports]
        if silent and not all(node.node_id or ids.get(node.id) for node in epoch.ring.nodes):
            raise ChangeRejected(
                f"{' and '.join(silent)} did not reply in time, and nothing was changed; check `kvnode status`, and"
                " try again"
            )
        return membership.bind_node_ids(epoch, ids)._replace(addresses=self._addresses(epoch))

    def _change_nodes(
        self, epoch: Epoch, change: m.ChangeMembership, waiting: dict[str, Candidate], *, is_up: bool
    ) -> Epoch:
        """Return the epoch that starts a join, leave or replacement. It contains both the old and the new ring.

        `is_up` says whether the node `change.node` has answered the request for a progress report.
        """
        accepts_loss = bool(change.options & m.CHANGE_ACCEPT_LOSS)
        if change.what == "join":
            membership.check_new(epoch, change.node)
            if change.node not in waiting:
                raise _no_candidate_error(change.node)
            return membership.begin_join(epoch, waiting[change.node])
        if change.what == "leave":
            is_dead = bool(change.options & m.CHANGE_DEAD)
            if is_dead and is_up:
                raise ChangeRejected(f"{change.node} is up and can transfer its data; remove it without --dead")
            if not is_dead and not is_up and epoch.member(change.node):
                raise ChangeRejected(
                    f"{change.node} is not responding; start it so that it can transfer its data, or if it is"
                    f" permanently lost, run `kvnode leave {change.node} --dead`"
                )
            return membership.begin_leave(epoch, change.node, is_dead=is_dead, accepts_loss=accepts_loss)
        if change.what == "replace":
            by = change.by or change.node
            membership.check_replaceable(epoch, change.node, by)
            if by == change.node and is_up:
                raise ChangeRejected(
                    f"{by} is up and has its data, so there is nothing to replace; to replace it with another node,"
                    f" run `kvnode replace {by} NEW`"
                )
            if by not in waiting:
                raise _no_candidate_error(by)
            return membership.begin_replace(
                epoch, change.node, waiting[by], is_dead=not is_up, accepts_loss=accepts_loss
            )
        raise ChangeRejected(f"unknown membership change {change.what!r}")

    def _addresses(self, epoch: Epoch) -> dict[str, tuple[str, int]]:
        """Return the node addresses in `epoch`, updated with the address that this node currently announces."""
        return {**epoch.addresses, self._identities.own.name: self._identities.address}

    def _ids(self, reports: Reports) -> dict[str, int]:
        """Return a dictionary that maps each node's name to its id, or to 0 if the id is unknown.

        The id that a node reports for itself takes precedence. Otherwise a majority of the other nodes must report the
        same id. One peer's report is not enough, because that peer may know only the id of a wiped data directory
        (R44).
        """
        names = [node.id for node in self._view.membership.ring.nodes]
        found = {}
        for name in names:
            votes = [report["ids"].get(name, 0) for report in reports.values()]
            own = reports[name]["ids"].get(name, 0) if name in reports else 0
            by_majority = next((vote for vote in set(votes) if vote and 2 * votes.count(vote) > len(names) - 1), 0)
            found[name] = own or by_majority
        return found

    def _waiting(self, reports: Reports) -> dict[str, tuple[Candidate, float]]:
        """Return the nodes that are waiting to join, by name, each with the seconds since its last attempt.

        All reports are merged, because a candidate contacts only the nodes in its own cluster file, which may omit this
        one.
        """
        epoch = self._view.membership
        found = dict[str, tuple[Candidate, float]]()
        known = {*epoch.dead, *epoch.former, *(node.node_id for node in epoch.live_nodes)}
        for node, (host, port), silent_s in chain.from_iterable(report["waiting"] for report in reports.values()):
            candidate = RingNode(*node)
            if candidate.node_id not in known and (candidate.id not in found or silent_s < found[candidate.id][1]):
                found[candidate.id] = Candidate(candidate, (host, port)), silent_s
        return found

    def _describe(self, epoch: Epoch, reports: Reports, user: User | None) -> ChangeReply:
        """Return the description of a ring and its progress that the CLI displays."""
        addresses = epoch.addresses if epoch.is_joint else self._addresses(epoch)
        return {
            **ring_description.describe(epoch, reports, addresses, user),
            "progress": {name: {field: report.get(field, 0) for field in _SHOWN} for name, report in reports.items()},
            "waits_for": self._waits_for(epoch, reports),
            "candidates": {
                name: {
                    "address": "{}:{}".format(*candidate.address),
                    "id": f"{candidate.node.node_id:016x}",
                    "zone": candidate.node.zone,
                    "silent_s": round(silent_s, 1),
                }
                for name, (candidate, silent_s) in self._waiting(reports).items()
            },
        }

    def _waits_for(self, epoch: Epoch, reports: Reports) -> list[str]:
        """Return one message for each condition that keeps the change from completing."""
        if epoch.number != self._view.membership.number:
            return []
        if not epoch.is_joint:
            return [
                f"{name} is dropping data that it no longer replicates"
                for name, report in reports.items()
                if report["leaving"]
            ]
        reasons = [f"{node.id} is not responding" for node in epoch.live_nodes if node.id not in reports]
        for name, report in reports.items():
            if report["epoch"] != epoch.number:
                reasons.append(f"{name} has not adopted ring {epoch.number}")
            elif report["have"] < report["wanted"]:
                is_full = self._peers.health_table.rows[self._view.names.index(name)].degraded == DISK_FULL
                remedy = " and a full disk (free some space there if it gets no further)" if is_full else ""
                reasons.append(f"{name} has {report['have']} of {report['wanted']} partitions{remedy}")
        return reasons or [f"{name} is still sending its data" for name in self._still_streaming(reports)]

    # -- proposing the next ring

    def propose(self, rpc: Rpc, epoch: Epoch) -> Waiting[str]:
        """Propose `epoch` as the next ring. Returns "" if it was chosen, or else an error message."""
        key = ring_key(self._view.membership.number)
        now_ms = self._clock.wall_ms()
        edit = Edit(CHECK_ABSENT, NO_VERSION, content_pack(TAG_BYTES, epoch.pack()), 0)
        series = self._rng.getrandbits(64).to_bytes(8, "big")
        results: Inbox[Result] = Inbox(rpc)
        operation = Operation(
            (edit,),
            series,
            sequence=1,
            attempt=1,
            first_incomplete=1,
            created_at_ms=now_ms,
            deadline_ms=now_ms + _PROPOSE_MS,
            on_result=results.put,
        )
        rpc.renew(inf)
        self._strong.execute(key, self._view.of_key(key), operation)
        result = yield from results.get()
        if result.kind == APPLIED:
            self._epochs.take(epoch)
            return ""
        # Another node may learn the decision first. The round then fails, because its epoch has ended.
        if result.kind == CONFLICT or self._view.membership.number == epoch.number:
            other = parse_decision(result.body) if result.kind == CONFLICT else self._view.membership
            self._epochs.take(other)
            return (
                "" if other == epoch else f"ring {other.number} was decided concurrently: {membership.describe(other)}"
            )
        if result.kind == NOT_APPLIED and result.code == codes.OVERLOADED:
            return "most disks are too full or too slow to record the change; see `kvnode status`, and free some space"
        return f"the outcome of the change is unknown ({result.code}); check it with `kvnode ring`"

    # -- driving a change

    def tick(self, now_s: float) -> None:
        """Complete or abort the current membership change when that is due, if this node coordinates the change."""
        if not self._view.membership.is_joint or not self._is_driver():
            self._quorum_seen_s = now_s
            return
        if now_s < self._next_s or self._is_driving:
            return
        self._next_s = now_s + _STEP_S
        self._is_driving = True
        rpc = self._rpcs.begin()
        rpc.run(self._drive(rpc))

    def _is_driver(self) -> bool:
        """Return whether this node is the first member, in name order, that is up and has adopted the current ring.

        Members that have not adopted it are skipped, because one with a failed disk may never do so.
        """
        names = self._view.names
        epoch = self._view.membership
        peers = self._peers
        for name in sorted(node.id for node in epoch.ring.nodes if node.node_id not in epoch.dead):
            index = names.index(name)
            if index == self._view.local:
                return True
            if peers.up >> index & 1 and peers.nodes[index].epoch in (None, epoch.number):
                return False
        return False

    def _drive(self, rpc: Rpc) -> Steps:
        try:
            reports = yield from self._gather(rpc)
            epoch = self._view.membership
            if not epoch.is_joint:
                return
            if self._has_enough_data(reports) and not self._awaits_streams(reports):
                promised = max(Ballot(report["promised"]) for report in reports.values())
                yield from self.propose(rpc, membership.finish_change(epoch, promised))
            elif self._blocks_quorum(reports):
                yield from self.propose(rpc, membership.abort_change(epoch))
        finally:
            self._is_driving = False

    def _has_enough_data(self, reports: Reports) -> bool:
        """Return whether the new replicas of every key have received enough data for the change to complete."""
        number = self._view.membership.number
        names = self._view.names
        whole = sum(
            1 << names.index(name)
            for name, report in reports.items()
            if report["epoch"] == number and report["have"] == report["wanted"]
        )
        return all(not voters.joining or voters.can_finish_change(whole) for voters in self._view.voters)

    def _awaits_streams(self, reports: Reports) -> bool:
        """Return whether a node that is still streaming may hold the only copy of an eventual write (R42)."""
        number = self._view.membership.number
        now_s = self._clock.monotonic_s()
        if self._counted_epoch != number:
            self._counted_epoch = number
            self._sent_batches = {}
            self._streamed_s = now_s
        streaming = self._still_streaming(reports)
        for name in streaming:
            batches = reports.get(name, {}).get("sent_batches", 0)
            if batches > self._sent_batches.get(name, 0):
                self._sent_batches[name] = batches
                self._streamed_s = now_s
        return bool(streaming) and now_s < self._streamed_s + self.stalled_s

    def _still_streaming(self, reports: Reports) -> list[str]:
        """Return the usable nodes that have not reported the end of their streams."""
        view = self._view
        usable = self._usable()
        number = view.membership.number
        done = {name for name, report in reports.items() if report["epoch"] == number and not report.get("unsent")}
        old = {node.id for node in view.membership.ring.nodes}
        return [name for index, name in enumerate(view.names) if usable >> index & 1 and name in old - done]

    def _blocks_quorum(self, reports: Reports) -> bool:
        """Return whether the membership change has left some key without a quorum for too long.

        Keys that would lack a quorum in the old ring too are ignored. A connected node that cannot adopt the new ring,
        for example because its disk failed, does not count towards a quorum.
        """
        view = self._view
        now_s = self._clock.monotonic_s()
        up = self._peers.up
        number = view.membership.number
        names = view.names
        adopted = sum(1 << names.index(name) for name, report in reports.items() if report["epoch"] == number)
        if all(
            voters.can_complete_round(adopted) or not voters.old.can_complete_round(up) for voters in self._view.voters
        ):
            self._quorum_seen_s = now_s
        return now_s - self._quorum_seen_s > _WITHOUT_QUORUM_S


def _also_dead(change: m.ChangeMembership) -> list[str]:
    return change.ring.decode(errors="replace").split("\0") if change.ring else []


def _declare_others_dead(epoch: Epoch, change: m.ChangeMembership, up: set[str]) -> Epoch:
    """Return `epoch` with the nodes of `--also-dead` declared dead. Raises ChangeRejected."""
    names = _also_dead(change)
    if running := [name for name in names if name in up]:
        raise ChangeRejected(f"{running[0]} is up and has its data; omit --also-dead {running[0]}")
    return membership.declare_dead(epoch, names, accepts_loss=bool(change.options & m.CHANGE_ACCEPT_LOSS))


def _repair_command(change: m.ChangeMembership) -> str:
    """Return the command line of `change`, which removes or replaces a lost node."""
    words = ["kvnode", change.what, change.node, "--dead" if change.what == "leave" else change.by]
    return " ".join([*filter(None, words), *(f"--also-dead {name}" for name in _also_dead(change))])


def _check_cleaned_up(epoch: Epoch, reports: Reports) -> None:
    """Raise ChangeRejected if a node is still finishing the previous change."""
    if busy := [name for name, report in reports.items() if report["leaving"] or report["epoch"] != epoch.number]:
        names = " and ".join(sorted(busy))
        raise ChangeRejected(f"cleanup after ring {epoch.number} is still running on {names}; try again shortly")


def _check_store_types(joint: Epoch, reports: Reports) -> None:
    """Raise ChangeRejected if the epoch `joint` admits a node whose store types differ from the members' (R89).

    The members would reject that node, and the unfinished change would block changes of the store settings.
    """
    assert joint.next is not None
    differing = [node_id for report in reports.values() for node_id in report["other_types"]]
    for node in joint.next.nodes:
        if node.node_id in differing:
            raise ChangeRejected(describe_other_types(node.id))


def _no_candidate_error(name: str) -> ChangeRejected:
    return ChangeRejected(
        f"{name} has not asked to join; add it to the cluster file, issue its certificate with `kvnode certs`, and"
        f" start it with `kvnode node {name}` on an empty data directory"
    )


def _parse_ring(packed: bytes) -> RingRecord:
    try:
        return membership.unpack_ring(packed)
    except ValueError as error:
        raise ChangeRejected(str(error)) from error


def _progress(number: int, epoch: int) -> m.Progress:
    return m.Progress(number)


def _checked(stats: dict[str, Any]) -> dict[str, Any]:
    """Validate and return a peer's progress report. Raises MessageError if it is malformed."""
    numbers = [stats.get(field) for field in ("epoch", "have", "wanted", "leaving")]
    numbers += [stats.get(field, 0) for field in ("unsent", "sent_batches")]
    if any(type(number) is not int for number in numbers) or type(stats.get("ids")) is not dict:
        raise m.MessageError("progress report has missing or invalid counters or node ids")
    if type(promised := stats.get("promised")) is not bytes or (promised and not is_ballot(promised)):
        raise m.MessageError("progress report has no valid ballot")
    candidates = (stats.get("waiting"), stats.get("other_types"))
    if any(type(each) is not list for each in candidates):
        raise m.MessageError("progress report has no list of waiting nodes")
    return stats
