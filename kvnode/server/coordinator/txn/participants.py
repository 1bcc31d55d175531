"""Exchanges the messages of two-phase commit with a transaction's *participants*, which are its keys (R54, R55).

A request for a key, such as a prewrite, goes to one of the key's replicas, and is retried at others until its deadline.
That replica queues it as a strong operation, whose effect is in `core.txn.participant`. If this node is the chosen
replica, it usually queues the operation without a message. A large transaction chooses this node for its new keys, so
that their rounds share messages and syncs (R291).

`two_phase_commit` sends the requests of the transactions that this node coordinates, and `intent_resolver` asks for the
outcome of those that block a key.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvclient.wire import codes
from kvnode.config import Limits
from kvnode.core.marks import mark
from kvnode.core.model.edit import Edit
from kvnode.core.model.intents import TxnId
from kvnode.core.model.operation import APPLIED, NOT_APPLIED, Operation, Result, TxnStep
from kvnode.core.txn.participant import CheckTxnStatus, Prewrite, ResolveIntent
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Link
from kvnode.server.cluster.rpc import EXPIRED, MOVED_S, NEXT_REPLY, NoReply, Rpc, RpcTable, Steps, Waiting, sleep
from kvnode.server.cluster.timings import TXN_CHECK_S, TXN_DEGRADED_S, TXN_STEP_S
from kvnode.server.cluster.view import BadName, Placement
from kvnode.server.cluster.write_fence import OpenWrites
from kvnode.server.coordinator.replies import make_reply, no_quorum_result, parse_reply
from kvnode.server.coordinator.ring_change import may_coordinate
from kvnode.server.coordinator.strong.key_queue import NO_DEADLINE_MS
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.coordinator.validation import BadField, Edits
from kvnode.server.messages import Message
from kvnode.server.runtime import Runtime

_AT_ONCE_MAX: Final = 256
"""Maximum number of concurrent participant requests of one transaction."""
_LARGE_CALLS_MIN: Final = 16
"""A transaction with this many secondaries runs the steps of its new keys here (R291).

