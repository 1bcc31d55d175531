"""R54, R55: the state that a multi-key transaction leaves at its primary, and what later status checks report."""

from __future__ import annotations

import random

import pytest
from unit.core.builders import MS, ballot, create, put, record

from kvclient.wire.client_messages import CHECK_ABSENT, CHECK_NONE
from kvclient.wire.values import NO_VERSION, TOMBSTONE, body_pack
from kvnode.core.model.dedup import ENTRIES_MAX, KEEP_AFTER_DEADLINE_MS, DedupTable, ends_ms
from kvnode.core.model.edit import Edit
from kvnode.core.model.operation import APPLIED, CONFLICT, FENCED, UNKNOWN, Operation, Result, TxnStep
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, Record
from kvnode.core.paxos import change
from kvnode.core.txn.coordinator import Next, TxnStateMachine
from kvnode.core.txn.participant import (
    RUN_MAX,
    CheckTxnStatus,
    CommitPrimary,
    DropCommitRecords,
    Prewrite,
    ResolveIntent,
    first_run,
)

DEADLINE_MS = MS + 5000
LATE_MS = DEADLINE_MS + KEEP_AFTER_DEADLINE_MS


def run(
    base: Record, part: TxnStep | None, *steps: Edit, number: int = 1, sequence: int = 1, ms: int = MS
) -> change.Change:
    """Run one operation in a round of its own."""
    operation = Operation(steps, b"s" * 8, sequence, 2, 0, MS, ms + 5000, None, part)
    return change.apply(ballot(number, ms=ms), base, NO_ENTRY, [operation], ms)


@pytest.mark.reaches("status-check-fences")
def test_a_fence_expires_with_the_deadline_of_its_transaction() -> None:
    """R24: otherwise every primary's deduplication table would fill up, and its tombstone could never be purged."""
    fenced = run(NO_RECORD, CheckTxnStatus(first_run(1), DEADLINE_MS)).record
    assert ends_ms(fenced.dedup_table) == DEADLINE_MS + KEEP_AFTER_DEADLINE_MS


@pytest.mark.reaches("status-check-finds-no-outcome")
def test_a_commit_that_is_no_longer_on_record_is_not_reported_as_aborted() -> None:
    """R24, R55: a status check minutes later gets a result that is not final."""
    decided = run(NO_RECORD, CommitPrimary(first_run(1), MS, [b"k"]), put()).record
    dropped = run(decided, DropCommitRecords([(b"s" * 8, 1)]), number=2).record
    later = run(dropped, None, put(b"x"), number=3, sequence=2, ms=LATE_MS).record
    (status,) = run(later, CheckTxnStatus(first_run(2), DEADLINE_MS), number=4, ms=LATE_MS).results
    assert (status.kind, status.run, status.is_final) == (FENCED, RUN_MAX, False)


@pytest.mark.reaches("status-check-finds-commit")
def test_a_commit_record_outlives_the_dedup_entry() -> None:
    """R55."""
    decided = run(NO_RECORD, CommitPrimary(first_run(1), MS, [b"k"]), put()).record
    later = run(decided, None, put(b"x"), number=2, sequence=2, ms=LATE_MS).record
    assert DedupTable.decode(later.dedup_table).find(b"s" * 8, 1) is None
    assert run(later, CheckTxnStatus(first_run(1), DEADLINE_MS), number=3, ms=LATE_MS).results[0].kind is APPLIED


def test_a_primary_with_too_many_commit_records_rejects_further_commits() -> None:
    """R55: every record of the key carries the keys of all unresolved secondaries."""
    names = [random.Random(number).randbytes(1000) for number in range(300)]
    first = run(NO_RECORD, CommitPrimary(first_run(1), MS, names), put()).record
    second = run(first, CommitPrimary(first_run(1), MS, names), put(b"x"), number=2, sequence=2)
    assert (second.results[0].code, second.record.body) == ("overloaded", first.body)
    dropped = run(second.record, DropCommitRecords([(b"s" * 8, 1)]), number=3).record
    assert (
        run(dropped, CommitPrimary(first_run(2), MS, names), put(b"x"), number=4, sequence=2).results[0].kind is APPLIED
    )


