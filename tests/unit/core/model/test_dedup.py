"""R23, R24: which outcomes the deduplication table keeps, for how long, and within which size limit."""

from __future__ import annotations

import struct

import pytest
from unit.core.builders import version

from kvclient.wire.values import VERSION_BYTES
from kvnode.core.model.dedup import (
    AHEAD_MS,
    APPLIED,
    ENTRIES_MAX,
    EVICT_AFTER_MS,
    KEEP_AFTER_DEADLINE_MS,
    KEPT_LATE_MAX,
    NO_VERSION_PADDED,
    REFUSED,
    UNCHANGED,
    Completed,
    DedupTable,
    completed,
    ends_ms,
)

A, B = b"session-", b"another-"


def done(deadline_ms: int = 1000, result: int = APPLIED, number: int = 1, issued_ms: int = 1) -> Completed:
    return completed(result, issued_ms, deadline_ms, version(number))


def dedup_table(*entries: tuple[bytes, int, int, Completed]) -> DedupTable:
    table = DedupTable()
    for series, first_incomplete, sequence, outcome in entries:
        table.record(series, first_incomplete, sequence, outcome)
    table.invariants()
    return table


def test_only_recorded_operations_are_found() -> None:
    """R23."""
    table = dedup_table((A, 3, 5, done()))
    assert table.find(A, 5) == done()
    assert table.find(A, 4) is None
    assert table.find(B, 5) is None


def test_an_outcome_keeps_its_version_and_issue_time() -> None:
    outcome = done(number=3, issued_ms=77)
    assert (outcome.result, outcome.deadline_ms) == (APPLIED, 1000)
    assert (done(number=3, issued_ms=77).version, done(number=3, issued_ms=77).issued_ms) == (version(3), 77)
    assert completed(REFUSED, 7, 9).version == NO_VERSION_PADDED
    assert len(NO_VERSION_PADDED) == VERSION_BYTES


def test_only_operations_below_the_first_incomplete_sequence_are_acknowledged() -> None:
    """R23."""
    table = dedup_table((A, 3, 5, done()))
    assert table.is_acknowledged(A, 2)
    assert not table.is_acknowledged(A, 3)
    assert not table.is_acknowledged(B, 2)


def test_recording_drops_exactly_the_acknowledged_outcomes() -> None:
    """R23: this is the garbage collection of RIFL."""
    table = dedup_table((A, 1, 1, done()), (A, 1, 2, done()), (B, 1, 1, done()), (A, 2, 3, done()))
    assert table.find(A, 1) is None
    assert table.find(A, 2) == table.find(A, 3) == table.find(B, 1) == done()
    assert table.size == 3


def test_the_first_incomplete_sequence_never_decreases() -> None:
    """R23: a delayed attempt carries an outdated number."""
    table = dedup_table((A, 4, 6, done()), (A, 1, 5, done()))
    assert table.is_acknowledged(A, 3)
    assert table.find(A, 5) is not None


def test_an_entry_inherits_the_latest_deadline_of_those_it_replaces() -> None:
    """R24: otherwise a delayed attempt could arrive after the sequence number that rejects it has expired."""
    table = dedup_table((A, 1, 1, done(9000)), (A, 1, 2, done(500)), (A, 3, 3, done(700)))
    assert table.find(A, 3) == done(9000)
    table.expire(700 + KEEP_AFTER_DEADLINE_MS)
    assert table.is_acknowledged(A, 1)


def test_an_earlier_deadline_is_not_inherited() -> None:
    assert dedup_table((A, 1, 1, done(500)), (A, 2, 2, done(700))).find(A, 2) == done(700)


def test_recording_one_operation_again_does_not_count_it_twice() -> None:
    table = dedup_table((A, 1, 1, done()), (A, 1, 1, done(result=UNCHANGED)))
    assert table.size == 1


@pytest.mark.parametrize(("ballot_ms", "stays"), [(0, True), (60_999, True), (61_000, False), (10**9, False)])
def test_an_entry_is_dropped_only_by_a_ballot_60_s_past_its_deadline(ballot_ms: int, stays: bool) -> None:
    """R24."""
    table = dedup_table((A, 1, 1, done(1000)))
    table.expire(ballot_ms)
    table.invariants()
    assert (table.find(A, 1) is not None) is stays
    assert table.size == stays


def test_the_first_incomplete_sequence_expires_with_the_last_entry_of_its_series() -> None:
    """R24."""
    table = dedup_table((A, 5, 5, done(1000)), (A, 5, 6, done(2000)))
    table.expire(1000 + KEEP_AFTER_DEADLINE_MS)
    assert table.find(A, 5) is None
    assert table.is_acknowledged(A, 4)
    table.expire(2000 + KEEP_AFTER_DEADLINE_MS)
    assert not table.is_acknowledged(A, 4)
    assert table.encode() == b""


def full() -> DedupTable:
    return dedup_table(*((A, 1, sequence, done(issued_ms=sequence)) for sequence in range(1, ENTRIES_MAX + 1)))


def test_a_table_holds_1024_entries_and_evicts_the_earliest_issued() -> None:
    """R24."""
    table = full()
    assert table.make_room(B, 1, 0, 3000)
    table.invariants()
    assert table.size == ENTRIES_MAX - 128
    assert (table.find(A, 128), table.find(A, 129)) == (None, done(issued_ms=129))
    assert table.may_have_forgotten(128, 1000, 900)
    assert not table.may_have_forgotten(129, 1000, 900)
    assert not table.may_have_forgotten(128, 1001, 900)


