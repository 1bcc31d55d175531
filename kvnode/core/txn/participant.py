"""The participant side of two-phase commit, as in Percolator: five steps, each run in a Paxos round of one key
(R53-R55).

One key of a transaction is the *primary*. The write to that key and the commit decision are one atomic change. The
other keys are *secondaries*. Each secondary stores its new value as an intent until the decision is known.

    Prewrite           secondary  check the precondition; store the new value as an intent
    CommitPrimary      primary    check the precondition, write, record the outcome (the commit point)
    ResolveIntent      secondary  apply the intent or discard it
    DropCommitRecords  primary    drop the commit record once all secondaries are resolved
    CheckTxnStatus     primary    report whether the transaction committed; if not, fence it up to a given run

A *run* is one try by a coordinator. Its number consists of the client's attempt and the coordinator's restart count.
Any message may be late or duplicated, and several coordinators may work on one transaction at once. They may even
use different primaries, if a retry lists the keys in another order (R216).
Counterexamples K1 to K17 in docs/development/correctness.md show what breaks if a condition below is omitted.

`kvnode.core.txn.coordinator` sequences the steps.
"""

from __future__ import annotations

from typing import ClassVar, Final

from kvclient.wire import codes
from kvclient.wire.client_messages import CHECK_NONE
from kvclient.wire.values import NO_VERSION, TOMBSTONE, Version, body_pack, body_version
from kvnode.core.marks import mark
from kvnode.core.model import dedup
from kvnode.core.model.intents import Intent, TxnId, make_commit_record
from kvnode.core.model.operation import APPLIED, CONFLICT, FENCED, LOCKED, NOT_APPLIED, UNKNOWN, Operation, Result
from kvnode.core.model.value_object import ValueObject
from kvnode.core.model.version import ABSENT_VERSION
from kvnode.core.paxos.change import mutate
from kvnode.core.paxos.key_state import WorkingState

_RESTART_BITS: Final = 32
RUN_MAX: Final = (1 << 63) - 1
"""The greatest run number. A run is one try at committing a transaction; a client retry or a restart starts a new run.

A status check can abort all runs up to a given number. With `RUN_MAX`, it aborts the transaction permanently.
"""
ATTEMPT_MAX: Final = (RUN_MAX >> _RESTART_BITS) - 1
COMMIT_RECORDS_BYTES_MAX: Final = 256 * 1024
"""Maximum total bytes of the commit records at one key. Each lists the secondary keys of a committed transaction.

The limit is needed because every Paxos value of the key includes these records. Above the limit, no further transaction
can commit with this key as its primary.
"""


def first_run(attempt: int) -> int:
    """Return the lowest run number that belongs to the client's attempt number `attempt`.

    A run is one try by a coordinator to commit a transaction. One attempt by the client can take several runs.
    """
    return attempt << _RESTART_BITS


def last_run(attempt: int) -> int:
    """Return the highest run number that belongs to the client's attempt number `attempt`.

    A run is one try by a coordinator to commit a transaction. One attempt by the client can take several runs.
    """
    return first_run(attempt + 1) - 1


def restarts(run: int) -> int:
    """Return the restart count that is encoded in the run number `run`.

    A run is one try at committing a transaction. The coordinator begins a new run whenever it restarts the transaction.
    """
    return run & ((1 << _RESTART_BITS) - 1)


