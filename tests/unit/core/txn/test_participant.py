"""R54, R55: what transactions over several keys leave at one of them, and what may be said of it later."""

from __future__ import annotations

import random

import pytest
from unit.core.builders import MS, ballot, create, put, record

from kvnode.core.model.dedup import ENTRIES_MAX, KEEP_AFTER_DEADLINE_MS, DedupTable
from kvnode.core.model.operation import APPLIED, CONFLICT, FENCED, UNKNOWN, Edit, Operation, Result, TxnStep
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, Record
from kvnode.core.paxos import change
from kvnode.core.txn.coordinator import Next, TxnStateMachine
from kvnode.core.txn.participant import RUN_MAX, CheckTxnStatus, CommitPrimary, DropCommitRecords, first_run

DEADLINE_MS = MS + 5000
LATE_MS = DEADLINE_MS + KEEP_AFTER_DEADLINE_MS


def run(
    base: Record, part: TxnStep | None, *steps: Edit, number: int = 1, sequence: int = 1, ms: int = MS
) -> change.Change:
    """Run one operation in a round of its own."""
    operation = Operation(steps, b"s" * 8, sequence, 2, 0, MS, ms + 5000, None, part)
    return change.apply(ballot(number, ms=ms), base, NO_ENTRY, [operation], ms)


def test_a_fence_ends_with_the_deadline_of_its_transaction_however_late_it_was_asked_for() -> None:
    """R24: else the window of every decider would fill up, and no tombstone of it be purged."""
    fenced = run(NO_RECORD, CheckTxnStatus(first_run(1), DEADLINE_MS)).record
    assert DedupTable.decode(fenced.window).ends_ms == DEADLINE_MS + KEEP_AFTER_DEADLINE_MS


def test_what_was_applied_and_forgotten_is_not_called_refused() -> None:
    """R24, R55: who asks after minutes is told that it is too late to tell."""
    decided = run(NO_RECORD, CommitPrimary(first_run(1), MS, [b"k"]), put()).record
    paid = run(decided, DropCommitRecords([(b"s" * 8, 1)]), number=2).record
    later = run(paid, None, put(b"x"), number=3, sequence=2, ms=LATE_MS).record
    (fate,) = run(later, CheckTxnStatus(first_run(2), DEADLINE_MS), number=4, ms=LATE_MS).results
    assert (fate.kind, fate.run, fate.is_final) == (FENCED, RUN_MAX, False)


def test_a_debt_outlives_the_window() -> None:
    """R55."""
    decided = run(NO_RECORD, CommitPrimary(first_run(1), MS, [b"k"]), put()).record
    later = run(decided, None, put(b"x"), number=2, sequence=2, ms=LATE_MS).record
    assert DedupTable.decode(later.window).find(b"s" * 8, 1) is None
    assert run(later, CheckTxnStatus(first_run(1), DEADLINE_MS), number=3, ms=LATE_MS).results[0].kind is APPLIED


def test_a_key_that_owes_much_decides_no_more_until_some_is_paid() -> None:
    """R55: each record of it carries all the names."""
    names = [random.Random(number).randbytes(1000) for number in range(300)]
    first = run(NO_RECORD, CommitPrimary(first_run(1), MS, names), put()).record
    second = run(first, CommitPrimary(first_run(1), MS, names), put(b"x"), number=2, sequence=2)
    assert (second.results[0].code, second.record.body) == ("overloaded", first.body)
    paid = run(second.record, DropCommitRecords([(b"s" * 8, 1)]), number=3).record
    assert run(paid, CommitPrimary(first_run(2), MS, names), put(b"x"), number=4, sequence=2).results[0].kind is APPLIED


@pytest.mark.parametrize("series", [1, 10_000])
def test_the_fences_of_a_key_are_as_few_as_its_outcomes(series: int) -> None:
    """R24, R55: a node dies that worked on thousands of transactions with one decider, again and again."""
    latest = NO_RECORD
    for number in range(1, 25):
        now_ms = MS + 1000 * number
        asks = [
            Operation(
                (), b"%8d" % (each % series), each, 1, 0, now_ms, now_ms, None, CheckTxnStatus(1, now_ms + 3_600_000)
            )
            for each in range(100 * number, 100 * number + 100)
        ]
        latest = change.apply(ballot(number, ms=now_ms), latest, NO_ENTRY, asks, now_ms).record
    assert DedupTable.decode(latest.window).size <= ENTRIES_MAX


def test_a_conflict_at_the_decider_holds_for_every_run() -> None:
    """R55: who asks once more hears the same."""
    refused = run(record(1), CommitPrimary(first_run(1), MS, [b"k"]), create(), number=2)
    assert refused.results[0].kind is CONFLICT
    again = run(refused.record, CommitPrimary(first_run(2), MS, [b"k"]), put(), number=3)
    assert again.results[0].kind is CONFLICT


@pytest.mark.parametrize("fate", [Result(UNKNOWN, code="in doubt"), Result(FENCED, run=RUN_MAX)])
def test_a_later_attempt_tells_no_conflict_unless_every_run_is_known_to_be_refused(fate: Result) -> None:
    """R55: an earlier attempt may have been decided."""
    transaction = TxnStateMachine(2, 2)
    assert transaction.on_prewrite_result(1, transaction.run, Result(CONFLICT)) is Next.CHECK_STATUS
    assert transaction.on_status_result(fate) is Next.UNKNOWN
    assert transaction.failure is not None
    assert transaction.failure[1].kind is UNKNOWN
