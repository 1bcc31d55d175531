"""With W = 1, a put or delete resets a counter that another region increments, if it has time to convert (R224)."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

import kvclient
from kvclient.wire.write_flags import converted_timeout_ms
from kvnode.core.eventual_write import round_trip_s_max
from scripts.harness.simulator.mutants import conversion
from scripts.harness.simulator.round_trips import Deployment

pytestmark = pytest.mark.slow

LARGE = 1_000_000
DEFAULT_RESETS = {
    "put": lambda kv, key, timeout_s: kv.put(key, 0, timeout=timeout_s),
    "delete": lambda kv, key, timeout_s: kv.delete(key, timeout=timeout_s),
}
RESETS = DEFAULT_RESETS | {
    "quorum put": lambda kv, key, timeout_s: kv.put(key, 0, consistency="quorum", timeout=timeout_s),
}
OFFSETS = (0.55, 0.7, 0.85)
"""When a reset begins, in round trips after an increment. R224 applies from 0.5 on, when the proposal has arrived."""


def outcomes(round_trip_s: float, timeout_s: float, resets=RESETS) -> Counter:
    """Reset busy counters of zone b from zone a, and count the resets that are applied, are lost or fail."""
    deployment = Deployment(round_trip_s, w=1)
    cases = {f"{name}/{offset}": (call, offset) for name, call in resets.items() for offset in OFFSETS}
    is_busy = {key: asyncio.Event() for key in cases}
    is_acknowledged = {}

    async def reset(kv, key):
        call, offset = cases[key]
        await is_busy[key].wait()
        await asyncio.sleep(offset * round_trip_s)
        try:
            await call(kv, key, timeout_s)
            is_acknowledged[key] = True
        except kvclient.KvError:
            is_acknowledged[key] = False

    async def count(kv, key):
        await asyncio.sleep(3)  # the nodes measure their links
        for _ in range(4):  # later increments have a cached promise, and so propose at once
            await kv.incr(key, LARGE, timeout=60)
        is_busy[key].set()
        while key not in is_acknowledged:
            await kv.incr(key, timeout=60)
        if not is_acknowledged[key]:
            return "failed"
        await asyncio.sleep(2 * round_trip_s)
        item = await kv.get(key, consistency="strong", r=3, timeout=60)
        return "lost" if item and item.value >= LARGE else "applied"

    def on_each_key(host, work):
        return deployment.client(host, lambda kv: asyncio.gather(*(work(kv, key) for key in cases)))

    async def main():
        found, _ = await asyncio.gather(on_each_key("b-client", count), on_each_key("a-client", reset))
        return Counter(found)

    return deployment.run(main())


WITHIN_THE_BOUND = [(0.03, 0.2), (0.07, 1), (0.17, 5), (0.3, 5)]
NEAR_THE_BOUND = [(0.06, 0.2), (0.15, 1), (0.43, 5)]
BEYOND_THE_BOUND = [(0.3, 1)]


@pytest.mark.parametrize(("round_trip_s", "timeout_s"), WITHIN_THE_BOUND)
def test_every_reset_is_applied_within_the_bound(round_trip_s, timeout_s) -> None:
    assert outcomes(round_trip_s, timeout_s) == {"applied": len(RESETS) * len(OFFSETS)}


@pytest.mark.parametrize(("round_trip_s", "timeout_s"), NEAR_THE_BOUND)
def test_no_acknowledged_reset_is_lost_near_the_bound(round_trip_s, timeout_s) -> None:
    found = outcomes(round_trip_s, timeout_s)
    assert found["lost"] == 0
    assert found["applied"] > found["failed"]


@pytest.mark.parametrize(("round_trip_s", "timeout_s"), BEYOND_THE_BOUND)
def test_a_default_reset_succeeds_although_a_strong_one_would_time_out(round_trip_s, timeout_s) -> None:
    assert outcomes(round_trip_s, timeout_s, DEFAULT_RESETS)["failed"] == 0


@pytest.mark.patches
@pytest.mark.parametrize(("round_trip_s", "timeout_s"), WITHIN_THE_BOUND)
def test_a_lower_bound_loses_resets(monkeypatch, round_trip_s, timeout_s) -> None:
    conversion.write_is_not_converted_between_regions(monkeypatch)
    assert outcomes(round_trip_s, timeout_s)["lost"] > 0


@pytest.mark.patches
@pytest.mark.parametrize(("round_trip_s", "timeout_s"), BEYOND_THE_BOUND)
def test_default_resets_fail_without_a_bound(monkeypatch, round_trip_s, timeout_s) -> None:
    conversion.write_is_converted_on_slow_links(monkeypatch)
    assert outcomes(round_trip_s, timeout_s, DEFAULT_RESETS)["failed"] > 0


def test_the_bounds_are_those_of_the_page_on_lost_writes() -> None:
    stated_ms = {200: 66, 500: 166, 1000: 166, 2000: 333, 3000: 450, 14_000: 450, 30_000: 937}
    found_ms = {each: int(1000 * round_trip_s_max(converted_timeout_ms(each) / 1000)) for each in stated_ms}
    assert found_ms == stated_ms