@pytest.mark.slow
@pytest.mark.parametrize("series", [1, 10_000])
def test_fences_respect_the_size_limit_of_the_dedup_table(series: int) -> None:
    """R24, R55: a coordinator repeatedly crashes while running thousands of transactions with the same primary."""
    latest = NO_RECORD
    for number in range(1, 25):
        now_ms = MS + 1000 * number
        checks = [
            Operation(
                (), b"%8d" % (each % series), each, 1, 0, now_ms, now_ms, None, CheckTxnStatus(1, now_ms + 3_600_000)
            )
            for each in range(100 * number, 100 * number + 100)
        ]
        latest = change.apply(ballot(number, ms=now_ms), latest, NO_ENTRY, checks, now_ms).record
    assert DedupTable.decode(latest.dedup_table).size <= ENTRIES_MAX


@pytest.mark.reaches("retry-finds-conflict")
def test_a_conflict_at_the_primary_applies_to_every_run() -> None:
    """R55: a retry gets the same result."""
    refused = run(record(1), CommitPrimary(first_run(1), MS, [b"k"]), create(), number=2)
    assert refused.results[0].kind is CONFLICT
    again = run(refused.record, CommitPrimary(first_run(2), MS, [b"k"]), put(), number=3)
    assert again.results[0].kind is CONFLICT


@pytest.mark.parametrize(
    "status",
    [
        Result(UNKNOWN, code="in doubt"),
        pytest.param(Result(FENCED, run=RUN_MAX), marks=pytest.mark.reaches("transaction-outcome-expired")),
    ],
)
@pytest.mark.reaches("refusal-needs-status-check")
def test_a_retry_reports_a_conflict_only_if_every_run_is_known_to_be_fenced(status: Result) -> None:
    """R55: an earlier attempt may have committed."""
    transaction = TxnStateMachine(2, 2)
    assert transaction.on_prewrite_result(1, transaction.run, Result(CONFLICT)) is Next.CHECK_STATUS
    assert transaction.on_status_result(status) is Next.UNKNOWN
    assert transaction.failure is not None
    assert transaction.failure[1].kind is UNKNOWN


DELETED = Record(body_pack(record(1).version, 0, MS, TOMBSTONE), b"")
PREWRITE, COMMIT = Prewrite(1, MS, b"d" * 8, b"k"), CommitPrimary(1, MS, [b"k"])


@pytest.mark.parametrize(
    "parts",
    [
        (None, None),
        (COMMIT, COMMIT, CheckTxnStatus(1, DEADLINE_MS)),
        (PREWRITE, PREWRITE, ResolveIntent(True, 0), ResolveIntent(True, 0), PREWRITE),
    ],
    ids=["single key", "primary", "secondary"],
)
def test_every_step_and_its_retry_report_the_version_of_a_checked_key(parts) -> None:
    """R50: the client's next eventual write must exceed the tombstone."""
    latest = DELETED
    for number, part in enumerate(parts, 2):
        changed = run(latest, part, Edit(CHECK_ABSENT, NO_VERSION, b"", 0, only_checks=True), number=number)
        assert changed.results == [Result(APPLIED, DELETED.version)]
        latest = changed.record


@pytest.mark.parametrize("part", [None, COMMIT, PREWRITE])
@pytest.mark.parametrize("check", [CHECK_ABSENT, CHECK_NONE])
def test_a_check_or_locked_read_does_not_report_a_settled_tombstone(part, check) -> None:
    """R38."""
    steps = (Edit(check, NO_VERSION, b"", 0, only_checks=True),)
    operations = [Operation(steps, b"s" * 8, 1, 1, 0, MS, DEADLINE_MS, None, part)]
    settled = change.apply(ballot(2), DELETED, NO_ENTRY, operations, MS, is_settled=True)
    assert settled.results == change.apply(ballot(2), NO_RECORD, NO_ENTRY, operations, MS).results


@pytest.mark.parametrize(("primary", "is_kept"), [(b"other", True), (b"own", False), (b"", False)])
def test_an_abort_at_one_primary_spares_the_intent_of_another(primary: bytes, is_kept: bool) -> None:
    """R216: the fenced primary may hold a retry's intent, and that retry can still commit."""
    locked = run(NO_RECORD, Prewrite(first_run(2), MS, b"digested", b"own"), put()).record
    after = run(locked, ResolveIntent(False, first_run(2), primary), number=2).record
    assert (DedupTable.decode(after.dedup_table).intent is not None) == is_kept
