"""The coordinator of multi-key transactions: Percolator-style two-phase commit over per-key Paxos.

One key is the transaction's *primary*, and the others are its *secondaries*:

    client -- ATOMIC --> a replica of the primary, which coordinates
                           Prewrite           to a replica of each secondary, in parallel
                           CommitPrimary      locally; this is the commit point
           <-- reply --
                           ResolveIntent      to a replica of each secondary
                           DropCommitRecords  locally, with the key's next round or after a delay

This module takes those steps and handles timing. The state machine is in `core.txn.coordinator`, the messages are in
`participants`, their effect on each key in `core.txn.participant`, and conflict handling in `intent_resolver`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec import msgpack
from msgspec.structs import asdict
from xxhash import xxh3_64_digest

from kvclient.wire import codes
from kvclient.wire.ttls import extend_ttls
from kvclient.wire.values import VERSION_BYTES, Version, body_version
from kvnode.config import Limits
from kvnode.core.marks import mark
from kvnode.core.model.edit import Edit
from kvnode.core.model.intents import CommitRecord, TxnId
from kvnode.core.model.operation import (
    ACCEPT_AGAIN,
    APPLIED,
    CONFLICT,
    NOT_APPLIED,
    UNKNOWN,
    VALUE,
    Operation,
    Result,
    TxnStep,
    identity_read,
)
from kvnode.core.paxos.key_state import precondition_fails
from kvnode.core.paxos.register import visible_body
from kvnode.core.txn.coordinator import Next, TxnStateMachine
from kvnode.core.txn.participant import ATTEMPT_MAX, CheckTxnStatus, CommitPrimary, DropCommitRecords, restarts
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import Inbox, Rpc, RpcTable, Steps, Waiting, sleep
from kvnode.server.cluster.timings import TXN_LAST_QUERY_MS
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.replies import make_reply
from kvnode.server.coordinator.request import Request, Resume
from kvnode.server.coordinator.ring_change import may_continue
from kvnode.server.coordinator.scheduling.window import WEIGHT_BYTES, Place, Window, Windows
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.coordinator.txn.intent_resolver import IntentResolver
from kvnode.server.coordinator.txn.participants import ParticipantCall, ParticipantCalls, cleanup_operation
from kvnode.server.coordinator.validation import STEPS_MAX, BadField, Edits, parse_transaction
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

_REPLACING_ACTIONS: Final = (m.PUT, m.DELETE)
_PAUSE_S: Final = 0.004
"""Upper bound of the random pause before a transaction restarts.

The pause gives a conflicting transaction time to finish. The bound begins to double after `_RESTARTS_AT_ONCE` restarts.
"""
_RESTARTS_AT_ONCE: Final = 4
"""Number of times that a transaction restarts before the pause between restarts begins to double.

The doubling is needed if two callers use the same operation id, because two nodes then coordinate the same transaction.
With a constant pause, the two nodes would keep aborting each other while one of the transaction's keys is locked.
"""
_DOUBLINGS_MAX: Final = 5
_CLEANUP_S: Final = 2.0
"""Maximum delay before a finished transaction's commit record is removed.

The removal joins any Paxos round on the record's key during this time. Otherwise it gets a round of its own.
"""
_CLEANUP_GATHER_S: Final = 0.1
"""Transactions that finish within this time share a timer, and the messages that remove their commit records."""
_CLEANUPS_MAX: Final = 64

_Event = Callable[[], Next]
"""A callable that feeds one result into a transaction's state machine and returns the next step."""


class _Work:
    """A parsed multi-key transaction request."""

    def __init__(self, mutate: m.Mutate, deadline_s: float, is_near: bool) -> None:
        self.mutate = mutate
        self.place: Place | None = None
        self.is_near = is_near
        """Whether the client has stated its zone, in which case replicas in this node's zone are preferred (R126)."""
        self.deadline_s = deadline_s
        """The deadline on the monotonic clock."""
        self.keys: list[bytes] = []
        """The storage keys that the transaction touches.

        The first key is the primary, which records whether the transaction committed.
        """
        self.first_incompletes: list[int] = []
        self.packed: list[bytes] = []
        self.steps: tuple[Edit, ...] = ()
        """The checks and writes for the transaction's primary key, the key that records whether it committed."""
        self.since_ms = 0
        self.digest = b""

    @property
    def name(self) -> TxnId:
        """The transaction's id, which is the client's operation id: a random series id and a sequence number."""
        return self.mutate.series, self.mutate.sequence

    def note_progress(self) -> None:
        """Record that a step has ended, so that the transaction keeps its place."""
        if self.place is not None:
            self.place.has_progressed = True