class Prewrite(ValueObject):
    """Phase 1 of two-phase commit at a secondary key: check its precondition, and lock it with its new value (R54)."""

    __slots__ = ("digest", "run", "since_ms", "txn_primary")
    __match_args__: ClassVar[tuple[str, ...]] = ("run", "since_ms", "digest", "txn_primary")

    def __init__(self, run: int, since_ms: int, digest: bytes, txn_primary: bytes) -> None:
        self.run = run
        self.since_ms = since_ms
        self.digest = digest
        self.txn_primary = txn_primary

    def do(self, key: WorkingState, operation: Operation) -> Result:
        """Lock the key for the transaction, and store its new value in the lock (the intent).

        Return APPLIED on success or for a duplicate request, CONFLICT if a precondition fails, LOCKED if another
        transaction holds the key, FENCED if the run was aborted here, and NOT_APPLIED for any other rejection.
        """
        table = key.dedup_table
        intent = key.dedup_table.intent
        known = table.find(operation.series, operation.sequence)
        if known is not None and (result := self._recorded_result(key, known)) is not None:
            key.must_accept = True
            return result
        if intent is not None and intent.name == operation.name:
            return self._renew(key, operation, intent)
        if key.is_locked:
            mark("prewrite-finds-lock")
            return LOCKED
        if code := _rejection_code(key, operation):
            mark("prewrite-rejected")
            return Result(NOT_APPLIED, code=code)
        before = key.body
        changes = key.changes
        outcome, _ = key.edit(operation.steps, operation.created_at_ms)
        new_body = key.body if outcome != dedup.UNCHANGED else b""
        key.set_body(before)
        key.changes = changes  # A prewrite is last in its round, so no other operation gets this version.
        if outcome == dedup.REFUSED:
            return Result(CONFLICT, body=before)
        assert table.intent is None, "another transaction's intent would be overwritten"
        table.intent = Intent(
            operation.series, operation.sequence, self.run, operation.first_incomplete, operation.created_at_ms,
            operation.deadline_ms, self.since_ms, self.digest, self.txn_primary, new_body,
        )  # fmt: skip
        key.is_locked = key.must_accept = True
        return _ready(key, operation, new_body)

    def _recorded_result(self, key: WorkingState, known: dedup.Completed) -> Result | None:
        """Return the result that the key's record of this transaction dictates, or None if the run may go on."""
        # A refusal or a fence is here because another attempt had this key as its primary. That attempt's coordinator
        # may have reported "not applied", so its decision binds this attempt too (R216).
        if known.result == dedup.REFUSED:
            return Result(CONFLICT, body=key.body)
        if known.result == dedup.FENCED:
            return Result(FENCED, run=known.run) if self.run <= known.run else None
        mark("prewrite-after-resolution")
        return Result(APPLIED, _recorded_version(key, known))

    def _renew(self, key: WorkingState, operation: Operation, intent: Intent) -> Result:
        """Handle a repeated prewrite of a key that the same transaction has already locked.

        The lock (`intent`) stores the number of a run, which is one try at committing. This method raises that number
        to `self.run`, so that a delayed abort of an earlier run cannot discard the lock.
        """
        if intent.digest != self.digest:
            return Result(NOT_APPLIED, code=codes.OPERATION_ID_REUSED)
        if self.run > intent.run:
            mark("intent-renewed")
            key.dedup_table.intent = intent._replace(run=self.run)
        key.must_accept = True
        return _ready(key, operation, intent.body)


def _ready(key: WorkingState, operation: Operation, new_body: bytes) -> Result:
    """Return the APPLIED result for a key that a transaction has just locked in its prewrite phase.

    If the transaction only reads the key, the result holds the key's value. Otherwise it holds the version that the key
    will have after the commit.
    """
    if _only_reads(operation):
        return _locked_read(key)
    return Result(APPLIED, body_version(new_body) or key.reported_version)


def _only_reads(operation: Operation) -> bool:
    """Return whether a transaction's `operation` only reads its key, without a write or a precondition (R58)."""
    step = operation.steps[0]
    return step.only_checks and step.check == CHECK_NONE and len(operation.steps) == 1


def _locked_read(key: WorkingState) -> Result:
    """Return an APPLIED result with the key's current value, for a transaction that locked the key only to read it.

    An absent key is reported as a tombstone rather than as empty bytes. The client would take empty bytes to mean that
    the value is no longer known.
    """
    return Result(
        APPLIED,
        key.body
        if key.reported_version
        else body_pack(ABSENT_VERSION, expires_at_ms=0, created_at_ms=0, content=TOMBSTONE),
    )


def _recorded_version(key: WorkingState, known: dedup.Completed | None) -> Version:
    """Return the version that a transaction wrote to this key, or NO_VERSION if its outcome is not on record.

    If the transaction only checked the key, return the current version, which includes the checked one (R50).
    """
    if known is not None and known.result == dedup.UNCHANGED:
        return key.reported_version
    return known.version if known is not None and known.result == dedup.APPLIED else NO_VERSION


def _rejection_code(key: WorkingState, operation: Operation) -> str:
    """Return the error code that prevents a transaction from locking the key, or "" if there is none (R24)."""
    table = key.dedup_table
    deadline_ms = operation.deadline_ms
    created_ms = operation.created_at_ms
    if table.is_acknowledged(operation.series, operation.sequence):
        return codes.ALREADY_COMPLETED
    if max(key.ballot_ms, key.now_ms) > deadline_ms:
        return codes.DEADLINE_EXCEEDED
    if table.may_have_forgotten(created_ms, deadline_ms, key.ballot_ms):
        return codes.OUTCOME_EVICTED
    has_room = table.make_room(operation.series, operation.first_incomplete, created_ms, key.ballot_ms)
    return "" if has_room else codes.OVERLOADED


