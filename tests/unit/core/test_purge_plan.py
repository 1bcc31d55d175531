"""R35: the purge's next step for each kind of row, and the time at which it is due."""

from __future__ import annotations

import pytest
from unit.core.builders import MS, ballot, key_state

from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState
from kvnode.core.purge_plan import NEVER_MS, Step, due_time_ms, next_step

GRACE_MS = 1000
TOMBSTONE = key_state(committed=5, value=b"")
ANCHORED = TOMBSTONE._replace(anchored_ms=MS)
SETTLED = ANCHORED._replace(settled=True)


@pytest.mark.parametrize(
    ("row", "now_ms", "is_diverged", "step"),
    [
        (EMPTY_KEY_STATE, MS, False, Step.FORGET),
        (key_state(committed=5), MS, False, Step.FORGET),
        (TOMBSTONE._replace(accepted_ballot=ballot(6)), MS, False, Step.AWAIT_DECISION),
        (TOMBSTONE, MS, False, Step.ANCHOR),
        (ANCHORED, MS + GRACE_MS - 1, False, Step.WAIT),
        (ANCHORED, MS + GRACE_MS, False, Step.SETTLE),
        (ANCHORED, MS, True, Step.RECONCILE),
        (SETTLED, MS, False, Step.REMOVE),
        (SETTLED, MS, True, Step.RECONCILE),
    ],
)
def test_the_row_decides_the_next_step(row: KeyState, now_ms: int, is_diverged: bool, step: Step) -> None:
    assert next_step(row, now_ms, GRACE_MS, is_diverged=is_diverged) is step


@pytest.mark.parametrize(
    ("row", "due_ms"), [(key_state(committed=5), NEVER_MS), (TOMBSTONE, 0), (ANCHORED, MS + GRACE_MS), (SETTLED, 0)]
)
def test_the_row_decides_when_it_is_due(row: KeyState, due_ms: int) -> None:
    assert due_time_ms(row, GRACE_MS) == due_ms
