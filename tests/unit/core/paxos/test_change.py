"""R14-R17, R23-R24, R63: how the change function transforms a key, and which results need no accept."""

from __future__ import annotations

import pytest
from unit.core.builders import MS, ballot, cas, create, delete, entry, eventual, operation, put, record, version

from kvclient.wire.client_messages import CHECK_NONE
from kvclient.wire.values import NO_BASE_BALLOT, NO_VERSION, Version, body_content, body_times, body_version
from kvnode.core.model import dedup
from kvnode.core.model.dedup import KEEP_AFTER_DEADLINE_MS, KEPT_LATE_MAX, Completed, DedupTable, completed
from kvnode.core.model.edit import Edit
from kvnode.core.model.hlc import writer_id
from kvnode.core.model.operation import APPLIED, CONFLICT, NOT_APPLIED, UNKNOWN, VALUE, Operation, Result
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, Entry, Record
from kvnode.core.model.version import version_eventual, version_successor
from kvnode.core.paxos.change import Change, apply

BALLOT = ballot(9)
BASE = record(3, b"old")


def run(
    *operations: Operation, base: Record = BASE, entry: Entry = NO_ENTRY, now_ms: int = MS, at_ms: int | None = None
) -> Change:
    return apply(BALLOT if at_ms is None else ballot(9, ms=at_ms), base, entry, list(operations), now_ms)


def decode_table(change: Change) -> DedupTable:
    made = DedupTable.decode(change.record.dedup_table)
    made.invariants()
    return made


def remembered(*entries: tuple[int, int, Completed]) -> Record:
    made = DedupTable()
    for first_incomplete, sequence, outcome in entries:
        made.record(b"s" * 8, first_incomplete, sequence, outcome)
    return BASE._replace(dedup_table=made.encode())


# -- Reads


def test_a_read_keeps_the_base_and_needs_no_accept() -> None:
    """R7, R17."""
    change = run(operation())
    assert change.record == BASE
    assert change.results == [Result(VALUE, body=BASE.body)]
    assert not change.needs_accept


@pytest.mark.parametrize("base", [NO_RECORD, record(3, b"")])
def test_a_read_of_an_absent_or_deleted_key_returns_nothing_and_writes_nothing(base: Record) -> None:
    change = run(operation(), base=base)
    assert body_content(change.results[0].body) == b""
    assert change.record == base
    assert not change.needs_accept


# -- Overlay


def test_a_fold_takes_the_entrys_value_and_timestamp_and_the_records_base_ballot() -> None:
    """R7, R15."""
    change = run(operation(), entry=entry(3, 5, b"e", expires_at_ms=MS + 10**6))
    assert change.record.content == b"\x00e"
    assert change.record.expires_at_ms == MS + 10**6
    assert change.record.version == Version(ballot(3) + eventual(3, 5)[28:])
    assert change.results[0].body == change.record.body
    assert change.needs_accept


def test_a_fold_into_an_absent_key_keeps_the_entrys_version() -> None:
    """R7."""
    change = run(operation(), base=NO_RECORD, entry=entry(0, 5))
    assert change.record.version == eventual(0, 5)
    assert change.record.version[:28] == NO_BASE_BALLOT


def test_a_fold_keeps_the_dedup_table() -> None:
    """R15, R24, C14: otherwise the retry of an applied create would be reported as not applied."""
    base = remembered((1, 1, completed(dedup.APPLIED, MS, MS + 5000, version(3))))
    change = run(operation(create(), attempt=2), base=base, entry=entry(3, 5))
    assert change.results[0].kind == APPLIED
    assert change.results[0].version == version(3)


def test_operations_see_the_folded_value() -> None:
    change = run(operation(cas(BASE.version)), operation(create(), sequence=2), base=BASE, entry=entry(3, 5, b"e"))
    assert [result.kind for result in change.results] == [CONFLICT, CONFLICT]
    assert body_content(change.results[0].body) == b"\x00e"


