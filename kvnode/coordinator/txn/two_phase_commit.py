"""Transactions over several keys: a client's request, from its arrival until no intent of it is left.

Decides: where messages go, how long is waited, and when the client is answered.  Leaves to others: what follows from an
answer (`core.transaction`), what happens at a key (`core.parts`), and who waits for whom (`holds`).

    client -- ATOMIC --> an owner of the decider
                           INTEND  to an owner of each follower, all at once
                           DECIDE  here                                           the commit point
           <-- answer --
                           FINISH  to an owner of each follower
                           FORGET  here, with the key's next round, or after a while
"""

from __future__ import annotations

from collections.abc import Callable, Container, Generator
from functools import partial
from typing import Any, Final

import msgpack  # type: ignore[import-untyped]
from xxhash import xxh3_64_digest

from kvclient.wire import messages as m
from kvclient.wire.values import Version
from kvnode.cluster.rpc import Rpc, RpcTable, Steps
from kvnode.config import Limits
from kvnode.coordinator.request import Request, answer_of
from kvnode.coordinator.strong.key_queue import FOR_EVER_MS
from kvnode.coordinator.strong.rounds import Strong
from kvnode.coordinator.txn.intent_resolver import Errand, Errands, IntentResolver
from kvnode.coordinator.validation import STEPS_MAX, BadField, Edits, parts_of
from kvnode.core.model.intents import CommitRecord, TxnId
from kvnode.core.model.operation import (
    APPLIED,
    CONFLICT,
    NOT_APPLIED,
    UNKNOWN,
    VALUE,
    Edit,
    Operation,
    Result,
    TxnStep,
    read_operation,
)
from kvnode.core.paxos.key_state import precondition_fails
from kvnode.core.paxos.register import visible_body
from kvnode.core.txn.coordinator import Next, TxnStateMachine
from kvnode.core.txn.participant import ATTEMPT_MAX, CheckTxnStatus, CommitPrimary, DropCommitRecords, restarts
from kvnode.replica.register_cache import Registers
from kvnode.runtime import Runtime

_SETTING: Final = (m.PUT, m.DELETE)
_LAST_MS: Final = 1000
"""How long after its deadline a decider may still be asked what became of a transaction."""
_PAUSE_S: Final = 0.004
"""The longest pause before another run: whoever was let through needs a moment."""
_RESTARTS_AT_ONCE: Final = 4
"""Runs that begin so soon.  Then each pause is twice as long: two nodes that work on one attempt, because two callers
have asked with its id, would refuse each other's runs for as long as a follower is held."""
_DOUBLINGS_MAX: Final = 5
_FORGET_S: Final = 2.0
"""How long a debt that is paid waits for a round of its key that takes this along."""
_FINISH_S: Final = 5.0
"""How long a coordinator tries to end what followers hold; then whoever meets it does."""


class _Work:
    """One transaction, as it was asked for."""

    __slots__ = ("deadline_s", "digest", "keys", "marks", "mutate", "packed", "since_ms", "steps")

    def __init__(self, mutate: m.Mutate, deadline_s: float) -> None:
        self.mutate = mutate
        self.deadline_s = deadline_s
        """Monotonic."""
        self.keys: list[bytes] = []
        """Row keys, the decider's first."""
        self.marks: list[int] = []
        self.packed: list[bytes] = []
        self.steps: tuple[Edit, ...] = ()
        """Of the decider."""
        self.since_ms = 0
        self.digest = b""

    @property
    def name(self) -> TxnId:
        """Series and sequence."""
        return self.mutate.series, self.mutate.sequence


