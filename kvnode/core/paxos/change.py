"""What a round does to a key: fold the overlay, expire, then apply the batch of operations in order.

Decides: R14-R16 (one version and one result for each operation), R23-R24 (window and deadlines), R63 (expiry), and
whether the results may be told on the evidence of the promises alone or need an accept first (R17).  Leaves to others:
which record is the base (`proposer`), and every message.

A pure function of its arguments: it may run again at a higher ballot, and then gives what that ballot's base demands.
"""

from __future__ import annotations

from typing import ClassVar

from kvclient.wire.messages import PUT
from kvclient.wire.values import (
    TOMBSTONE,
    Ballot,
    Version,
    body_content,
    body_expires_ms,
    body_pack,
    body_times,
    body_version,
)
from kvnode.core.model import crdt
from kvnode.core.model import dedup as windows
from kvnode.core.model.dedup import Completed
from kvnode.core.model.operation import (
    ACCEPT_AGAIN,
    ANCHOR,
    APPLIED,
    CONFLICT,
    LOCKED,
    NOT_APPLIED,
    UNKNOWN,
    VALUE,
    Operation,
    Result,
)
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, Entry, Record, entry_body
from kvnode.core.model.value_object import ValueObject
from kvnode.core.model.version import ABSENT_VERSION, version_fold
from kvnode.core.paxos.key_state import WorkingState, merged_version


class Change(ValueObject):
    """The outcome of a round's work: the record to propose and one result per operation, in order.

    `needs_accept` is False if nothing changed and every result may be told on the promises' evidence (R17).
    """

    __slots__ = ("needs_accept", "record", "results")
    __match_args__: ClassVar[tuple[str, ...]] = ("record", "results", "needs_accept")

    def __init__(self, record: Record, results: list[Result], needs_accept: bool) -> None:
        self.record = record
        self.results = results
        self.needs_accept = needs_accept


def apply(
    ballot: Ballot, base: Record, entry: Entry, operations: list[Operation], now_ms: int, *, is_settled: bool = False
) -> Change:
    """Return what `operations` make of `base` (NO_RECORD: the key is absent) after folding `entry` (NO_ENTRY: none).

    `now_ms` is the coordinator's clock once the promises are in; it can only refuse, never let run (R24).

    `is_settled`: the base is a settled tombstone.  It is never accepted again as it is: it would be a delete anew, over
    eventual writes whose replicas have removed it before (R38).
    """
    key = WorkingState(ballot, base, now_ms)
    if key.is_locked:  # it keeps its value, whatever has come or gone meanwhile (R54)
        entry = NO_ENTRY
    elif entry:
        _fold(key, base, entry)
    if key.content and not key.is_locked and 0 < body_expires_ms(key.body) <= key.ballot_ms:
        if key.content[0] in crdt.DELETES:
            key.do(crdt.DELETES[key.content[0]])
        else:
            key.set(TOMBSTONE, 0, key.ballot_ms)
    key.window.expire(key.ballot_ms)
    results = [_run(key, operation) for operation in operations]
    needs_accept = key.must_accept or key.changes > 0 or bool(entry)
    if is_settled and needs_accept and not (key.changes or entry):
        if not any(operation.part for operation in operations):
            return Change(base, [_unrecorded(*each) for each in zip(operations, results, strict=True)], False)
        key.body = b""  # what a transaction notes must be kept: as if the purge were over
    if needs_accept and not key.body:  # a window needs a record to live in; it is no change (R7), so it hides nothing
        key.body = body_pack(ABSENT_VERSION, 0, key.ballot_ms, TOMBSTONE)
    return Change(Record(key.body, key.window.encode()) if key.body else NO_RECORD, results, needs_accept)


def _unrecorded(operation: Operation, result: Result) -> Result:
    """Return what may be told of an operation although no record can say it: a later attempt's refusal is none (R23).
    The key is about to be absent; asked again, it is refused then."""
    return result if operation.is_read or operation.is_first_try else Result(UNKNOWN, code="in doubt")


def _fold(key: WorkingState, base: Record, entry: Entry) -> None:
    body = entry_body(entry)
    key.take(body_pack(version_fold(base.version, body_version(body)), *body_times(body), body_content(body)))


def _run(key: WorkingState, operation: Operation) -> Result:
    if operation.part is not None:
        return operation.part.do(key, operation)
    if operation.is_read:
        if key.is_locked and not operation.identity:
            return LOCKED
        if operation.identity == ACCEPT_AGAIN or (operation.identity == ANCHOR and key.body and not key.content):
            key.must_accept = True  # of an absent key, too, or a proposal left behind would stay (R65)
        return Result(VALUE, body=key.body)
    return mutate(key, operation)