def test_a_folded_delete_leaves_the_key_absent() -> None:
    """R34."""
    change = run(operation(), operation(create()), entry=entry(3, 5, b""))
    assert body_content(change.results[0].body) == b""
    assert change.results[1].kind == APPLIED


# -- Expiry (R63)


@pytest.mark.parametrize(("expires_at_ms", "is_expired"), [(MS - 1, True), (MS, True), (MS + 1, False), (0, False)])
def test_a_value_expires_when_the_ballot_time_reaches_its_expiry(expires_at_ms: int, is_expired: bool) -> None:
    """R63: expiry depends on the ballot's time, not on a clock, and is a change with a new version."""
    change = run(operation(), base=record(3, b"old", expires_at_ms), now_ms=MS + 10**6)
    assert change.record.is_tombstone is is_expired
    assert change.needs_accept is is_expired
    assert change.record.version == (version_successor(version(3)) if is_expired else version(3))
    assert bool(body_content(change.results[0].body)) is not is_expired


def test_a_tombstone_does_not_expire_again() -> None:
    assert not run(operation(), base=record(3, b"", 1)).needs_accept


def test_changes_after_an_expiry_are_later_than_its_tombstone() -> None:
    """R7: each change of the round has its own version."""
    change = run(operation(create()), base=record(3, b"old", 1))
    assert change.results[0].version == version(9, 1)


def test_a_folded_entry_can_itself_be_expired() -> None:
    change = run(operation(), entry=entry(3, 5, expires_at_ms=MS))
    assert change.record.is_tombstone
    assert eventual(3, 5) < change.record.version < eventual(3, 6)


def test_a_successor_is_no_version_that_its_writer_issues_after_a_restart() -> None:
    """R109, R3: not even with the same timestamp, and however often the value is touched."""
    node_id, at = 0x1234_5678_9A00_0000, version(3)[:28]
    written = version_eventual(at, 99, writer_id(node_id, 1))
    assert version_successor(written) > version_eventual(at, 99, writer_id(node_id, 0xFFFF) | 0xFF)


@pytest.mark.reaches("successor-within-round")
def test_a_touch_between_two_puts_of_one_round_keeps_the_versions_rising() -> None:
    """R7, R109."""
    touch = Edit(CHECK_NONE, NO_VERSION, b"", MS + 9000, keeps_content=True)
    steps = (touch, put(), touch, put())
    change = run(*[operation(step, sequence=1 + at) for at, step in enumerate(steps)])
    versions = [BASE.version] + [result.version for result in change.results]
    assert versions == sorted(set(versions))


def test_a_write_takes_its_expiry_and_creation_time_from_the_operation() -> None:
    """R16, R63: both are fixed before the first attempt."""
    change = run(operation(put(b"x", MS + 77)))
    assert body_times(change.record.body) == (MS + 77, MS)


# -- Versions within a batch (R7, R14)


def test_each_operation_of_a_batch_has_its_own_version_in_order() -> None:
    """R7, R14."""
    change = run(operation(put(b"a")), operation(delete(), sequence=2), operation(), operation(put(b"b"), sequence=3))
    assert [result.version for result in change.results] == [version(9), version(9, 1), NO_VERSION, version(9, 2)]
    assert body_content(change.results[2].body) == b"", "the read between sees the delete"
    assert change.record.version == version(9, 2)
    assert change.record.content == b"\x00b"


def test_an_operation_sees_the_previous_operation_of_its_batch() -> None:
    change = run(operation(put(b"a")), operation(cas(version(9)), sequence=2), operation(cas(version(9)), sequence=3))
    assert [result.kind for result in change.results] == [APPLIED, APPLIED, CONFLICT]
    assert body_version(change.results[2].body) == version(9, 1)


# -- Preconditions


