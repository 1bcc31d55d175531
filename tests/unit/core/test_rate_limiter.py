"""The repair rate limiter: the token bucket never exceeds its rate, and the share backs off when client
latency rises.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.core.rate_limiter import DEFICIT_MAX_S, SHARE_MIN, RateLimiter


def make_limiter() -> RateLimiter:
    return RateLimiter(bytes_per_s=1000.0, operations_per_s=100.0, now_s=0.0)


def taken(limiter: RateLimiter, begin_s: float, end_s: float, size_bytes: int) -> int:
    """Request repairs every 10 ms from `begin_s` to `end_s`, and return how many were allowed."""
    return sum(
        limiter.take(begin_s + step / 100, size_bytes) for step in range(int((end_s - begin_s) * 100)) for _ in range(9)
    )


@pytest.mark.parametrize(("size_bytes", "expected"), [(1, 100), (10, 100), (100, 10), (500, 2)])
def test_the_tighter_of_the_two_rates_is_the_limit(size_bytes: int, expected: int) -> None:
    limiter = make_limiter()
    taken(limiter, 0, 2, size_bytes)
    assert taken(limiter, 2, 12, size_bytes) == pytest.approx(10 * expected, rel=0.1)


def test_a_cost_larger_than_the_bucket_is_allowed_and_delays_later_repairs() -> None:
    limiter = make_limiter()
    assert limiter.take(0.0, 5000)
    assert not limiter.take(1.0, 1)
    assert 3.8 < limiter.wait_s(1.0) < 4.0
    assert limiter.take(1.0 + limiter.wait_s(1.0), 1)


def test_received_repairs_consume_the_same_budget_as_sent_ones() -> None:
    limiter = make_limiter()
    limiter.charge(0.0, 1000)
    assert not limiter.take(0.5, 1)
    assert limiter.take(1.0, 1)


def test_received_repairs_cause_at_most_ten_seconds_of_deficit() -> None:
    limiter = make_limiter()
    for _ in range(10):
        limiter.charge(0.0, 1_000_000, 10_000)
    assert DEFICIT_MAX_S < limiter.wait_s(0.0) < DEFICIT_MAX_S + 0.1
    assert limiter.used_bytes == 10_000_000
    assert limiter.take(DEFICIT_MAX_S + 0.1, 50_000)
    limiter.charge(DEFICIT_MAX_S + 0.1, 1_000_000)
    assert 49 < limiter.wait_s(DEFICIT_MAX_S + 0.1) < 50, "the deficit from this node's own repairs is not capped"


def test_the_bucket_does_not_refill_when_time_stops_or_moves_backwards() -> None:
    limiter = make_limiter()
    limiter.take(10.0, 1000)
    assert not limiter.take(10.0, 1)
    assert not limiter.take(5.0, 1)
    assert limiter.wait_s(10.0) > 0


# Name; earlier observations and the last one, as (p99, whether repair ran); whether the share falls.
_TABLE = [
    ("as without repair", [(10, False)] * 9, (10, True), False),
    ("a little worse", [(10, False)] * 9, (14, True), False),
    ("1.6 times the baseline", [(10, False)] * 9, (16, True), True),
    ("high, but nothing was repaired", [(10, False)] * 9, (40, False), False),
    ("the noise of a fast machine", [(0.5, False)] * 9, (3, True), False),
    ("as high as it was before repair began", [(50, False)] * 30, (60, True), False),
]


@pytest.mark.parametrize(("_", "before", "last", "falls"), _TABLE)
def test_the_share_falls_when_repair_raises_latency(
    _: str, before: list[tuple[float, bool]], last: tuple[float, bool], falls: bool
) -> None:
    limiter = make_limiter()
    for now_s, (p99_ms, is_used) in enumerate([*before, last]):
        if is_used:
            limiter.take(float(now_s), 1)
        limiter.on_latency(p99_ms, 100)
    assert (limiter.share < 1.0) == falls


def test_the_share_recovers_gradually() -> None:
    limiter = make_limiter()
    limiter.on_latency(10.0, 100)
    for now_s in range(3):
        limiter.take(float(now_s), 1)
        limiter.on_latency(100.0, 100)
    low = limiter.share
    assert low < 0.2
    for now_s in range(3, 5):
        limiter.take(float(now_s), 1)
        limiter.on_latency(10.0, 100)
    assert low + 0.15 < limiter.share < 0.5


def test_half_the_share_allows_half_the_rate() -> None:
    limiter = make_limiter()
    limiter.share = 0.5
    taken(limiter, 0, 2, 1)
    assert taken(limiter, 2, 12, 1) == pytest.approx(500, rel=0.1)


def test_repair_gets_the_full_rate_without_client_traffic() -> None:
    limiter = make_limiter()
    limiter.share = SHARE_MIN
    for _ in range(10):
        limiter.on_latency(1000.0, 3)
    assert limiter.share == 1.0


def test_a_heavier_client_load_does_not_throttle_repair_permanently() -> None:
    limiter = make_limiter()
    limiter.on_latency(10.0, 100)
    for now_s in range(60):
        limiter.take(float(now_s), 1)
        limiter.on_latency(50.0, 100)
    assert limiter.share > 0.5


@given(
    st.lists(
        st.tuples(st.floats(0, 2), st.integers(0, 10_000), st.floats(0, 1000), st.integers(0, 200), st.booleans()),
        max_size=50,
    )
)
def test_the_limiter_stays_within_its_bounds(steps: list[tuple[float, int, float, int, bool]]) -> None:
    limiter, now_s, spent, allowed = make_limiter(), 0.0, 0, 0
    for elapsed_s, size_bytes, p99_ms, samples, is_observed in steps:
        now_s += elapsed_s
        if limiter.take(now_s, size_bytes):
            allowed += 1
            spent = max(spent, size_bytes)
        if is_observed:
            limiter.on_latency(p99_ms, samples)
        limiter.invariants()
    assert limiter.used_operations == allowed
    assert limiter.used_bytes <= 1000 * (now_s + 0.1) + spent
    assert allowed <= 100 * (now_s + 0.1) + 1