class Transactions:
    """Coordinates two-phase commit for the transactions whose primary key this node replicates."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        strong: Strong,
        intent_resolver: IntentResolver,
        windows: Windows,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._registers = registers
        self._strong = strong
        self.intent_resolver = intent_resolver
        self._participants = intent_resolver.participants
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._rng = runtime.rng
        self._edits = Edits(limits)
        self._bytes_max = limits.value_bytes_max // 2
        self._cleanups: list[tuple[bytes, Operation]] = []
        """The removals of commit records that the latest timer will run. Others join until `_gathers_until_s`."""
        self._gathers_until_s = 0.0
        self._windows = windows
        self._resolving: set[TxnId] = set()
        """The committed transactions whose intents this node is resolving."""
        self.recovering_keys = 0
        """The total number of secondaries in the running calls of `resolve_secondaries`."""

    def begin(self, request: Request, placement: Placement, mutate: m.Mutate, resume: Resume) -> None:
        """Validate and start a multi-key transaction (ATOMIC). Raises BadField, BadName or StoreFenced.

        If the transaction must wait for its turn, it is later passed to `resume`, or rejected (R209).
        """
        if mutate.attempt > ATTEMPT_MAX:  # its run numbers would not fit into a message
            raise BadField(f"transaction attempt number must be at most {ATTEMPT_MAX}, got {mutate.attempt}")
        if len(mutate.content) > self._bytes_max:
            raise BadField(f"transaction is too large: {len(mutate.content)} bytes, limit {self._bytes_max}")
        since_ms, parts = parse_transaction(mutate)
        weight = len(parts) + len(mutate.content) // WEIGHT_BYTES
        window = self._windows.of_transaction(weight)
        if not window.admits(request):
            window.wait(request, partial(resume, request))
            return
        request.open_writes = self._peers.view.fence.admit(mutate.name)
        left_s = (mutate.deadline_ms - self._clock.wall_ms()) / 1000
        work = _Work(mutate, self._clock.monotonic_s() + left_s, request.link in self._strong.contention.clients)
        self._parse(work, since_ms, parts)
        rpc = self._rpcs.begin(request)
        rpc.run(_in_window(window, weight, work, self._coordinate(rpc, request, placement, work)))

    def _parse(self, work: _Work, since_ms: int, parts: list[tuple[bytes, int, bytes]]) -> None:
        """Validate the keys and steps of the request, and fill in `work`."""
        mutate = work.mutate
        view = self._peers.view
        count = 0
        for name, first_incomplete, packed in parts:
            place = view.of(name)
            if view.checks_names:
                view.check_name(name)
            view.fence.check(name)
            steps = self._edits.parse_packed(place, name, packed, mutate.issued_at_ms)
            if any(
                step.amount is not None or (step.crdt_op and step.crdt_op.action not in _REPLACING_ACTIONS)
                for step in steps
            ):
                raise BadField("add is supported only in single-key transactions")
            work.steps = work.steps or steps
            work.keys.append(place.prefix + name)
            work.first_incompletes.append(first_incomplete)
            work.packed.append(packed)
            count += len(steps)
        if count > STEPS_MAX:
            raise BadField(f"transaction has too many steps: {count}, limit {STEPS_MAX}")
        if not all(0 <= first_incomplete <= mutate.sequence for first_incomplete in work.first_incompletes):
            raise BadField("malformed transaction: a first incomplete sequence is negative or above its sequence")
        work.since_ms = min(since_ms, mutate.issued_at_ms) if since_ms > 0 else mutate.issued_at_ms
        work.digest = xxh3_64_digest(msgpack.encode([[name for name, _, _ in parts], work.packed]))
        # The age of the operation id differs between the calls that use it, so it stays out of the digest (R217).
        if age_ms := mutate.ttl_ms:
            self._edits.check_content(b"", age_ms)
            work.packed = [extend_ttls(packed, age_ms) for packed in work.packed]
            primary = view.of(mutate.name)
            work.steps = self._edits.parse_packed(primary, mutate.name, work.packed[0], mutate.issued_at_ms)

    # -- coordination

    def _coordinate(self, rpc: Rpc, request: Request, placement: Placement, work: _Work) -> Steps:
        """Run a transaction from the prewrites to the resolution of its intents, and reply to the client."""
        if work.mutate.attempt == 1 and (body := (yield from self._sure_conflict(rpc, work))) is not None:
            request.reply(m.ConflictAt(request.number, 0, body))
            return
        # A former replica of the primary would lock the secondaries, and then be unable to commit.
        if not may_continue(self._peers.view, request, placement):
            return
        txn = TxnStateMachine(work.mutate.attempt, len(work.keys))
        request.may_have_effect = True
        try:
            step = yield from self._run(rpc, work, txn)
        finally:
            if self._participants.coordinating.get(work.name) == txn.run:
                del self._participants.coordinating[work.name]
        self._strong.contention.advise(request.link, work.keys[0])
        if sum([len(each) for each in txn.versions if len(each) > VERSION_BYTES]) > 2 * self._bytes_max:
            txn.versions = [body_version(each) for each in txn.versions]  # the values would not fit into the reply
        if step is Next.APPLIED and txn.lacks_versions:
            mark("commit-lacks-versions")
            yield from self._resolve(rpc, work.keys[0], work.name, work.keys[1:], txn.versions, work)
            request.reply(_make_final_reply(request.number, txn, step))
            return
        request.reply(_make_final_reply(request.number, txn, step))
        if step is Next.APPLIED:
            yield from self._resolve(rpc, work.keys[0], work.name, work.keys[1:], [], work)
        elif step is Next.REFUSED:
            yield from self._end_intents(rpc, work.name, work.keys[1:], txn.refused_up_to, [], work)

    def _run(self, rpc: Rpc, work: _Work, txn: TxnStateMachine) -> Waiting[Next]:
        """Drive the state machine `txn` until the transaction ends, and return its final step."""
        events: Inbox[_Event] = Inbox(rpc)
        step = Next.PREWRITE
        calls = ParticipantCalls([])
        was_checked = False
        while step < Next.APPLIED:
            if step is not Next.WAIT:
                calls.end()
            if step is Next.PREWRITE:
                self._participants.coordinating[work.name] = txn.run
                prewrites = _prewrite_calls(events, work, txn)
                calls = self._participants.send_all(prewrites, work.deadline_s, work.is_near)
            elif step is Next.COMMIT_PRIMARY:
                decide = CommitPrimary(txn.run, work.since_ms, work.keys[1:])
                self._submit(events, work, decide, txn.on_commit_result)
            elif step is Next.CHECK_STATUS:
                was_checked = True
                check = CheckTxnStatus(txn.run_to_fence, work.mutate.deadline_ms)
                self._submit(events, work, check, txn.on_status_result)
            step = (yield from events.get())()
            work.note_progress()
            if step is Next.PREWRITE:
                doublings = min(max(0, restarts(txn.run) - _RESTARTS_AT_ONCE), _DOUBLINGS_MAX)
                yield from sleep(_PAUSE_S * 2**doublings * self._rng.random())
        calls.end()
        if step is Next.APPLIED and was_checked and not (yield from self._copy_commit(rpc, work)):
            txn.failure = None
            return Next.UNKNOWN
        return step

    def _copy_commit(self, rpc: Rpc, work: _Work) -> Waiting[bool]:
        """Have W replicas accept a commit that a status check found on a quorum. Return whether they have (R27)."""
        placement = self._peers.view.of_key(work.keys[0])
        if not (copies := placement.voters.min_replies(work.mutate.w)):
            return True
        mark("commit-needs-more-copies")
        results: Inbox[Result] = Inbox(rpc)
        again = identity_read(ACCEPT_AGAIN, copies, self._clock.wall_ms(), TXN_LAST_QUERY_MS / 1000, results.put)
        self._strong.execute(work.keys[0], placement, again)
        return not (yield from results.get()).code

    def _sure_conflict(self, rpc: Rpc, work: _Work) -> Waiting[bytes | None]:
        """Check the precondition on a transaction's primary key before the transaction starts.

        Returns the key's current body if the precondition certainly fails, and otherwise None. The check avoids
        prewriting the other keys of a transaction that cannot commit. It uses the local replica, and confirms a failure
        with a strong read.
        """
        key = work.keys[0]
        if not precondition_fails(work.steps, visible_body(self._registers.get(key).durable)):
            return None
        timeout_ms = max(1, work.mutate.deadline_ms - self._clock.wall_ms())
        result = yield from self._strong.read(rpc, key, self._peers.view.of_key(key), timeout_ms)
        return result.body if result.kind is VALUE and precondition_fails(work.steps, result.body) else None

    def _submit(
        self, events: Inbox[_Event], work: _Work, txn_step: TxnStep, on_result: Callable[[Result], Next]
    ) -> None:
        """Queue the two-phase-commit step `txn_step` on the transaction's primary key, which records its outcome.

        When the step completes, an event is put into `events`. Calling that event passes the result to `on_result`.
        """
        mutate = work.mutate
        key = work.keys[0]
        steps = work.steps if isinstance(txn_step, CommitPrimary) else ()  # a status check changes no value
        operation = Operation(
            steps, mutate.series, mutate.sequence, mutate.attempt, work.first_incompletes[0], mutate.issued_at_ms,
            mutate.deadline_ms + (0 if steps else TXN_LAST_QUERY_MS),
            lambda result: events.put(partial(on_result, result)), txn_step,
        )  # fmt: skip
        placement = self._peers.view.of_key(key)
        if isinstance(txn_step, CommitPrimary):
            operation.min_replies = placement.voters.min_replies(mutate.w)
        self._strong.execute(key, placement, operation)

    # -- resolving secondaries

    def is_finishing(self, key: bytes, name: TxnId) -> bool:
        """Return whether this node is working on a transaction, or about to clean up its primary `key`."""
        return name in self._resolving or name in self._participants.coordinating or key in self._strong.piggybacked

    def resolve_secondaries(self, key: bytes, commit_record: CommitRecord) -> None:
        """Finish a committed transaction by committing its tentative writes (intents) on its other keys.

        `key` is the primary key, which holds `commit_record`. Any node may have coordinated the transaction.
        """
        rpc = self._rpcs.begin()
        rpc.run(self._recover(rpc, key, (commit_record.series, commit_record.sequence), commit_record.keys))

    def _recover(self, rpc: Rpc, key: bytes, name: TxnId, secondaries: list[bytes]) -> Steps:
        self.recovering_keys += len(secondaries)
        yield from self._resolve(rpc, key, name, secondaries, [], None)
        self.recovering_keys -= len(secondaries)

    def _end_intents(
        self, rpc: Rpc, name: TxnId, keys: list[bytes], refused_up_to: int, versions: list[Version], work: _Work | None
    ) -> Waiting[bool]:
        """Commit or discard a transaction's intents (see `_resolve_calls`), and return whether all `keys` confirm it.

        `versions` is either empty or has one slot for each key of the transaction, which gets that key's new version.
        `work` is None if this node does not coordinate the transaction.
        """
        results: Inbox[tuple[int, Result]] = Inbox(rpc)
        calls = _resolve_calls(keys, name, refused_up_to, lambda at, result: results.put((at, result)))
        self._participants.send_all(calls, None, work is not None and work.is_near)
        is_done = True
        for _ in keys:
            at, result = yield from results.get()
            is_done = is_done and result.kind is APPLIED
            if versions:
                versions[at] = result.version or versions[at]
            if work is not None:
                work.note_progress()
        return is_done

    def _resolve(
        self, rpc: Rpc, key: bytes, name: TxnId, secondaries: list[bytes], versions: list[Version], work: _Work | None
    ) -> Steps:
        """Commit a transaction's intents on `secondaries`, then schedule the removal of its record from `key`."""
        self._resolving.add(name)
        try:
            is_done = yield from self._end_intents(rpc, name, secondaries, 0, versions, work)
        finally:
            self._resolving.discard(name)
        if is_done:
            cleanup = self._strong.piggybacked.get(key)
            if cleanup is None:
                cleanup = cleanup_operation(name, DropCommitRecords([]), lambda result: None)
                self._schedule_cleanup(key, cleanup)
            assert isinstance(cleanup.txn_step, DropCommitRecords)
            cleanup.txn_step.names.append(name)

    def _schedule_cleanup(self, key: bytes, cleanup: Operation) -> None:
        self._strong.piggybacked[key] = cleanup
        now_s = self._clock.monotonic_s()
        if not 0 < len(self._cleanups) < _CLEANUPS_MAX or now_s >= self._gathers_until_s:
            self._cleanups = []
            self._gathers_until_s = now_s + _CLEANUP_GATHER_S
            drop = partial(self._drop_commit_records, self._cleanups)
            self._timers.call_later(_CLEANUP_S, partial(self._strong.start_together, drop))
        self._cleanups.append((key, cleanup))

    def _drop_commit_records(self, cleanups: list[tuple[bytes, Operation]]) -> None:
        """Submit those of `cleanups` that have not joined another Paxos round on their key."""
        for key, cleanup in cleanups:
            if self._strong.piggybacked.get(key) is cleanup:
                del self._strong.piggybacked[key]
                self._strong.submit(key, self._peers.view.of_key(key), cleanup)
        cleanups.clear()