@pytest.mark.parametrize(
    ("base", "step"),
    [
        (BASE, create()),
        (BASE, cas(version(2))),
        (BASE, cas(version(3, 1))),
        (BASE, cas(NO_VERSION)),
        (BASE, delete(version(2))),
        (NO_RECORD, cas(version(3))),
        (NO_RECORD, cas(NO_VERSION)),
        (record(3, b""), cas(version(3))),
        (record(3, b""), delete(version(3))),
        (record(3, b"old", 1), cas(version(3))),
    ],
)
def test_a_failed_precondition_is_a_conflict_that_returns_the_current_value(base: Record, step: object) -> None:
    """An unparsable ETag is a mismatch; a deleted or expired key has no ETag."""
    change = run(operation(step), base=base)  # type: ignore[arg-type]
    assert change.results[0].kind == CONFLICT
    is_there = bool(base.content) and not base.expires_at_ms
    assert body_content(change.results[0].body) == (base.content if is_there else b"")


@pytest.mark.parametrize(
    ("base", "step"),
    [
        (BASE, cas(version(3))),
        (BASE, delete(version(3))),
        (BASE, put()),
        (NO_RECORD, create()),
        (record(3, b""), create()),
        (record(3, b"old", 1), create()),
    ],
)
def test_a_write_whose_precondition_holds_is_applied_and_recorded(base: Record, step: object) -> None:
    """R23: "applied" is always recorded."""
    change = run(operation(step), base=base)  # type: ignore[arg-type]
    result = change.results[0]
    assert result.kind == APPLIED
    assert result.version == change.record.version
    assert decode_table(change).find(b"s" * 8, 1) == completed(dedup.APPLIED, MS, MS + 5000, result.version)
    assert change.needs_accept


# -- Recorded outcomes (R23)


@pytest.mark.parametrize("step", [create(), cas(version(2))])
def test_a_rejected_first_attempt_needs_no_accept_and_is_not_recorded(step: object) -> None:
    """R17, R23."""
    change = run(operation(step))  # type: ignore[arg-type]
    assert not change.needs_accept
    assert change.record == BASE


@pytest.mark.parametrize("was_proposed", [True, False])
@pytest.mark.parametrize("step", [create(), cas(version(2))])
def test_a_rejected_retry_is_proposed_and_recorded(step: object, was_proposed: bool) -> None:
    """R23: an earlier attempt may be in flight, and could otherwise be applied after the client got the rejection."""
    made = operation(step, attempt=1 if was_proposed else 2)  # type: ignore[arg-type]
    made.was_proposed = was_proposed
    change = run(made)
    assert change.needs_accept
    assert change.record.body == BASE.body, "a failed check keeps the version"
    assert decode_table(change).find(b"s" * 8, 1) == completed(dedup.REFUSED, MS, MS + 5000)


def test_an_empty_value_is_not_a_tombstone() -> None:
    """R34: content that consists of only a type tag is a value."""
    assert not run(operation(put(b""))).record.is_tombstone


@pytest.mark.parametrize("base", [NO_RECORD, record(3, b""), record(3, b"expired", 1)])
def test_an_unconditional_delete_always_writes_a_tombstone_at_its_ballot(base: Record) -> None:
    """R110."""
    change = run(operation(delete()), base=base)
    assert change.needs_accept
    assert change.record.is_tombstone
    assert change.results == [Result(APPLIED, change.record.version)]
    assert change.record.version.startswith(BALLOT)


def test_a_retried_rejection_on_an_absent_key_is_recorded_in_a_tombstone() -> None:
    """R23: the deduplication table needs a record to hold it."""
    change = run(operation(cas(version(3)), attempt=2), base=NO_RECORD)
    assert change.needs_accept
    assert change.record.is_tombstone
    assert decode_table(change).find(b"s" * 8, 1) == completed(dedup.REFUSED, MS, MS + 5000)


def test_recording_advances_the_first_incomplete_sequence() -> None:
    base = remembered((1, 1, completed(dedup.APPLIED, MS, MS + 5000, version(3))))
    assert decode_table(run(operation(put(), sequence=2, first_incomplete=2), base=base)).is_acknowledged(b"s" * 8, 1)


# -- Retries