def test_no_outcome_is_evicted_within_half_a_second() -> None:
    """R24: otherwise queued operations would be rejected too, and one wrong clock could block all clients."""
    table = full()
    assert not table.make_room(B, 1, 0, EVICT_AFTER_MS + 1)
    assert table.make_room(B, 1, 0, EVICT_AFTER_MS + 3)
    assert table.size == ENTRIES_MAX - 2
    assert not table.may_have_forgotten(3, 1000, 3)


@pytest.mark.slow
def test_future_dated_operations_fill_at_most_half_of_the_table() -> None:
    """R24: they cannot be evicted before their issue time, and would block the key until then."""
    table, ahead_ms = DedupTable(), AHEAD_MS + 2
    for number in range(ENTRIES_MAX):
        series = b"%08d" % number
        if table.make_room(series, 1, ahead_ms, 1):
            table.record(series, 1, 1, done(10**9, issued_ms=ahead_ms))
    assert table.size == ENTRIES_MAX // 2
    for now_ms in range(1, 2 * ENTRIES_MAX):
        series = b"now %04d" % now_ms
        assert table.make_room(series, 1, now_ms, now_ms)
        table.record(series, 1, 1, done(10**9, issued_ms=now_ms))
    table.invariants()


def test_a_series_evicts_only_outcomes_older_than_its_own() -> None:
    """R24: more of its operations may be in flight, and it frees space itself as it advances."""
    table = full()
    assert not table.make_room(A, 1, 0, 10**6)
    others = dedup_table(
        *((B, 1, 1, done(issued_ms=500)), *((A, 1, n, done(issued_ms=n)) for n in range(1, ENTRIES_MAX)))
    )
    assert others.make_room(B, 1, 0, 10**6)
    assert (others.find(A, 128), others.find(A, 129)) == (None, done(issued_ms=129))


def test_outcomes_within_their_deadline_do_not_displace_late_ones() -> None:
    table = dedup_table(*((A, 1, sequence, done(sequence)) for sequence in range(1, 200)))
    table.expire(KEPT_LATE_MAX + 1)
    assert table.size == 199


def test_the_newest_late_outcomes_are_kept() -> None:
    table = dedup_table(*((A, 1, sequence, done(sequence)) for sequence in reversed(range(1, 200))))
    table.expire(150)
    assert [sequence for sequence in range(1, 200) if table.find(A, sequence)] == list(range(150 - KEPT_LATE_MAX, 200))
    assert table.forgot_until_ms == 149 - KEPT_LATE_MAX


def test_a_nearly_full_table_drops_outcomes_at_their_deadline_and_records_that() -> None:
    """R24: an operation with such a deadline is no longer reported as "not applied"."""
    table = dedup_table(*((A, 1, sequence, done(sequence)) for sequence in range(1, ENTRIES_MAX)))
    table.expire(50)
    assert (table.find(A, 49), table.find(A, 50)) == (None, done(50))
    assert table.may_have_forgotten(1, 49, 50)
    assert not table.may_have_forgotten(1, 50, 51)
    assert not table.may_have_forgotten(1, 49, 49), "an operation within its deadline cannot have expired"


def test_the_record_of_dropped_outcomes_lasts_while_a_retry_may_arrive() -> None:
    """R24, R35: after that, the tombstone of a deleted key can be purged."""
    table = dedup_table(*((A, 1, sequence, done()) for sequence in range(1, KEPT_LATE_MAX + 2)))
    table.expire(1001)
    assert table.size == KEPT_LATE_MAX
    assert ends_ms(table.encode()) == 1000 + KEEP_AFTER_DEADLINE_MS
    again = DedupTable.decode(table.encode())
    assert again.may_have_forgotten(1, 1000, 1001)
    again.expire(ends_ms(table.encode()))
    assert again.encode() == b""


def test_an_old_format_entry_without_an_issue_time_uses_its_deadline() -> None:
    """Its issue time is zero on disk, and it is not evicted before its deadline."""
    old = struct.pack(">8sQQBQ44s", A, 2, 3, APPLIED, 1000, version(9))
    table = DedupTable.decode(old)
    assert table.encode() == old
    found = table.find(A, 3)
    assert found
    assert (found.version, found.issued_ms) == (version(9), 1000)


def test_a_full_table_has_space_for_a_series_that_advances() -> None:
    """R24: dropping the acknowledged outcomes frees the space."""
    table = full()
    assert table.make_room(A, 2, 0, 900)
    table.record(A, 2, ENTRIES_MAX + 1, done())
    table.invariants()
    assert table.size == ENTRIES_MAX


@pytest.mark.parametrize("deadlines", [(), (5,), (9, 5, 7), (5, 7, 9)])
def test_a_table_ends_with_its_latest_deadline(deadlines: tuple[int, ...]) -> None:
    """R24, R35: a purge reads that time from the encoded table."""
    table = DedupTable()
    for at, deadline_ms in enumerate(deadlines):
        table.record(bytes([at + 1]) * 8, 1, 1, completed(APPLIED, 1, deadline_ms))
    assert ends_ms(table.encode()) == (max(deadlines) + KEEP_AFTER_DEADLINE_MS if deadlines else 0)