def mutate(key: WorkingState, operation: Operation) -> Result:
    """Run a mutation, unless it has run already or may not any more; what a transaction decides is one, too."""
    known = key.window.find(operation.series, operation.sequence)
    if known is not None and known.result != windows.FENCED:
        result, act = _repeat(key, known), operation.steps[0].crdt_op
        if act is not None and result.kind == APPLIED and (act.action != PUT or _stands(key, result.version)):
            return Result(APPLIED, version=merged_version(key, act))
        return result
    if key.window.is_acknowledged(operation.series, operation.sequence):
        return Result(UNKNOWN, code="answered")
    if key.is_locked:
        return LOCKED
    if max(key.ballot_ms, key.now_ms) > operation.deadline_ms:
        return _too_late(key, operation)
    if key.window.may_have_forgotten(operation.created_at_ms, operation.deadline_ms, key.ballot_ms):
        return _crowded_out(operation)
    if not key.window.make_room(operation.series, operation.first_incomplete, operation.created_at_ms, key.ballot_ms):
        # An earlier accept of it may be on its way: only a record chosen above that makes "no" true (R17, R21)
        key.must_accept = key.must_accept or not operation.is_first_try
        return Result(NOT_APPLIED, code="overloaded")
    return _execute(key, operation)


def _repeat(key: WorkingState, known: Completed) -> Result:
    """Answer a retry from the window; the identity round that carries it makes the answer true for ever (R18)."""
    key.must_accept = True
    if known.result == windows.REFUSED:
        return Result(CONFLICT, body=key.body)
    is_known = known.result in (windows.APPLIED, windows.ADDED)
    return Result(APPLIED, version=known.version if is_known else key.version)


def _too_late(key: WorkingState, operation: Operation) -> Result:
    """Refuse an operation past its deadline: for good if this round's ballot, once chosen, shuts out every round that
    could still run it (R24)."""
    if operation.is_first_try:
        return Result(NOT_APPLIED, code="deadline-exceeded", is_final=True)
    is_forgotten = key.window.may_have_forgotten(operation.created_at_ms, operation.deadline_ms, key.ballot_ms)
    if is_forgotten or key.ballot_ms >= operation.deadline_ms + windows.KEEP_AFTER_DEADLINE_MS:
        return Result(UNKNOWN, code="too late to tell")
    if key.ballot_ms <= operation.deadline_ms:
        # Late by this clock alone: a higher ballot of the same time, at a node whose clock is behind, may still run it
        return Result(UNKNOWN, code="in doubt")
    key.must_accept = True
    return Result(NOT_APPLIED, code="deadline-exceeded", is_final=True)


def _crowded_out(operation: Operation) -> Result:
    """Refuse an operation that is in time, but whose outcome, if there was one, is forgotten (R24)."""
    if operation.is_first_try:
        return Result(NOT_APPLIED, code="overloaded", is_final=True)
    return Result(UNKNOWN, code="crowded out")


def _stands(key: WorkingState, known: Version) -> bool:
    """Return whether nothing was done since to a value that merges.

    The window has no room for the stamp of its version (R23).  Of one that has gone by that does no harm: no ETag of
    the key matches it any more.
    """
    return key.version[-8:] == known[-8:]


def _execute(key: WorkingState, operation: Operation) -> Result:
    steps = operation.steps
    outcome, version = key.edit(steps, operation.created_at_ms)
    _remember(key, operation, outcome, version)
    if outcome == windows.REFUSED:
        return Result(CONFLICT, body=key.body)
    if steps[0].crdt_op is not None:
        return Result(APPLIED, version=merged_version(key, steps[0].crdt_op))
    # Unchanged: of the tombstone, for a session must not see what was before (R49)
    return Result(APPLIED, version=key.version if outcome == windows.UNCHANGED else version)


def _remember(key: WorkingState, operation: Operation, result: int, version: Version) -> None:
    """Record an outcome.  One that changed nothing is recorded only for a later attempt: an earlier one, still on its
    way, would run after the client was told (R17, R23); and where it decides a transaction (R55)."""
    if result in (windows.UNCHANGED, windows.REFUSED) and operation.is_first_try and operation.part is None:
        return
    key.must_accept = True
    outcome = windows.completed(result, operation.created_at_ms, operation.deadline_ms, version)
    key.window.record(operation.series, operation.first_incomplete, operation.sequence, outcome)
