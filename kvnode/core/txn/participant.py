"""What a transaction over several keys does to one of them: five operations, each in a round of its key.

Decides: R53-R55, at the keys.  One key is the *decider*: there its own change and the decision are one.  The others are
*followers*, and keep an intent from the check of their condition until the decision is known.  Leaves to others: in
which order that happens (`transaction`), and who waits for whom (`kvnode.coordinator.holds`).

    INTEND   a follower: check, and keep the new value beside the old one
    DECIDE   the decider: check, change, remember                     = the commit point
    FINISH   a follower: the intent becomes the value, or goes
    FORGET   the decider: nobody will ask any more
    ASK      the decider, by whoever meets an intent: applied?  If not, no run up to this one ever will be

A run has a number: the client's attempt, then how often its coordinator has begun again.  Of every message there may be
another one, late or twice, and of every coordinator a second.  `docs/tla/Intents.tla` has the proof, and what breaks if
one of the lines below is left out.
"""

from __future__ import annotations

from typing import ClassVar, Final

from kvclient.wire.values import NO_VERSION, Version, body_version
from kvnode.core.model import dedup as windows
from kvnode.core.model.intents import Intent, TxnId, debt_of
from kvnode.core.model.operation import APPLIED, CONFLICT, FENCED, LOCKED, NOT_APPLIED, Operation, Result
from kvnode.core.model.value_object import ValueObject
from kvnode.core.paxos.change import mutate
from kvnode.core.paxos.key_state import WorkingState

_RESTART_BITS: Final = 32
RUN_MAX: Final = (1 << 63) - 1
"""A fence for every run there may be."""
ATTEMPT_MAX: Final = (RUN_MAX >> _RESTART_BITS) - 1
DEBTS_BYTES_MAX: Final = 256 * 1024
"""Names of followers that a key may owe before it decides more: all of its records carry them."""


def first_run(attempt: int) -> int:
    """Return the number of the first run of an attempt."""
    return attempt << _RESTART_BITS


def last_run(attempt: int) -> int:
    """Return the greatest number that a run of an attempt may have."""
    return first_run(attempt + 1) - 1


def restarts(run: int) -> int:
    """Return how often the coordinator had begun again when it began this run."""
    return run & ((1 << _RESTART_BITS) - 1)


class Prewrite(ValueObject):
    """Ask a follower to hold itself ready (R54)."""

    __slots__ = ("digest", "run", "since_ms", "txn_primary")
    __match_args__: ClassVar[tuple[str, ...]] = ("run", "since_ms", "digest", "txn_primary")

    def __init__(self, run: int, since_ms: int, digest: bytes, txn_primary: bytes) -> None:
        self.run = run
        self.since_ms = since_ms
        self.digest = digest
        self.txn_primary = txn_primary

    def do(self, key: WorkingState, operation: Operation) -> Result:
        """APPLIED: the intent stands, or has become the value already.  CONFLICT: a check failed."""
        window, held = key.window, key.window.intent
        known = window.find(*operation.name)
        if known is not None:
            key.must_accept = True
            return Result(APPLIED, version=_version_made(known))
        if held is not None and held.name == operation.name:
            return self._renew(key, held)
        if key.is_locked:
            return LOCKED
        if code := _why_not(key, operation):
            return Result(NOT_APPLIED, code=code)
        before, changes = key.body, key.changes
        outcome, _ = key.edit(operation.steps, operation.created_at_ms)
        made = key.body if outcome != windows.UNCHANGED else b""
        key.take(before)
        key.changes = changes  # it is the last of its round, so nobody else gets this version
        if outcome == windows.REFUSED:
            return Result(CONFLICT, body=before)
        window.intent = Intent(
            operation.series, operation.sequence, self.run, operation.first_incomplete, operation.created_at_ms,
            operation.deadline_ms, self.since_ms, self.digest, self.txn_primary, made,
        )  # fmt: skip
        key.is_locked = key.must_accept = True
        return Result(APPLIED, version=body_version(made))

    def _renew(self, key: WorkingState, held: Intent) -> Result:
        """An intent of this transaction is here.  From now on it is this run's, too: who refuses an earlier one must
        not remove it."""
        if held.digest != self.digest:
            return Result(NOT_APPLIED, code="another operation")
        if self.run > held.run:
            key.window.intent = held._replace(run=self.run)
        key.must_accept = True
        return Result(APPLIED, version=body_version(held.body))


def _version_made(known: windows.Completed | None) -> Version:
    """Return the version that a transaction made here; zeros if it made none, or if that is forgotten."""
    return known.version if known is not None and known.result == windows.APPLIED else NO_VERSION


def _why_not(key: WorkingState, operation: Operation) -> str:
    """Return why a transaction may not begin to hold a key; "" if it may (R24)."""
    window, deadline_ms, created_ms = key.window, operation.deadline_ms, operation.created_at_ms
    if window.is_acknowledged(*operation.name):
        return "answered"
    if max(key.ballot_ms, key.now_ms) > deadline_ms:
        return "deadline-exceeded"
    if window.may_have_forgotten(created_ms, deadline_ms, key.ballot_ms):
        return "crowded out"
    has_room = window.make_room(operation.series, operation.first_incomplete, created_ms, key.ballot_ms)
    return "" if has_room else "overloaded"