class CommitPrimary(ValueObject):
    """The step that commits a transaction, if the preconditions on its primary key hold (R55).

    This is the commit point of two-phase commit.
    """

    __slots__ = ("run", "secondaries", "since_ms")
    __match_args__: ClassVar[tuple[str, ...]] = ("run", "since_ms", "secondaries")

    def __init__(self, run: int, since_ms: int, secondaries: list[bytes]) -> None:
        self.run = run
        self.since_ms = since_ms
        self.secondaries = secondaries
        """The storage keys of the transaction's secondary keys. The coordinator has already locked all of them."""

    def do(self, key: WorkingState, operation: Operation) -> Result:
        """Commit the transaction by writing its primary key. The same write stores a list of the secondary keys.

        Return FENCED instead if a status check (`CheckTxnStatus`) has already aborted this try of the transaction.
        """
        table = key.dedup_table
        name = operation.name
        known = table.find(operation.series, operation.sequence)
        if known is None and name in table.commit_records:
            mark("commit-record-outlives-result")
            key.must_accept = True
            return Result(APPLIED)
        if known is not None and known.result == dedup.FENCED:
            if self.run <= known.run:
                mark("commit-fenced")
                key.must_accept = True
                return Result(FENCED, run=known.run)
            mark("commit-above-fence")
            known = None
        if (
            known is None
            and sum(len(record.packed) for record in table.commit_records.values()) > COMMIT_RECORDS_BYTES_MAX
        ):
            # As for a full deduplication table (R17, R21).
            key.must_accept = key.must_accept or not operation.is_first_try
            return Result(NOT_APPLIED, code=codes.OVERLOADED)
        result = mutate(key, operation)
        if result.kind == APPLIED and known is None:
            table.commit_records[name] = make_commit_record(operation.series, operation.sequence, self.secondaries)
            if _only_reads(operation):  # only the run that commits has held its locks until now
                return _locked_read(key)
        return result


def has_committed(table: dedup.DedupTable, name: TxnId) -> bool:
    """Return whether a key's deduplication table shows that the transaction with the id `name` committed (R55)."""
    known = table.find(*name)
    return name in table.commit_records or (known is not None and known.result not in (dedup.FENCED, dedup.REFUSED))


def _is_secondary(table: dedup.DedupTable, name: TxnId) -> bool:
    """Return whether the key holds an intent of the transaction `name`, which another key then decides."""
    return table.intent is not None and table.intent.name == name


class CheckTxnStatus(ValueObject):
    """The step that asks a transaction's primary key whether the transaction has committed (R55).

    If it has not, the step aborts all of its runs up to the number `run`. A run is one try at committing.
    """

    __slots__ = ("deadline_ms", "run")
    __match_args__: ClassVar[tuple[str, ...]] = ("run", "deadline_ms")

    def __init__(self, run: int, deadline_ms: int) -> None:
        self.run = run
        self.deadline_ms = deadline_ms
        """The deadline of the transaction that is being checked, in Unix milliseconds.

        If the check aborts the transaction, the primary key must remember the abort until this deadline (R24). The
        check itself may run long after the deadline.
        """

    def do(self, key: WorkingState, operation: Operation) -> Result:
        """Return APPLIED if the transaction has committed. Otherwise abort it and return FENCED.

        The abort covers the transaction's commit tries up to the number `self.run`. If a FENCED result has `is_final`
        set, the transaction never committed. If not, the outcome has expired from the deduplication table, or an
        attempt with another primary may commit.

        After any FENCED result, the caller may discard the locks that name this key as their primary. That is safe even
        for an expired outcome, because a committed transaction keeps a commit record until all its locks are released.
        """
        table = key.dedup_table
        name = operation.name
        known = table.find(operation.series, operation.sequence)
        # Even if nothing is recorded: a commit accepted by one replica could otherwise be chosen later.
        key.must_accept = True
        if has_committed(table, name):
            mark("status-check-finds-commit")
            return Result(APPLIED, _recorded_version(key, known))
        if known is None and self._is_forgotten(key, operation):
            mark("status-check-finds-no-outcome")
            return Result(FENCED, run=RUN_MAX)
        # Every later round of this key is past the deadline too, so not even a run above the fence can commit (R24).
        code = codes.DEADLINE_EXCEEDED if key.ballot_ms > self.deadline_ms else ""
        if known is not None and known.result == dedup.REFUSED:
            mark("status-check-finds-conflict")
            return Result(FENCED, run=RUN_MAX, code=code, is_final=True)
        assert known is None or known.result == dedup.FENCED, "a fence would replace an outcome"
        may_commit_elsewhere = _is_secondary(table, name)
        if may_commit_elsewhere and self.run == RUN_MAX:  # a recorded refusal would speak for every attempt (R216)
            return Result(UNKNOWN, code=codes.IN_DOUBT)
        run = max(self.run, known.run if known is not None else 0)
        times = operation.created_at_ms, self.deadline_ms
        refused = dedup.completed(dedup.REFUSED, *times) if run == RUN_MAX else dedup.fenced(run, *times)
        # Record the fence even if the table is full, because the waiting request needs a result. The transaction's own
        # series may be evicted too.
        if known is None:
            table.make_room(b"", 0, operation.created_at_ms, key.ballot_ms)
        table.record(operation.series, 0, operation.sequence, refused)
        # Two attempts may each hold the other's primary. The fence lets them part, but decides only this key's runs.
        if may_commit_elsewhere:
            return Result(FENCED, run=run, code=codes.IN_DOUBT)
        mark("status-check-fences")
        return Result(FENCED, run=run, code=code, is_final=True)

    def _is_forgotten(self, key: WorkingState, operation: Operation) -> bool:
        """Return whether the deduplication table may have dropped the transaction's outcome.

        A dropped outcome needs no new abort record, because the table already rejects every further try of such a
        transaction (R24).
        """
        table = key.dedup_table
        ballot_ms = key.ballot_ms
        return (
            table.is_acknowledged(operation.series, operation.sequence)
            or table.may_have_forgotten(operation.created_at_ms, self.deadline_ms, ballot_ms)
            or ballot_ms >= self.deadline_ms + dedup.KEEP_AFTER_DEADLINE_MS
        )