def _in_window(window: Window, weight: int, work: _Work, transaction: Steps) -> Steps:
    """Hold a place in `window` until `transaction` has resolved its intents, which is after its reply."""
    place = work.place = window.enter(work.mutate, weight)
    yield from transaction
    window.leave(place)


def _prewrite_calls(events: Inbox[_Event], work: _Work, txn: TxnStateMachine) -> list[ParticipantCall]:
    """Build the Prewrite request to each secondary for the transaction's current run (try)."""
    mutate = work.mutate
    run = txn.run
    series, sequence = work.name
    issued_at_ms = mutate.issued_at_ms
    deadline_ms = mutate.deadline_ms

    def on_prewrite(at: int, result: Result) -> None:
        events.put(lambda: txn.on_prewrite_result(at, run, result))

    def make_request(at: int, number: int, epoch: int, key: bytes) -> m.TxnRequest:
        prewrite = m.Prewrite(
            number, epoch, key, series, sequence, run, issued_at_ms, deadline_ms, work.first_incompletes[at],
            work.since_ms, work.digest, work.keys[0], work.packed[at],
        )  # fmt: skip
        if mutate.w > 1:
            return m.PrewriteWithW(**asdict(prewrite), w=mutate.w)
        return prewrite

    return [(key, partial(on_prewrite, at), partial(make_request, at)) for at, key in enumerate(work.keys) if at]


