"""Randomized model check of multi-key transactions on the pure core, without nodes, queues or replicas.

Each key is one record that rounds change in sequence, at increasing ballots. Everything else is adversarial: messages
are delayed, duplicated or lost; several coordinators work on one transaction; status checks and other writes
interleave; and deduplication tables expire.

Every write adds 1 to its own two-bit digit of an integer, so a key's value shows which writes were applied and how
often.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Final

from unit.core.builders import MS, ballot

from kvclient.wire.client_messages import CHECK_ABSENT, CHECK_ETAG, CHECK_NONE
from kvclient.wire.integers import INTEGER_MIN, integer_content, parse_integer
from kvclient.wire.values import NO_VERSION, Version, body_content, body_is_absent, body_pack, body_version
from kvnode.core.model.dedup import KEEP_AFTER_DEADLINE_MS, DedupTable
from kvnode.core.model.edit import Edit
from kvnode.core.model.intents import Intent, TxnId
from kvnode.core.model.operation import (
    APPLIED,
    FENCED,
    LOCKED,
    NOT_APPLIED,
    RESOLVE,
    UNKNOWN,
    Operation,
    Result,
    TxnStep,
    identity_read,
)
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, Entry, entry_make, entry_version
from kvnode.core.model.version import entry_counts, version_base_ballot, version_eventual, version_is_absent
from kvnode.core.paxos import change
from kvnode.core.paxos.change import Change
from kvnode.core.txn import coordinator as txn_coordinator
from kvnode.core.txn.coordinator import Next
from kvnode.core.txn.participant import (
    RUN_MAX,
    CheckTxnStatus,
    CommitPrimary,
    DropCommitRecords,
    Prewrite,
    ResolveIntent,
)

SERIES: Final = b"session1"
FOREVER_MS: Final = 1 << 62
TIMEOUT_MS: Final = 5000
_DIGIT_BITS: Final = 2
_DIGIT: Final = 3
_WRITERS_MAX: Final = 14

Callback = Callable[[Result], None]


class Violation(Exception):
    """A transaction was applied partly or twice, a write was lost, or a client received a wrong outcome."""


class Key:
    """One key: its record, its latest eventual write, and an undecided proposal that may still be chosen."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.record = NO_RECORD
        self.entry = NO_ENTRY
        self.limbo: Callable[[], None] | None = None
        self.visible = 0

    @property
    def intent(self) -> Intent | None:
        return DedupTable.decode(self.record.dedup_table).intent

    @property
    def folds(self) -> Entry:
        """The overlay entry if the next round must fold it in (R15), and otherwise NO_ENTRY."""
        version = self.record.version
        return self.entry if self.entry and entry_counts(self.entry, version, version_is_absent(version)) else NO_ENTRY


def parse_number(body: bytes) -> int:
    return parse_integer(body_content(body)) or 0


class Transaction:
    """A client's transaction request. The key at position 0 is the primary."""

    def __init__(self, schedule: Schedule, keys: list[Key]) -> None:
        rng = schedule.rng
        self.keys = keys
        self.writer = schedule.new_writer()
        self.first_incomplete = schedule.first_incomplete()
        self.issued_ms = schedule.now_ms
        self.deadline_ms = schedule.now_ms + TIMEOUT_MS
        self.attempt = 0
        self.reported = ""
        is_careful = rng.random() < 0.5
        self.seen = {key: parse_number(key.record.body) for key in keys if is_careful and rng.random() < 0.7}
        """The values that must be unchanged when the transaction commits."""
        self.only_checked = {key for key in keys[1:] if key in self.seen and rng.random() < 0.5}
        self.steps = {key: self._step(key) for key in keys}

    def _step(self, key: Key) -> Edit:
        check, version = CHECK_NONE, NO_VERSION
        if key in self.seen:
            version = body_version(key.record.body)
            check = CHECK_ABSENT if body_is_absent(key.record.body) else CHECK_ETAG
        if key in self.only_checked:
            return Edit(check, version, b"", 0, only_checks=True)
        return Edit(check, version, b"", 0, 1 << self.writer * _DIGIT_BITS, INTEGER_MIN)

    @property
    def name(self) -> TxnId:
        return SERIES, self.writer + 1