class ResolveIntent(ValueObject):
    """Phase 2 of two-phase commit: apply or discard the write that a transaction has prepared on a secondary key (R55).

    The prepared write is called an intent. The step's Paxos round runs its accept phase even if it finds no intent,
    because the intent may have been removed by an earlier proposal that is not chosen yet.
    """

    __slots__ = ("is_applied", "run", "txn_primary")
    __match_args__: ClassVar[tuple[str, ...]] = ("is_applied", "run", "txn_primary")

    def __init__(self, is_applied: bool, run: int, txn_primary: bytes = b"") -> None:
        self.is_applied = is_applied
        self.txn_primary = txn_primary
        """The primary whose runs were aborted, or empty if the abort holds for every primary (R216)."""
        self.run = run
        """The number of the transaction's last aborted run, if it did not commit. A run is one try at committing.

        An intent from a later run is not discarded.
        """

    def do(self, key: WorkingState, operation: Operation) -> Result:
        """Release the transaction's lock on the key, if it is there, and apply its write if the transaction committed.

        Return APPLIED, with the version that the transaction wrote or checked, if that is known.
        """
        table = key.dedup_table
        intent = key.dedup_table.intent
        key.must_accept = True
        if intent is None or intent.name != operation.name:
            mark("intent-already-resolved")
            return Result(APPLIED, _recorded_version(key, table.find(operation.series, operation.sequence)))
        if self.is_applied:
            outcome = dedup.APPLIED if intent.body else dedup.UNCHANGED
            version = body_version(intent.body) if intent.body else dedup.NO_VERSION_PADDED
            if intent.body:
                key.set_body(intent.body)
            done = dedup.completed(outcome, intent.issued_ms, intent.deadline_ms, version)
            table.record(intent.series, intent.first_incomplete, intent.sequence, done)
        elif intent.run > self.run or self.txn_primary not in (b"", intent.txn_primary):
            mark("abort-spares-later-intent")
            return Result(APPLIED)
        table.intent = None
        return Result(APPLIED, key.reported_version if self.is_applied else NO_VERSION)


class DropCommitRecords(ValueObject):
    """The last step of a transaction, which removes its list of secondary keys from its primary key (R55).

    It runs once all secondary keys are unlocked.
    """

    __slots__ = ("names",)
    __match_args__: ClassVar[tuple[str, ...]] = ("names",)

    def __init__(self, names: list[TxnId]) -> None:
        self.names = names

    def do(self, key: WorkingState, operation: Operation) -> Result:
        """Remove the commit records of the transactions in `names`, and return APPLIED."""
        for name in self.names:
            key.must_accept = key.dedup_table.commit_records.pop(name, None) is not None or key.must_accept
        return Result(APPLIED)
