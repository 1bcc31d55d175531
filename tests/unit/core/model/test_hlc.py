"""R2, R3: stamps rise, no key gets a version twice, and no clock is pulled far ahead by anybody."""

from __future__ import annotations

import random

import pytest

from kvnode.core.model.hlc import HybridClock, timestamp_from_ms, timestamp_to_ms, writer_id

NOW_MS = 1_700_000_000_000
FAR_MS = NOW_MS + 7_200_000


def test_stamps_rise_while_time_stands_or_falls_a_little() -> None:
    """R2."""
    made = HybridClock(500)
    stamps = [made.issue(ms) for ms in (NOW_MS, NOW_MS, NOW_MS - 400, NOW_MS + 1)]
    assert stamps == sorted(set(stamps))


@pytest.mark.parametrize("above_ms", [NOW_MS - 9000, NOW_MS + 20, NOW_MS + 500, NOW_MS + 501, FAR_MS])
def test_a_stamp_is_greater_than_what_it_must_be_above(above_ms: int) -> None:
    """R29: whatever clock that was of."""
    above = timestamp_from_ms(above_ms) + 5
    assert HybridClock(500).issue(NOW_MS, above) == max(above + 1, timestamp_from_ms(NOW_MS))


@pytest.mark.parametrize("ahead_ms", [501, 5_000, 10**9])
def test_a_stamp_far_ahead_moves_no_clock(ahead_ms: int) -> None:
    """R2: neither when it is received, nor when a key needs one above it."""
    made = HybridClock(500)
    far = timestamp_from_ms(NOW_MS + ahead_ms)
    made.observe(far, NOW_MS)
    assert made.issue(NOW_MS, above=far) == far + 1
    assert made.issue(NOW_MS) == timestamp_from_ms(NOW_MS)


@pytest.mark.parametrize(
    ("received", "following"),
    [
        (timestamp_from_ms(NOW_MS) + 9, timestamp_from_ms(NOW_MS) + 10),
        (
            timestamp_from_ms(NOW_MS) + 0xFFFF,
            timestamp_from_ms(NOW_MS + 1),
        ),  # a full counter carries into the milliseconds
        (timestamp_from_ms(NOW_MS + 500), timestamp_from_ms(NOW_MS + 500) + 1),  # exactly max_offset ahead
        (timestamp_from_ms(NOW_MS - 400), timestamp_from_ms(NOW_MS) + 1),
    ],
)
def test_the_next_stamp_is_greater_than_the_last_and_than_what_was_received(received: int, following: int) -> None:
    """R2."""
    made = HybridClock(500)
    made.issue(NOW_MS)
    made.observe(received, NOW_MS)
    assert made.issue(NOW_MS) == following


def test_a_clock_that_was_ahead_alone_is_back_at_once() -> None:
    """R4."""
    made = HybridClock(500)
    assert timestamp_to_ms(made.issue(FAR_MS)) == FAR_MS
    assert timestamp_to_ms(made.issue(NOW_MS)) == NOW_MS


@pytest.mark.parametrize("seed", range(20))
def test_no_key_gets_a_version_twice_wherever_time_goes(seed: int) -> None:
    """R3: each is above what the key shows; some are asked for and never used, so the key does not show them."""
    rng = random.Random(seed)
    made, shown, issued = HybridClock(5), 0, set()
    for _ in range(3000):
        stamp = made.issue(NOW_MS + rng.choice((0, 1, 2, 3, 9, 10, 11, 30)), shown)
        assert stamp > shown
        assert (stamp, made.writer) not in issued
        issued.add((stamp, made.writer))
        if rng.random() < 0.3:
            shown = stamp


def test_no_life_of_a_node_stamps_as_another_did() -> None:
    """R3: whatever its clock says; nor as another node."""
    writers = [
        writer_id(node, incarnation) for node in (7 << 40, (7 << 40) + (1 << 24)) for incarnation in range(1, 99)
    ]
    assert len(set(writers)) == len(writers)
    made = HybridClock(500, writers[0])
    made.issue(FAR_MS)
    made.issue(NOW_MS)
    assert made.writer not in writers


def test_a_token_does_not_come_to_a_stamp_that_was_issued_far_ahead() -> None:
    """Simulator seed 22725."""
    made = HybridClock(100, writer_id(1 << 40, 1))
    issued = [(made.issue(ms, timestamp_from_ms(168)), made.writer) for ms in (0, 0, 68, 68)]
    assert len(set(issued)) == len(issued)