class Coordinator:
    """The coordinator of one attempt, modelled on `kvnode.server.coordinator.txn.two_phase_commit`."""

    def __init__(self, schedule: Schedule, txn: Transaction) -> None:
        self.schedule, self.txn, self.attempt = schedule, txn, txn.attempt
        is_reordered = schedule.reorders and txn.attempt > 1
        self.keys = schedule.rng.sample(txn.keys, len(txn.keys)) if is_reordered else txn.keys
        self.core = txn_coordinator.TxnStateMachine(txn.attempt, len(self.keys))
        self.is_over = False
        self.unfinished = set(self.keys[1:])
        self.perform(Next.PREWRITE)

    def on_reply(self, handle: Callable[[], Next]) -> None:
        """Handle a result, unless this coordinator has crashed or finished."""
        if not self.is_over:
            self.perform(handle())

    def perform(self, step: Next) -> None:
        """Perform the action that the state machine requests."""
        schedule, txn, core = self.schedule, self.txn, self.core
        if step is Next.PREWRITE:
            for at in range(1, len(self.keys)):
                schedule.send(partial(self.prewrite, at, core.run))
        elif step is Next.COMMIT_PRIMARY:
            secondaries = [key.name for key in self.keys[1:]]
            self.submit(
                CommitPrimary(core.run, txn.issued_ms, secondaries),
                core.on_commit_result,
                (txn.steps[self.keys[0]],),
            )
        elif step is Next.CHECK_STATUS:
            self.submit(CheckTxnStatus(core.run_to_fence, txn.deadline_ms), core.on_status_result)
        elif step is not Next.WAIT:
            self.is_over = True
            if step is Next.UNKNOWN and core.failure is not None and core.failure[1].kind not in (UNKNOWN, NOT_APPLIED):
                raise Violation(
                    "a definite outcome was reported although the outcome is unknown"
                )  # Here NOT_APPLIED covers only one attempt.
            # A twin of this attempt can restart above any lower fence.
            is_final = core.refused_up_to == RUN_MAX or (core.failure is not None and core.failure[1].is_final)
            if step is Next.APPLIED or not schedule.reorders or is_final:
                schedule.report(txn, self.attempt, step)
            if step is not Next.UNKNOWN:
                self.finish(step)

    def prewrite(self, at: int, run: int) -> None:
        """Deliver a Prewrite to the secondary at position `at`."""
        txn = self.txn
        digest = b"".join(key.name for key in self.keys).ljust(8)
        part = Prewrite(run, txn.issued_ms, digest, self.keys[0].name)
        callback = self.reply_callback(lambda result: self.core.on_prewrite_result(at, run, result))
        self.schedule.round(self.keys[at], self.operation(part, (txn.steps[self.keys[at]],), 1), callback)

    def reply_callback(self, on_result: Callable[[Result], Next]) -> Callback:
        """Return a callback that sends a result back to this coordinator over the unreliable network."""
        return lambda result: self.schedule.send(lambda: self.on_reply(partial(on_result, result)))

    def submit(self, part: TxnStep, on_result: Callable[[Result], Next], steps: tuple[Edit, ...] = ()) -> None:
        """Run a step at the primary. The primary is local, so the step runs once, though its result may be in doubt."""
        operation = self.operation(part, steps, self.attempt)
        callback = lambda result: self.on_reply(partial(on_result, result))  # noqa: E731
        self.schedule.send(partial(self.schedule.round, self.keys[0], operation, callback), is_message=False)

    def operation(self, part: TxnStep, steps: tuple[Edit, ...], attempt: int) -> Operation:
        """Wrap a transaction step in an operation."""
        txn = self.txn
        deadline_ms = txn.deadline_ms if steps else FOREVER_MS
        return Operation(steps, *txn.name, attempt, txn.first_incomplete, txn.issued_ms, deadline_ms, None, part)

    def finish(self, step: Next) -> None:
        """Resolve the secondaries' intents. After a commit, drop the commit record once all have acknowledged."""
        status = Result(APPLIED) if step is Next.APPLIED else Result(FENCED, run=self.core.refused_up_to)
        for key in self.keys[1:]:
            callback = partial(self.on_finished, key) if step is Next.APPLIED else None
            self.schedule.finish(key, self.txn.name, status, callback)

    def on_finished(self, key: Key, result: Result) -> None:
        """Handle a secondary's acknowledgement that its intent is resolved."""
        if result.kind is APPLIED:
            self.unfinished.discard(key)
        if not self.unfinished:
            self.schedule.forget(self.txn, self.keys[0])