class CommitPrimary(ValueObject):
    """Decide the transaction, if the decider's own checks hold (R55)."""

    __slots__ = ("followers", "run", "since_ms")
    __match_args__: ClassVar[tuple[str, ...]] = ("run", "since_ms", "followers")

    def __init__(self, run: int, since_ms: int, followers: list[bytes]) -> None:
        self.run = run
        self.since_ms = since_ms
        self.followers = followers
        """Row keys; all have said that they are ready for this run."""

    def do(self, key: WorkingState, operation: Operation) -> Result:
        """As an ordinary mutation, but FENCED if it was asked for and refused before."""
        window, name = key.window, operation.name
        known = window.find(*name)
        if known is None and name in window.commit_records:
            key.must_accept = True
            return Result(APPLIED)
        if known is not None and known.result == windows.FENCED:
            if self.run <= known.run:
                key.must_accept = True
                return Result(FENCED, run=known.run)
            known = None
        if known is None and sum(len(debt.packed) for debt in window.commit_records.values()) > DEBTS_BYTES_MAX:
            key.must_accept = key.must_accept or not operation.is_first_try  # as for a full window (R17, R21)
            return Result(NOT_APPLIED, code="overloaded")
        result = mutate(key, operation)
        if result.kind == APPLIED and known is None:
            window.commit_records[name] = debt_of(*name, self.followers)
        return result


class CheckTxnStatus(ValueObject):
    """Ask the decider what became of a transaction; if nothing, see to it that nothing will, up to a run (R55)."""

    __slots__ = ("deadline_ms", "run")
    __match_args__: ClassVar[tuple[str, ...]] = ("run", "deadline_ms")

    def __init__(self, run: int, deadline_ms: int) -> None:
        self.run = run
        self.deadline_ms = deadline_ms
        """Of the transaction, which may be asked for long after it: until then a fence is needed (R24)."""

    def do(self, key: WorkingState, operation: Operation) -> Result:
        """APPLIED or FENCED.  `is_final`: it was never applied.  Else that is forgotten; but then no follower
        has an intent of an applied one, for there is no debt."""
        window, name = key.window, operation.name
        known = window.find(*name)
        key.must_accept = True  # also if nothing is noted: a decision that one replica has could be chosen later
        if name in window.commit_records or (
            known is not None and known.result not in (windows.FENCED, windows.REFUSED)
        ):
            return Result(APPLIED, version=_version_made(known))
        if known is None and self._is_forgotten(key, operation):
            return Result(FENCED, run=RUN_MAX)
        if known is not None and known.result == windows.REFUSED:
            return Result(FENCED, run=RUN_MAX, is_final=True)
        run = max(self.run, known.run if known is not None else 0)
        times = operation.created_at_ms, self.deadline_ms
        refused = windows.completed(windows.REFUSED, *times) if run == RUN_MAX else windows.fenced(run, *times)
        if known is None:  # noted also if there is no room, for who waits must be told; its series makes room as well
            window.make_room(b"", 0, operation.created_at_ms, key.ballot_ms)
        window.record(operation.series, 0, operation.sequence, refused)
        return Result(FENCED, run=run, is_final=True)

    def _is_forgotten(self, key: WorkingState, operation: Operation) -> bool:
        """Return whether the window may have known the outcome, and so refuses every run by itself (R24)."""
        window, ballot_ms = key.window, key.ballot_ms
        return (
            window.is_acknowledged(*operation.name)
            or window.may_have_forgotten(operation.created_at_ms, self.deadline_ms, ballot_ms)
            or ballot_ms >= self.deadline_ms + windows.KEEP_AFTER_DEADLINE_MS
        )


class ResolveIntent(ValueObject):
    """End the intent of a transaction (R55).  Said to be done only once that is chosen, even if none is here: another
    one that did it may not have been."""

    __slots__ = ("is_applied", "run")
    __match_args__: ClassVar[tuple[str, ...]] = ("is_applied", "run")

    def __init__(self, is_applied: bool, run: int) -> None:
        self.is_applied = is_applied
        self.run = run
        """Unless it is applied: up to which run it is refused."""

    def do(self, key: WorkingState, operation: Operation) -> Result:
        """APPLIED: no intent is left that this speaks of; with the version that it has become, if that is known."""
        window, held = key.window, key.window.intent
        key.must_accept = True
        if held is None or held.name != operation.name:
            return Result(APPLIED, version=_version_made(window.find(*operation.name)))
        if self.is_applied:
            outcome = windows.APPLIED if held.body else windows.UNCHANGED
            version = body_version(held.body) if held.body else windows.NO_VERSION_PADDED
            if held.body:
                key.take(held.body)
            done = windows.completed(outcome, held.issued_ms, held.deadline_ms, version)
            window.record(held.series, held.first_incomplete, held.sequence, done)
        elif held.run > self.run:
            return Result(APPLIED)
        window.intent = None
        return Result(APPLIED, version=body_version(held.body) if self.is_applied else NO_VERSION)


class DropCommitRecords(ValueObject):
    """Drop debts: every follower is known to have finished (R55)."""

    __slots__ = ("names",)
    __match_args__: ClassVar[tuple[str, ...]] = ("names",)

    def __init__(self, names: list[TxnId]) -> None:
        self.names = names

    def do(self, key: WorkingState, operation: Operation) -> Result:
        """APPLIED."""
        for name in self.names:
            key.must_accept = key.window.commit_records.pop(name, None) is not None or key.must_accept
        return Result(APPLIED)