def _resolve_calls(
    secondaries: list[bytes], name: TxnId, refused_up_to: int, callback: Callable[[int, Result], None]
) -> list[ParticipantCall]:
    """Build a ResolveIntent request for each secondary key of a transaction.

    If `refused_up_to` is 0, the requests commit the intents. Otherwise they discard the intents from all of the
    transaction's tries up to that number. `callback` receives a key's position in the transaction and its result.
    """
    series, sequence = name

    def make_request(number: int, epoch: int, key: bytes) -> m.TxnRequest:
        return m.ResolveIntent(
            number,
            epoch,
            key,
            series,
            sequence,
            refused_up_to,
            issued_at_ms=0,
            deadline_ms=0,
            is_applied=int(not refused_up_to),
        )

    return [(key, partial(callback, at), make_request) for at, key in enumerate(secondaries, 1)]


def _make_final_reply(number: int, txn: TxnStateMachine, step: Next) -> m.Message:
    """Build the reply to the client for a transaction that ended with `step`."""
    if step is Next.APPLIED:
        return m.Committed(number, txn.versions)
    position, result = txn.failure or (0, Result(UNKNOWN, code=codes.IN_DOUBT))
    if result.kind is CONFLICT:
        return m.ConflictAt(number, position, result.body)
    # a prewrite's outcome is unknown, but no run can commit any more
    if step is Next.REFUSED and result.kind is UNKNOWN:
        mark("aborted-with-unknown-prewrite")
        result = Result(NOT_APPLIED, code=codes.QUORUM_UNREACHABLE)
    return make_reply(number, result)