class Schedule:
    """One random execution, determined by its seed."""

    def __init__(self, seed: int, *, reorders: bool = False) -> None:
        self.reorders = reorders
        """Whether other processes retry the transaction, with its keys in any order (R216)."""
        self.rng = random.Random(seed)
        self.now_ms = MS
        self.rounds = self.writers = 0
        self.keys = {name: Key(name) for name in (b"a", b"b", b"c")[: self.rng.choice((2, 2, 3))]}
        self.late: list[tuple[Callable[[], None], bool]] = []
        self.txn: dict[TxnId, Transaction] = {}
        self.decided: set[TxnId] = set()
        self.coordinators: list[Coordinator] = []
        self.is_faulty = True

    # -- Correctness checks

    def visible(self, key: Key) -> int:
        """Return the value that a linearizable read must see, including the intent of a committed transaction."""
        intent = key.intent
        is_over = intent is not None and intent.body and intent.name in self.decided
        return parse_number(intent.body if intent is not None and is_over else key.record.body)

    def check(self) -> None:
        """Check that every transaction is atomic and applied at most once, and that no write is lost."""
        for key in self.keys.values():
            visible = self.visible(key)
            for at in range(self.writers):
                if visible >> at * _DIGIT_BITS & _DIGIT < key.visible >> at * _DIGIT_BITS & _DIGIT:
                    raise Violation(f"the write of writer {at} to {key.name!r} was lost")
            key.visible = visible
        for name, txn in self.txn.items():
            for key in txn.keys:
                times = key.visible >> txn.writer * _DIGIT_BITS & _DIGIT
                if times != (name in self.decided and key not in txn.only_checked):
                    raise Violation(f"transaction {txn.writer} was applied {times} times to {key.name!r}")
            if txn.reported and (txn.reported == "applied") != (name in self.decided):
                raise Violation(f"transaction {txn.writer} was wrongly reported as {txn.reported!r}")

    def decide(self, txn: Transaction) -> None:
        """Record that a commit was chosen, and check that the transaction's preconditions hold at this moment."""
        if txn.name not in self.decided and any(self.visible(key) != seen for key, seen in txn.seen.items()):
            raise Violation(f"transaction {txn.writer} committed although a precondition does not hold")
        self.decided.add(txn.name)

    # -- Messages and rounds

    def send(self, message: Callable[[], None], *, is_message: bool = True) -> None:
        """Schedule an event. If `is_message` is true, it may be duplicated or lost."""
        self.late.append((message, is_message))

    def deliver(self) -> None:
        """Run one randomly chosen pending event."""
        at = self.rng.randrange(len(self.late))
        message, is_message = self.late[at]
        dice = self.rng.random() if is_message and self.is_faulty else 1.0
        if dice > 0.1:
            self.late[at] = self.late[-1]
            self.late.pop()
        if dice > 0.05:
            message()

    def round(self, key: Key, operation: Operation, callback: Callback | None = None) -> None:
        """Run an operation in a round on `key`. Sometimes the proposal stays undecided until the next round."""
        limbo, key.limbo = key.limbo, None
        if limbo is not None and self.rng.random() < 0.5:
            limbo()
        self.rounds += 1
        clock_ms = self.now_ms + self.rng.randint(-2, 2)
        made = change.apply(ballot(self.rounds, ms=self.now_ms), key.record, key.folds, [operation], clock_ms)
        if made.results[0] is LOCKED:
            self.send(partial(self.round, key, operation, callback), is_message=False)
            self.send(partial(self.check_status, key))
        elif made.needs_accept and self.is_faulty and self.rng.random() < 0.08:
            operation.was_proposed = True
            key.limbo = partial(self.choose, key, made, operation)
            if callback is not None and self.rng.random() < 0.5:
                callback(Result(UNKNOWN, code="in doubt"))
            else:
                self.send(partial(self.round, key, operation, callback), is_message=False)
        else:
            if made.needs_accept:
                self.choose(key, made, operation)
            if callback is not None:
                callback(made.results[0])

    def choose(self, key: Key, made: Change, operation: Operation) -> None:
        """Make a proposed record the key's chosen record, and check the invariants."""
        if isinstance(operation.txn_step, CommitPrimary) and made.results[0].kind is APPLIED:
            self.decide(self.txn[operation.name])
        key.record = made.record
        self.check()

    def check_status(self, key: Key) -> None:
        """If `key` has an intent, check its transaction's status at the primary and resolve it."""
        intent = key.intent
        if intent is None:
            return

        def on_status(status: Result) -> None:
            if status.kind in (APPLIED, FENCED):
                self.finish(key, intent.name, status, primary=intent.txn_primary)

        part = CheckTxnStatus(intent.run, intent.deadline_ms)
        operation = Operation((), *intent.name, 1, 0, intent.issued_ms, FOREVER_MS, None, part)
        self.send(partial(self.round, self.keys[intent.txn_primary], operation, on_status))

    def finish(
        self, key: Key, name: TxnId, status: Result, callback: Callback | None = None, primary: bytes = b""
    ) -> None:
        """Send a transaction's outcome to a secondary."""
        part = ResolveIntent(status.kind is APPLIED, status.run, primary)
        self.send(lambda: self.round(key, Operation((), *name, 1, 0, 0, FOREVER_MS, None, part), callback))

    def forget(self, txn: Transaction, primary: Key) -> None:
        """Drop a transaction's commit record after all secondaries have resolved their intents."""
        operation = Operation((), *txn.name, 1, 0, 0, FOREVER_MS, None, DropCommitRecords([txn.name]))
        self.send(partial(self.round, primary, operation), is_message=False)

    # -- Clients

    def new_writer(self) -> int:
        """Allocate a writer number, which selects the writer's digit."""
        self.writers += 1
        return self.writers - 1

    def first_incomplete(self) -> int:
        """Return the series' first incomplete sequence number (R23). The client has the results of all lower ones."""
        return min([self.writers, *(each.writer + 1 for each in self.txn.values() if not each.reported)])

    def transact(self) -> None:
        """Start a new transaction."""
        txn = Transaction(self, self.rng.sample(list(self.keys.values()), self.rng.randint(2, len(self.keys))))
        self.txn[txn.name] = txn
        self.start_attempt(txn)

    def start_attempt(self, txn: Transaction) -> None:
        """Start the next attempt of a transaction at a new coordinator."""
        txn.attempt += 1
        self.coordinators.append(Coordinator(self, txn))
        if self.reorders and txn.attempt > 1:  # two processes use the same attempt numbers
            self.coordinators.append(Coordinator(self, txn))

    def report(self, txn: Transaction, attempt: int, step: Next) -> None:
        """Report an outcome to the client, which ignores earlier attempts and retries unknown outcomes."""
        if attempt == txn.attempt and not txn.reported and step is not Next.UNKNOWN:
            txn.reported = "applied" if step is Next.APPLIED else "refused"
            self.check()

    def put(self, key: Key) -> None:
        """Start a single-key strong write from another series."""
        writer = self.new_writer()
        step = Edit(CHECK_NONE, NO_VERSION, b"", 0, 1 << writer * _DIGIT_BITS, INTEGER_MIN)
        operation = Operation((step,), b"session2", writer + 1, 1, 0, self.now_ms, self.now_ms + TIMEOUT_MS)
        self.send(partial(self.round, key, operation), is_message=False)

    def write(self, key: Key) -> None:
        """Apply an eventual write at a replica that may not know about any intent."""
        body = key.folds[1:] or key.record.body
        content = integer_content(parse_number(body) + (1 << self.new_writer() * _DIGIT_BITS))
        base = key.record.version
        timestamp = (self.now_ms << 16) + self.writers
        version: Version = version_eventual(version_base_ballot(base), timestamp, 1)
        is_absent = version_is_absent(base)
        entry = entry_make(body_pack(version, 0, self.now_ms, content), absent=is_absent)
        if not key.entry or entry_version(entry) > entry_version(key.entry):
            key.entry = entry

    # -- Execution

    def step(self) -> None:
        """Run one random event."""
        rng, dice = self.rng, self.rng.random()
        if dice < 0.7 and self.late:
            self.deliver()
        elif dice < 0.8:
            self.begin()
        elif dice < 0.86:
            self.check_status(rng.choice(list(self.keys.values())))
        elif dice < 0.90 and (open_ := [each for each in self.txn.values() if not each.reported and each.attempt < 4]):
            self.start_attempt(rng.choice(open_))
        elif dice < 0.93 and self.coordinators:
            self.disrupt(rng.choice(self.coordinators))
        else:
            self.now_ms += rng.choice((1, 1, 10, 10, 600, TIMEOUT_MS, KEEP_AFTER_DEADLINE_MS + TIMEOUT_MS))

    def begin(self) -> None:
        """Start a random transaction, strong write or eventual write."""
        dice = self.rng.random() if self.writers < _WRITERS_MAX else 1.0
        key = self.rng.choice(list(self.keys.values()))
        if dice < 0.6 and not (self.reorders and self.txn):  # the attempts of one transaction then meet more often
            self.transact()
        elif dice < 0.8:
            self.put(key)
        elif dice < 0.9:
            self.write(key)

    def disrupt(self, coordinator: Coordinator) -> None:
        """Crash a coordinator, or make one of its prewrites time out."""
        if self.rng.random() < 0.5:
            coordinator.is_over = True
        else:
            at = self.rng.randrange(1, len(coordinator.txn.keys))
            late = Result(NOT_APPLIED, code="deadline-exceeded")
            coordinator.on_reply(partial(coordinator.core.on_prewrite_result, at, coordinator.core.run, late))

    def run(self) -> None:
        """Run a number of random events, then check the final state."""
        for _ in range(self.rng.choice((30, 80))):
            self.step()
        self.quiesce()

    def quiesce(self) -> None:
        """Stop the faults and all coordinators, and check that readers can resolve every remaining intent."""
        self.is_faulty = False
        self.late.clear()
        for coordinator in self.coordinators:
            coordinator.is_over = True
        for key in self.keys.values():
            self.round(key, identity_read(RESOLVE, 0, self.now_ms, 1, lambda result: None))
            self.check_status(key)
            while self.late:
                self.deliver()
            if key.intent is not None:
                raise Violation(f"{key.name!r} stays locked")
        self.check()