@pytest.mark.parametrize(
    ("known", "kind", "expected"),
    [
        (dedup.APPLIED, APPLIED, version(3)),
        (dedup.UNCHANGED, APPLIED, BASE.version),
        (dedup.REFUSED, CONFLICT, NO_VERSION),
    ],
)
@pytest.mark.parametrize("attempt", [1, 2])
def test_a_retry_returns_its_recorded_outcome_without_running_again(
    known: int, kind: str, expected: Version, attempt: int
) -> None:
    """R18, R23: this includes a first attempt that arrives after the second."""
    base = remembered((1, 1, completed(known, MS, MS + 5000, version(3))))
    change = run(operation(put(), attempt=attempt), base=base)
    assert change.results[0].kind == kind
    assert change.results[0].version == expected
    assert change.record == base
    assert change.needs_accept


def test_a_retry_past_its_deadline_still_gets_its_recorded_outcome() -> None:
    """R24."""
    base = remembered((1, 1, completed(dedup.APPLIED, MS, MS + 10, version(3))))
    change = run(operation(put(), attempt=2, deadline_ms=MS + 10), base=base, at_ms=MS + 30_000)
    assert change.results[0].kind == APPLIED


@pytest.mark.reaches("operation-already-completed")
def test_an_operation_below_the_first_incomplete_sequence_is_never_run() -> None:
    """R23: the client has already received its result."""
    base = remembered((5, 5, completed(dedup.APPLIED, MS, MS + 5000, version(3))))
    change = run(operation(put(), sequence=4), base=base)
    assert change.results[0].kind == UNKNOWN
    assert change.results[0].code == "answered"
    assert change.record == base
    assert not change.needs_accept


def test_two_attempts_in_one_batch_have_one_effect() -> None:
    """R23."""
    change = run(operation(put(b"a")), operation(put(b"a"), attempt=2))
    assert [result.version for result in change.results] == [version(9), version(9)]
    assert change.record.version == version(9)


# -- Deadlines (R24)


@pytest.mark.parametrize(("now_ms", "at_ms"), [(MS + 101, MS), (MS, MS + 101)])
@pytest.mark.reaches("first-attempt-late")
def test_a_first_try_that_is_late_by_ballot_or_clock_is_rejected_without_an_accept(now_ms: int, at_ms: int) -> None:
    """R24."""
    change = run(operation(put(), deadline_ms=MS + 100), now_ms=now_ms, at_ms=at_ms)
    assert change.results[0].kind == NOT_APPLIED
    assert change.results[0].code == "deadline-exceeded"
    assert change.results[0].is_final
    assert not change.needs_accept
    assert change.record == BASE


def test_an_operation_runs_until_its_deadline() -> None:
    assert run(operation(put(), deadline_ms=MS + 100), now_ms=MS + 100, at_ms=MS + 100).results[0].kind == APPLIED


@pytest.mark.parametrize("was_proposed", [True, False])
@pytest.mark.reaches("late-retry-rejected")
def test_a_late_retry_is_finally_rejected_by_an_identity_round(was_proposed: bool) -> None:
    """R24: once that ballot is chosen, no round can run the operation any more."""
    made = operation(put(), attempt=1 if was_proposed else 2, deadline_ms=MS + 100)
    made.was_proposed = was_proposed
    change = run(made, at_ms=MS + 101)
    assert change.results[0] == Result(NOT_APPLIED, code="deadline-exceeded", is_final=True)
    assert change.needs_accept
    assert change.record == BASE


@pytest.mark.parametrize("was_proposed", [True, False])
@pytest.mark.reaches("retry-late-by-local-clock")
def test_a_retry_that_is_late_only_by_the_local_clock_stays_in_doubt(was_proposed: bool) -> None:
    """R24: a node whose clock is behind can still run an earlier attempt, so "not applied" would be wrong.

    It would use a higher ballot whose time is before the deadline.
    """
    made = operation(put(), attempt=1 if was_proposed else 2, deadline_ms=MS + 100)
    made.was_proposed = was_proposed
    change = run(made, now_ms=MS + 101, at_ms=MS + 100)
    assert change.results[0].kind == UNKNOWN
    assert change.results[0].code == "in doubt"
    later = run(operation(put(), deadline_ms=MS + 100), now_ms=MS, at_ms=MS + 100, base=change.record)
    assert later.results[0].kind == APPLIED


