"""R270, R95: when each kind of row is ripe, and when the purge has work on it."""

from __future__ import annotations

import pytest
from unit.core.builders import MS, body, entry, eventual, holding, key_state, locked, record, set_with, without_elements

from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState, Record
from kvnode.core.model.version import PURGE_PLACEHOLDER
from kvnode.core.purge_plan import COMMIT_DELAY_MS, NEVER_MS, due_ms, ripe_ms

GRACE_MS, LAG_MS, HELD_MS = 10_000, 100, 1000
GRACE_ENDS_MS = MS + COMMIT_DELAY_MS + GRACE_MS
TOMBSTONE = key_state(committed=5, value=b"")


def expiring(at_ms: int) -> KeyState:
    return holding(record(3, expires_at_ms=at_ms))


@pytest.mark.parametrize(
    ("row", "expected_ms"),
    [
        (key_state(committed=5), NEVER_MS),
        (TOMBSTONE, GRACE_ENDS_MS),
        (expiring(MS + 1), GRACE_ENDS_MS),
        (expiring(GRACE_ENDS_MS + 5), GRACE_ENDS_MS + 5),
        (TOMBSTONE._replace(settled=True), 0),
        (holding(Record(PURGE_PLACEHOLDER, b"")), 0),
        (holding(locked(record(3, b""), b"")), NEVER_MS),
        (holding(Record(body(b"", eventual(3, 5000 << 16)), b"")), GRACE_ENDS_MS + 5001),
        (holding(Record(set_with("a", 1), b"")), NEVER_MS),
        (holding(Record(without_elements(set_with("a", 1)), b"")), GRACE_ENDS_MS + 1),
    ],
)
def test_the_record_decides_when_it_is_ripe(row: KeyState, expected_ms: int) -> None:
    assert ripe_ms(row, GRACE_MS) == expected_ms


@pytest.mark.parametrize(
    ("row", "expected_ms"),
    [
        (EMPTY_KEY_STATE, NEVER_MS),
        (key_state(committed=5), NEVER_MS),
        (TOMBSTONE, GRACE_ENDS_MS + LAG_MS),
        (TOMBSTONE._replace(overlay=entry(5, 1)), NEVER_MS),
        (key_state(committed=5, overlay=entry(5, 1, b"")), 0),
        (key_state(committed=5, overlay=entry(5, 1, expires_at_ms=MS + 7)), MS + 7),
        (expiring(GRACE_ENDS_MS + LAG_MS - HELD_MS), GRACE_ENDS_MS + LAG_MS),
        (expiring(GRACE_ENDS_MS + LAG_MS - HELD_MS - 1), GRACE_ENDS_MS + 2 * LAG_MS - HELD_MS - 1),
    ],
)
def test_a_value_is_due_after_its_expiry_only_if_its_removal_would_come_too_late(
    row: KeyState, expected_ms: int
) -> None:
    assert due_ms(row, GRACE_MS, LAG_MS, HELD_MS, may_lag=True) == expected_ms


def test_a_value_is_due_at_its_expiry_if_it_may_not_wait_for_a_batch() -> None:
    assert due_ms(expiring(MS + 7), GRACE_MS, LAG_MS, HELD_MS, may_lag=False) == MS + 7