class Transactions:
    """The transactions that this node coordinates: it owns their deciders."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        strong: Strong,
        holds: IntentResolver,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._registers = registers
        self._strong = strong
        self.intent_resolver = holds
        self._clock, self._timers, self._rng = runtime.clock, runtime.timers, runtime.rng
        self._edits = Edits(limits)
        self._bytes_max = limits.value_bytes_max // 2

    def begin(self, request: Request, mutate: m.Mutate) -> None:
        """Carry out an ATOMIC request.  Raises BadField and BadName."""
        left_s = (mutate.deadline_ms - self._clock.wall_ms()) / 1000
        work = _Work(mutate, self._clock.monotonic_s() + left_s)
        self._read(work)
        if any(self._peers.nodes[index].version < m.MIN_VERSION_ATOMIC for index in self._peers.view.others):
            raise BadField("some nodes are of a version without transactions over several keys: upgrade them first")
        rpc = self._rpcs.begin(request)
        rpc.run(self._coordinate(rpc, request, work))

    def _read(self, work: _Work) -> None:
        """Take apart what is asked for, and check all of it."""
        mutate, view = work.mutate, self._peers.view
        if mutate.attempt > ATTEMPT_MAX:  # else its runs would have no number that fits into a message
            raise BadField(f"attempt {mutate.attempt} of a transaction; allowed: up to {ATTEMPT_MAX}")
        if len(mutate.content) > self._bytes_max:
            raise BadField(f"a transaction has at most {self._bytes_max} bytes, not {len(mutate.content)}")
        since_ms, parts = parts_of(mutate)
        count = 0
        for name, mark, packed in parts:
            place = view.of(name)
            steps = self._edits.of_steps(place, packed, mutate.issued_at_ms)
            if any(step.amount is not None or (step.crdt_op and step.crdt_op.action not in _SETTING) for step in steps):
                raise BadField("only a transaction on one key adds")
            work.steps = work.steps or steps
            work.keys.append(place.prefix + name)
            work.marks.append(mark)
            work.packed.append(packed)
            count += len(steps)
        if count > STEPS_MAX or not all(0 <= mark <= mutate.sequence for mark in work.marks):
            raise BadField(f"a transaction has at most {STEPS_MAX} steps, not {count}, and marks up to its sequence")
        work.since_ms = min(since_ms, mutate.issued_at_ms) if since_ms > 0 else mutate.issued_at_ms
        work.digest = xxh3_64_digest(msgpack.packb([[name for name, _, _ in parts], work.packed]))

    # -- the conversation

    def _coordinate(self, rpc: Rpc, request: Request, work: _Work) -> Steps:
        """A transaction from INTEND to FORGET.  What `talk` is told is what its `Course` is to be told."""
        if work.mutate.attempt == 1 and (body := (yield from self._sure_conflict(rpc, work))) is not None:
            request.reply(m.ConflictAt(request.number, 0, body))
            return
        course = TxnStateMachine(work.mutate.attempt, len(work.keys))
        request.may_have_effect = True
        try:
            step = yield from self._run(rpc, work, course)
        finally:
            if self.intent_resolver.at_work.get(work.name) == course.run:
                del self.intent_resolver.at_work[work.name]
        if step is Next.APPLIED and course.lacks_versions:
            yield from self._pay(rpc, work.keys[0], work.name, work.keys[1:], course.versions)
            request.reply(_answer(request.number, course, step))
            return
        request.reply(_answer(request.number, course, step))
        if step is Next.APPLIED:
            yield from self._pay(rpc, work.keys[0], work.name, work.keys[1:], [])
        elif step is Next.REFUSED:
            finishes = _resolve_calls(work.keys[1:], work.name, course.refused_up_to, lambda at, result: None)
            self.intent_resolver.ask_all(finishes, self._now_s() + _FINISH_S)

    def _run(self, rpc: Rpc, work: _Work, course: TxnStateMachine) -> Generator[Any, Any, Next]:
        """Do what `course` says until it has ended, and return how."""
        step, errands = Next.PREWRITE, Errands([])
        while step < Next.APPLIED:
            if step is not Next.WAIT:
                errands.end()
            if step is Next.PREWRITE:
                self.intent_resolver.at_work[work.name] = course.run
                errands = self.intent_resolver.ask_all(_intends(rpc, work, course), work.deadline_s)
            elif step is Next.COMMIT_PRIMARY:
                decide = CommitPrimary(course.run, work.since_ms, work.keys[1:])
                self._submit(rpc, work, work.steps, decide, course.on_commit_result)
            elif step is Next.CHECK_STATUS:
                ask = CheckTxnStatus(course.run_to_fence, work.mutate.deadline_ms)
                self._submit(rpc, work, (), ask, course.on_status_result)
            step = (yield)()
            if step is Next.PREWRITE:
                doublings = min(max(0, restarts(course.run) - _RESTARTS_AT_ONCE), _DOUBLINGS_MAX)
                yield _PAUSE_S * 2**doublings * self._rng.random()
        errands.end()
        rpc.take_replies()  # of followers that were not waited for
        return step

    def _now_s(self) -> float:
        return self._clock.monotonic_s()

    def _sure_conflict(self, rpc: Rpc, work: _Work) -> Generator[Any, Any, bytes | None]:
        """Return what stands at the decider if its own check fails: then nobody else need be asked.  It is read only if
        the check fails at this node already."""
        key = work.keys[0]
        if not precondition_fails(work.steps, visible_body(self._registers.get(key).durable)):
            return None
        timeout_ms = max(1, work.mutate.deadline_ms - self._clock.wall_ms())
        read = read_operation(self._clock.wall_ms(), timeout_ms, rpc.notify)
        self._strong.submit(key, self._peers.view.of_key(key), read)
        self._strong.start_ready()
        result = yield
        return result.body if result.kind is VALUE and precondition_fails(work.steps, result.body) else None

    def _submit(
        self, rpc: Rpc, work: _Work, steps: tuple[Edit, ...], part: TxnStep, on_result: Callable[[Result], Next]
    ) -> None:
        """Let the decider do something, and tell `talk` that `on_result` is to hear of it."""
        mutate, key = work.mutate, work.keys[0]
        operation = Operation(
            steps, *work.name, mutate.attempt, work.marks[0], mutate.issued_at_ms,
            mutate.deadline_ms + (0 if steps else _LAST_MS), lambda result: rpc.notify(partial(on_result, result)), part,
        )  # fmt: skip
        self._strong.submit_part(key, self._peers.view.of_key(key), operation)
        self._strong.start_ready()

    # -- what followers are owed

    @property
    def resolved_primaries(self) -> Container[bytes]:
        """Deciders whose debts need only be forgotten."""
        return self._strong.riders

    def resolve_secondaries(self, key: bytes, debt: CommitRecord) -> None:
        """End what the followers of a decided transaction may still hold, whoever has coordinated it."""
        rpc = self._rpcs.begin()
        rpc.run(self._pay(rpc, key, (debt.series, debt.sequence), debt.keys, []))

    def _pay(self, rpc: Rpc, key: bytes, name: TxnId, followers: list[bytes], versions: list[Version]) -> Steps:
        """Finish all followers; `versions`, if it is not empty, gets what each has become."""
        finishes = _resolve_calls(followers, name, 0, lambda at, result: rpc.notify((at, result)))
        self.intent_resolver.ask_all(finishes, self._now_s() + _FINISH_S)
        is_done = True
        for _ in followers:
            at, result = yield
            is_done = is_done and result.kind is APPLIED
            if versions:
                versions[at] = result.version or versions[at]
        if is_done:
            rider = self._strong.riders.get(key)
            if rider is None:
                rider = Operation((), *name, 1, 0, 0, FOR_EVER_MS, lambda result: None, DropCommitRecords([]))
                self._strong.riders[key] = rider
                self._timers.call_later(_FORGET_S, partial(self._forget, key, rider))
            assert isinstance(rider.part, DropCommitRecords)
            rider.part.names.append(name)

    def _forget(self, key: bytes, rider: Operation) -> None:
        """Drop the debts of a decider that are paid, if none of its rounds has taken that along."""
        if self._strong.riders.get(key) is rider:
            del self._strong.riders[key]
            self._strong.submit_part(key, self._peers.view.of_key(key), rider)
            self._strong.start_ready()


def _intends(rpc: Rpc, work: _Work, course: TxnStateMachine) -> list[Errand]:
    """Return what each follower is asked: to be ready for a run."""
    mutate, run = work.mutate, course.run

    def then(at: int, result: Result) -> None:
        rpc.notify(partial(course.on_prewrite_result, at, run, result))

    fixed = work.since_ms, work.digest, work.keys[0]
    return [
        (
            key, partial(then, at), m.Prewrite,
            (*work.name, run, mutate.issued_at_ms, mutate.deadline_ms, work.marks[at], *fixed, work.packed[at]),
        )
        for at, key in enumerate(work.keys) if at
    ]  # fmt: skip


def _resolve_calls(
    followers: list[bytes], name: TxnId, refused_up_to: int, then: Callable[[int, Result], None]
) -> list[Errand]:
    """Return what ends the intent of each follower: applied (0), or refused up to a run.  `then` takes its position and
    what came of it."""
    fields = (*name, refused_up_to, 0, 0, int(not refused_up_to))
    return [(key, partial(then, at), m.ResolveIntent, fields) for at, key in enumerate(followers, 1)]


def _answer(number: int, course: TxnStateMachine, step: Next) -> m.Message:
    """Return what the client is told."""
    if step is Next.APPLIED:
        return m.Committed(number, course.versions)
    position, result = course.failure or (0, Result(UNKNOWN, code="in doubt"))
    if result.kind is CONFLICT:
        return m.ConflictAt(number, position, result.body)
    if step is Next.REFUSED and result.kind is UNKNOWN:  # of a follower: and no run will ever be decided
        result = Result(NOT_APPLIED, code="quorum-unreachable")
    return answer_of(number, result)