@pytest.mark.parametrize(
    ("ms", "kind"), [(MS + 100 + KEEP_AFTER_DEADLINE_MS - 1, NOT_APPLIED), (MS + 100 + KEEP_AFTER_DEADLINE_MS, UNKNOWN)]
)
def test_a_retry_is_unknown_once_its_outcome_may_have_expired(ms: int, kind: str) -> None:
    """R24."""
    assert run(operation(put(), attempt=2, deadline_ms=MS + 100), at_ms=ms).results[0].kind == kind


def test_an_outcome_expires_by_ballot_time_and_not_by_the_clock() -> None:
    """R24."""
    base = remembered((1, 1, completed(dedup.APPLIED, MS, MS, version(3))))
    kept = run(operation(), base=base, now_ms=MS + 10**9)
    assert decode_table(kept).size == 1
    dropped = run(operation(), base=base, now_ms=MS, at_ms=MS + KEEP_AFTER_DEADLINE_MS)
    assert decode_table(dropped).size == 0


def test_a_round_serves_a_read_past_its_deadline() -> None:
    assert run(operation(deadline_ms=0)).results[0].kind == VALUE


# -- The size limit of the deduplication table (R24)

CLIENT = b"a" * 8


def filled(count: int, *, issued_ms: int = MS - 2000, deadline_ms: int = MS + 10**6, are_many: bool = True) -> Record:
    """Return a base record whose deduplication table holds `count` outcomes with increasing issue times."""
    made = DedupTable()
    for number in range(1, count + 1):
        series = number.to_bytes(8, "big") if are_many else CLIENT
        outcome = completed(dedup.APPLIED, issued_ms + number // 100, deadline_ms, version(3))
        made.record(series, 1, number, outcome)
    return BASE._replace(dedup_table=made.encode())


FULL = filled(dedup.ENTRIES_MAX)


def test_a_full_dedup_table_evicts_the_earliest_outcomes() -> None:
    change = run(operation(put()), base=FULL)
    assert change.results[0].kind == APPLIED
    dedup_table = decode_table(change)
    assert dedup_table.size == dedup.ENTRIES_MAX - dedup.ENTRIES_MAX // 8 + 1
    assert dedup_table.find((1).to_bytes(8, "big"), 1) is None
    assert dedup_table.find(dedup.ENTRIES_MAX.to_bytes(8, "big"), dedup.ENTRIES_MAX)


@pytest.mark.parametrize(
    ("attempt", "kind", "code"),
    [
        pytest.param(1, NOT_APPLIED, "overloaded", marks=pytest.mark.reaches("first-attempt-behind-eviction")),
        (2, UNKNOWN, "crowded out"),
        (3, UNKNOWN, "crowded out"),
    ],
)
def test_an_evicted_operation_is_never_rerun_and_its_retry_is_unknown(attempt: int, kind: str, code: str) -> None:
    """R21, R24: for a first attempt, "not applied" covers only that attempt."""
    base = run(operation(put()), base=FULL).record
    retry = operation(put(b"twice"), series=(1).to_bytes(8, "big"), attempt=attempt, deadline_ms=MS + 10**6)
    retry.created_at_ms = MS - 2000
    change = run(retry, base=base)
    assert (change.results[0].kind, change.results[0].code) == (kind, code)
    assert change.record.body == base.body
    late = run(retry, base=base, at_ms=MS + 10**6 + 1).results[0]
    assert (late.kind, late.code) == (
        (NOT_APPLIED, "deadline-exceeded") if attempt == 1 else (UNKNOWN, "too late to tell")
    )


@pytest.mark.reaches("deduplication-table-full")
def test_a_table_full_of_recent_outcomes_rejects_new_operations_as_overloaded() -> None:
    """R24: evicting them would also reject queued operations. A first try was never proposed, so it needs no accept."""
    change = run(operation(put()), base=filled(dedup.ENTRIES_MAX, issued_ms=MS - 400))
    assert (change.results[0].kind, change.results[0].code) == (NOT_APPLIED, "overloaded")
    assert not change.results[0].is_final
    assert not change.needs_accept


@pytest.mark.parametrize("was_proposed", [True, False])
def test_rejecting_a_retry_as_overloaded_needs_an_accept(was_proposed: bool) -> None:
    """R17, R21: otherwise a later round could adopt and apply an earlier Accept that one replica holds."""
    made = operation(put(), attempt=1 if was_proposed else 2)
    made.was_proposed = was_proposed
    change = run(made, base=filled(dedup.ENTRIES_MAX, issued_ms=MS - 400))
    assert change.results[0].code == "overloaded"
    assert not change.results[0].is_final
    assert change.needs_accept


def test_a_full_dedup_table_still_serves_reads_and_known_retries() -> None:
    base = filled(dedup.ENTRIES_MAX, are_many=False)
    change = run(operation(), operation(put(), series=CLIENT, sequence=7, attempt=2), base=base)
    assert [result.kind for result in change.results] == [VALUE, APPLIED]


@pytest.mark.parametrize(("count", "is_kept"), [(KEPT_LATE_MAX, True), (KEPT_LATE_MAX + 1, False)])
def test_outcomes_are_kept_past_their_deadline_only_while_they_are_few(count: int, is_kept: bool) -> None:
    """R24: a late retry gets the operation's outcome or UNKNOWN, but never a false "not applied"."""
    change = run(operation(), base=filled(count, deadline_ms=MS + 100), at_ms=MS + 101)
    assert decode_table(change).size == KEPT_LATE_MAX
    retry = operation(put(), series=(1).to_bytes(8, "big"), attempt=2, deadline_ms=MS + 100)
    asked = run(retry, base=change.record, at_ms=MS + 200).results[0]
    assert asked.kind == (APPLIED if is_kept else UNKNOWN)
    later = operation(put(), series=CLIENT, attempt=2, deadline_ms=MS + 101)
    assert run(later, base=change.record, at_ms=MS + 200).results[0].kind == NOT_APPLIED, "this one cannot have expired"


# -- Several steps, applied all or nothing


def test_the_steps_of_a_transaction_make_one_change() -> None:
    """R57."""
    change = run(operation(put(b"a"), put(b"b"), put(b"c")))
    assert change.results[0].version == change.record.version == version(9)
    assert change.record.content == b"\x00c"
    assert decode_table(change).size == 1


@pytest.mark.parametrize(
    "steps", [(put(b"a"), create()), (create(), put(b"a")), (put(b"a"), cas(version(2))), (delete(), cas(version(3)))]
)
def test_a_transaction_with_one_failed_precondition_changes_nothing(steps: tuple[object, ...]) -> None:
    """R57: the steps are applied all or nothing."""
    change = run(operation(*steps))  # type: ignore[arg-type]
    assert change.results[0].kind == CONFLICT
    assert change.results[0].body == BASE.body
    assert change.record == BASE


def test_an_unparsable_etag_fails_even_after_a_write_in_the_same_transaction() -> None:
    """An unparsable ETag is an empty version, which must not match the empty version of an absent key."""
    change = run(operation(put(b"a"), cas(NO_VERSION)), base=NO_RECORD)
    assert change.results[0].kind == CONFLICT
    assert change.record == NO_RECORD


def test_a_step_sees_the_effects_of_earlier_steps() -> None:
    change = run(operation(delete(version(3)), create(b"x")))
    assert change.results[0].kind == APPLIED
    assert change.record.content == b"\x00x"


def test_a_transaction_that_creates_and_deletes_a_key_writes_a_tombstone() -> None:
    change = run(operation(create(b"x"), delete()), base=NO_RECORD)
    assert change.record.is_tombstone
    assert change.results[0].version == version(9)


def test_the_change_function_is_deterministic() -> None:
    """R16: it may run several times."""
    work = [operation(put(b"a")), operation(create(), sequence=2, attempt=2), operation()]
    assert run(*work, entry=entry(3, 5)) == run(*work, entry=entry(3, 5))