A smaller one would save too little to make up for the prepare that each key's next write then needs.
"""

MakeRequest = Callable[[int, int, bytes], m.TxnRequest]
"""Builds a participant request from its request number, its epoch and the row key."""
ParticipantCall = tuple[bytes, Callable[[Result], None], MakeRequest]
"""A request for one key of a transaction, as a tuple of the row key, a result callback and a message factory."""


class ParticipantCalls:
    """A set of requests to the keys of one transaction, of which a limited number run concurrently."""

    def __init__(self, unsent: list[ParticipantCall], deadline_s: float | None = None, is_near: bool = False) -> None:
        self.unsent = unsent
        self._deadline_s = deadline_s
        self.is_near = is_near
        self.rpcs: list[Rpc] = []
        self.local: dict[int, ParticipantCall] = {}
        """The unfinished calls that this node runs itself without a message, by position."""
        self.timer: Rpc | None = None
        """The RPC whose deadline limits the wait for the `local` calls."""

    def until_s(self, now_s: float) -> float:
        """Return the monotonic deadline of a call that starts now."""
        return now_s + TXN_STEP_S if self._deadline_s is None else self._deadline_s

    def on_local_result(self, at: int, result: Result) -> None:
        """Pass on the result of a local call, in the form in which a message would have delivered it."""
        call = self.local.get(at)
        if call is not None:
            del self.local[at]
            if not self.local and self.timer is not None:
                self.timer.end()
            _, callback, _ = call
            callback(result if result.kind is APPLIED else parse_reply(make_reply(0, result)))

    def end(self) -> None:
        """Cancel the requests that are unsent or in flight. Their callbacks are not called."""
        self.unsent.clear()
        self.local.clear()
        if self.timer is not None:
            self.timer.end()
        for rpc in self.rpcs:
            rpc.end()


class Participants:
    """Sends the requests of transactions to the replicas of their keys, and handles those that other nodes send."""

    def __init__(self, rpcs: RpcTable, strong: Strong, runtime: Runtime, limits: Limits) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._strong = strong
        self._clock = runtime.clock
        self._edits = Edits(limits)
        self.coordinating: dict[TxnId, int] = {}
        """Maps each transaction that this node is coordinating to the number of its current try at committing."""

    # -- outgoing participant requests

    def send_all(self, calls: list[ParticipantCall], deadline_s: float | None, is_near: bool) -> ParticipantCalls:
        """Send each call to a replica of its key. Without a monotonic deadline for all, each gets `TXN_STEP_S`.

        With `is_near`, replicas in this node's zone are preferred (R126). Return a handle to cancel the calls.
        """
        group = ParticipantCalls(calls, deadline_s, is_near)
        self._strong.start_together(partial(self._start_calls, group))
        return group

    def _start_calls(self, group: ParticipantCalls) -> None:
        now_s = self._rpcs.event_clock.now_s()
        until_s = group.until_s(now_s)
        # R127's advice for clients with a zone needs the link of a message
        if len(group.unsent) <= _AT_ONCE_MAX and now_s < until_s and not self._strong.contention.clients:
            group.unsent = [call for at, call in enumerate(group.unsent) if not self._run_locally(group, at, call)]
        if group.local:
            timer = group.timer = self._rpcs.begin()
            timer.run(self._watch_local_calls(timer, group, until_s))
        self._send_unsent(group)

    def _run_locally(self, group: ParticipantCalls, at: int, call: ParticipantCall) -> bool:
        """Submit a call that this node should run itself, which saves an RPC. Return False for any other call."""
        key, _, make_request = call
        view = self._peers.view
        try:
            placement = view.of_key(key)
        except BadName:
            return False
        may_run = key.startswith(placement.prefix) and may_coordinate(view, placement)
        if not may_run or placement.voters.joining or not placement.voters.can_complete_round(self._peers.up):
            return False
        health = self._peers.health_table
        if health.order(placement.owners)[0] != view.local:
            is_large = len(group.unsent) >= _LARGE_CALLS_MIN
            if not is_large or health.avoided & view.local_bit or not self._strong.is_unclaimed(key):
                return False
            mark("large-transaction-runs-step-itself")
        group.local[at] = call
        self._submit(make_request(0, placement.epoch, key), placement, partial(group.on_local_result, at))
        return True

    def _watch_local_calls(self, timer: Rpc, group: ParticipantCalls, until_s: float) -> Steps:
        """Hand the unfinished local calls to `call_replica` at the deadline, or once this node is unhealthy."""
        while (now_s := self._rpcs.event_clock.now_s()) < until_s:
            timer.renew(min(until_s, now_s + TXN_DEGRADED_S))
            yield NEXT_REPLY  # the timer
            if self._peers.health_table.avoided & self._peers.view.local_bit:
                break
        group.unsent.extend(group.local.values())
        group.local.clear()
        self._send_unsent(group)

    def _send_unsent(self, group: ParticipantCalls) -> None:
        while group.unsent and len(group.rpcs) < _AT_ONCE_MAX:
            rpc = self._rpcs.begin()
            group.rpcs.append(rpc)
            rpc.run(self._run_calls(rpc, group))

    def _run_calls(self, rpc: Rpc, calls: ParticipantCalls) -> Steps:
        while calls.unsent:
            key, callback, make_request = calls.unsent.pop()
            until_s = calls.until_s(self._rpcs.event_clock.now_s())
            callback((yield from self.call_replica(rpc, key, until_s, make_request, calls.is_near)))

    def call_replica(
        self, rpc: Rpc, key: bytes, until_s: float, make_request: MakeRequest, is_near: bool = False
    ) -> Waiting[Result]:
        """Send an idempotent transaction request to a replica of `key`, retrying until `until_s`.

        Without a quorum or a timely reply, the result is NOT_APPLIED with an error code.
        """
        # the key comes from an intent or commit record that another node wrote
        if not self._peers.view.is_row_key(key):
            return Result(NOT_APPLIED, code=codes.QUORUM_UNREACHABLE)
        refusals = 0
        while (now_s := self._clock.monotonic_s()) < until_s:
            placement = rpc.place(key)
            if not placement.voters.can_complete_round(self._peers.up):
                needed = max(placement.quorums.q1, placement.quorums.q2)
                return no_quorum_result(self._peers, placement, needed)
            owners = tuple(index for index in placement.owners if placement.voters.members >> index & 1)
            if is_near:
                owners = self._strong.contention.own_zone_first(key, owners)
            chosen = self._peers.health_table.order(owners)[refusals % len(owners)]
            rpc.send((chosen,), min(until_s, now_s + TXN_CHECK_S), make_request, key)
            self._strong.start_ready()  # a request to this node arrives outside any frame
            _, reply = yield NEXT_REPLY
            if reply is EXPIRED:
                request = make_request(rpc.number, rpc.epoch, key)
                reply = yield from self._await_late_reply(rpc, chosen, owners, until_s, request)
            if isinstance(reply, m.ForwardReply):
                return parse_reply(reply.answer)
            if reply is not EXPIRED:
                mark("participant-call-retried")
                refusals += not rpc.ring_changed(reply)
                yield from sleep(MOVED_S)
        return Result(NOT_APPLIED, code=codes.DEADLINE_EXCEEDED)

    def _await_late_reply(
        self, rpc: Rpc, index: int, owners: tuple[int, ...], until_s: float, request: m.TxnRequest
    ) -> Waiting[Message | NoReply]:
        """Keep waiting for node `index`. While every awaited replica is unhealthy, also ask a better one (R210)."""
        health = self._peers.health_table
        asked = 1 << index
        awaited = 1 << index
        reply: Message | NoReply = EXPIRED
        sent_s = self._clock.monotonic_s() - TXN_CHECK_S
        while True:
            now_s = self._clock.monotonic_s()
            if reply is EXPIRED and now_s < until_s:
                rpc.keep_waiting(index, min(until_s, now_s + TXN_CHECK_S))
                best = health.order(owners)[0]
                unhealthy = health.suspected if now_s < sent_s + TXN_DEGRADED_S else health.avoided
                awaits_healthy = awaited & ~unhealthy != 0
                if not awaits_healthy and not asked >> best & 1:
                    asked = asked | 1 << best
                    awaited = awaited | 1 << best
                    rpc.send_also(best, rpc.until_s, request)
                    self._strong.start_ready()
            else:
                awaited &= ~(1 << index)
                if not awaited or (isinstance(reply, m.ForwardReply) and not isinstance(reply.answer, m.Failed)):
                    return reply
            index, reply = yield NEXT_REPLY

    # -- incoming participant requests

    def handlers(self) -> dict[type[Message], Any]:
        """Return the handlers for the transaction messages of other nodes, by message type."""
        return {
            m.Prewrite: self._on_request,
            m.PrewriteWithW: self._on_request,
            m.CheckTxnStatus: self._on_check_status,
            m.ResolveIntent: self._on_request,
        }

    def _on_check_status(self, link: Link, check: m.CheckTxnStatus) -> None:
        is_late = self._clock.wall_ms() > check.deadline_ms
        if self.coordinating.get((check.series, check.sequence), 0) >= check.run and not (check.is_older or is_late):
            mark("status-check-finds-coordinator")
            _send_result(link, check.number, Result(NOT_APPLIED, code=codes.TXN_IN_PROGRESS))
        else:
            self._on_request(link, check)

    def _on_request(self, link: Link, message: m.TxnRequest) -> None:
        """Validate a transaction message, and queue its step on the local key."""
        view = self._peers.view
        key = message.key
        number = message.number
        if not view.is_row_key(key):
            raise m.MessageError("invalid row key in a transaction message")
        placement = view.of_key(key)
        if message.epoch != view.epoch or not may_coordinate(view, placement):
            mark("transaction-step-from-other-epoch")
            text = f"wrong epoch or not a replica of the key; the epoch here is {view.epoch}"
            link.send(m.Refused(number, codes.STALE_EPOCH, text))  # `call_replica` then places the step again
            return
        callback: Callable[[Result], None] = partial(_send_result, link, number)
        if self._strong.contention.clients:
            callback = self._strong.contention.advising(link, key, callback)
        self._submit(message, placement, callback)

    def _submit(self, message: m.TxnRequest, placement: Placement, callback: Callable[[Result], None]) -> None:
        key = message.key
        fence = self._peers.view.fence
        steps: tuple[Edit, ...] = ()
        first_incomplete = 0
        deadline_ms = NO_DEADLINE_MS
        packed = b""
        txn_step: TxnStep
        if isinstance(message, m.Prewrite):
            txn_step = Prewrite(message.run, message.since_ms, message.digest, message.txn_primary)
            first_incomplete = message.first_incomplete
            deadline_ms = message.deadline_ms
            packed = message.steps
        elif isinstance(message, m.ResolveIntent):
            txn_step = ResolveIntent(bool(message.is_applied), message.run)
        else:
            txn_step = CheckTxnStatus(message.run, message.deadline_ms)
        if packed:
            name = key[len(placement.prefix) :]
            if fence.blocks(name):
                mark("prewrite-finds-store-fenced")
                callback(Result(NOT_APPLIED, code=codes.QUORUM_UNREACHABLE))
                return
            try:
                steps = self._edits.parse_packed(placement, name, packed, message.issued_at_ms)
            except BadField:  # this node's limits differ from the coordinator's
                callback(Result(NOT_APPLIED, code=codes.LIMITS_DIFFER))
                return
            callback = partial(_end_prewrite, fence.admit(name), callback)
        operation = Operation(
            steps, message.series, message.sequence, 1, first_incomplete, message.issued_at_ms, deadline_ms,
            callback, txn_step,
        )  # fmt: skip
        if isinstance(message, m.PrewriteWithW):
            operation.min_replies = placement.voters.min_replies(message.w)
        self._strong.submit(key, placement, operation)


def cleanup_operation(name: TxnId, txn_step: TxnStep, on_result: Callable[[Result], None]) -> Operation:
    """Return the operation for a step that follows the decision of transaction `name`, and so has no deadline."""
    series, sequence = name
    return Operation(
        (),
        series,
        sequence,
        attempt=1,
        first_incomplete=0,
        created_at_ms=0,
        deadline_ms=NO_DEADLINE_MS,
        on_result=on_result,
        txn_step=txn_step,
    )


def _end_prewrite(open_writes: OpenWrites, reply: Callable[[Result], None], result: Result) -> None:
    open_writes.count -= 1
    reply(result)


def _send_result(link: Link, number: int, result: Result) -> None:
    if not link.send(m.ForwardReply(number, make_reply(number, result))):
        link.send_short(m.Refused(number, codes.NOT_CONNECTED, "the link is full"))  # makes the sender retry
