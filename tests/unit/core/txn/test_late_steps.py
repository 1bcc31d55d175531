"""R38, R54, R55: operations and transaction steps that arrive after another one has changed the key or the run."""

from __future__ import annotations

import pytest
from unit.core.builders import MS, ballot, create, delete, operation, put, record, version

from kvclient.wire import codes
from kvnode.core.model.dedup import KEEP_AFTER_DEADLINE_MS, DedupTable
from kvnode.core.model.operation import (
    ACCEPT_AGAIN,
    APPLIED,
    CONFLICT,
    FENCED,
    NOT_APPLIED,
    UNKNOWN,
    Operation,
    Result,
    identity_read,
)
from kvnode.core.model.record import NO_ENTRY, NO_RECORD
from kvnode.core.model.version import version_is_absent
from kvnode.core.paxos import change
from kvnode.core.paxos.change import LOCKED
from kvnode.core.txn.coordinator import Next, TxnStateMachine
from kvnode.core.txn.participant import RUN_MAX, CheckTxnStatus, CommitPrimary, Prewrite, first_run

DEADLINE_MS = MS + 5000
PREWRITE = Prewrite(first_run(1), MS, b"d" * 8, b"primary")
COMMIT = CommitPrimary(first_run(1), MS, [b"k"])
CHECK = CheckTxnStatus(first_run(1), DEADLINE_MS)


def step(part, *edits, sequence=1):
    return Operation(edits, b"s" * 8, sequence, 1, 0, MS, DEADLINE_MS, None, part)


def run(number, base, *operations, ms=MS, is_settled=False):
    return change.apply(ballot(number, ms=ms), base, NO_ENTRY, list(operations), ms, is_settled=is_settled)


@pytest.mark.reaches("read-finds-lock", "mutation-finds-lock", "prewrite-finds-lock")
def test_a_locked_key_serves_no_other_operation() -> None:
    locked = run(2, record(1), step(PREWRITE, put())).record
    outcome = run(3, locked, operation(), operation(put(), sequence=2), step(PREWRITE, put(), sequence=3))
    assert all(result is LOCKED for result in outcome.results)
    assert outcome.record == locked


@pytest.mark.reaches("prewrite-rejected")
def test_a_prewrite_after_its_deadline_locks_nothing() -> None:
    outcome = run(2, record(1), step(PREWRITE, put()), ms=DEADLINE_MS + 1)
    assert (outcome.results[0].kind, outcome.results[0].code) == (NOT_APPLIED, codes.DEADLINE_EXCEEDED)
    assert DedupTable.decode(outcome.record.dedup_table).intent is None


@pytest.mark.reaches("commit-record-outlives-result")
def test_a_commit_that_is_repeated_after_its_result_has_expired_changes_nothing() -> None:
    committed = run(1, NO_RECORD, step(COMMIT, put())).record
    outcome = run(2, committed, step(COMMIT, put()), ms=DEADLINE_MS + KEEP_AFTER_DEADLINE_MS)
    assert (outcome.results[0].kind, outcome.record.body, outcome.needs_accept) == (APPLIED, committed.body, True)


def committing() -> TxnStateMachine:
    transaction = TxnStateMachine(1, 2)
    assert transaction.on_prewrite_result(1, transaction.run, Result(APPLIED)) is Next.COMMIT_PRIMARY
    return transaction


@pytest.mark.reaches("status-check-finds-conflict", "primary-conflicts")
def test_a_conflict_at_the_primary_aborts_every_run_for_the_coordinator_and_for_a_status_check() -> None:
    refused, transaction = run(2, record(1), step(COMMIT, create())), committing()
    assert transaction.on_commit_result(refused.results[0]) is Next.REFUSED
    assert transaction.refused_up_to == RUN_MAX
    (status,) = run(3, refused.record, step(CHECK)).results
    assert (status.kind, status.run, status.is_final) == (FENCED, RUN_MAX, True)


@pytest.mark.reaches("prewrite-result-outdated")
def test_the_prewrite_result_of_an_earlier_run_does_not_count() -> None:
    transaction = TxnStateMachine(1, 2)
    first = transaction.run
    assert transaction.on_prewrite_result(1, first, Result(FENCED, run=first)) is Next.PREWRITE
    assert transaction.on_prewrite_result(1, first, Result(APPLIED)) is Next.WAIT
    assert transaction.on_prewrite_result(1, transaction.run, Result(APPLIED)) is Next.COMMIT_PRIMARY


@pytest.mark.reaches("commit-in-doubt", "commit-outcome-unknown")
def test_an_unknown_commit_is_checked_only_while_its_outcome_can_be_known() -> None:
    assert committing().on_commit_result(Result(UNKNOWN, code=codes.IN_DOUBT)) is Next.CHECK_STATUS
    assert committing().on_commit_result(Result(UNKNOWN, code=codes.OUTCOME_EXPIRED)) is Next.UNKNOWN


@pytest.mark.reaches("settled-tombstone-not-accepted-again")
def test_an_identity_round_does_not_propose_a_settled_tombstone() -> None:
    again = identity_read(ACCEPT_AGAIN, 0, 0, 1, lambda result: None)
    assert run(3, record(2, b""), again).needs_accept
    assert not run(3, record(2, b""), again, is_settled=True).needs_accept


def test_a_retry_that_changes_nothing_does_not_propose_a_settled_tombstone() -> None:
    retry = operation(delete(version(1)), attempt=2)
    assert run(3, record(2, b""), retry).results[0].kind is CONFLICT
    outcome = run(3, record(2, b""), retry, is_settled=True)
    assert (outcome.needs_accept, outcome.results[0].kind) == (True, CONFLICT)
    assert version_is_absent(outcome.record.version)


@pytest.mark.reaches("placeholder-replaces-settled-tombstone")
def test_a_fence_is_stored_without_the_settled_tombstone() -> None:
    outcome = run(3, record(2, b""), step(CHECK), is_settled=True)
    assert (outcome.needs_accept, outcome.results[0].kind) == (True, FENCED)
    assert version_is_absent(outcome.record.version)
