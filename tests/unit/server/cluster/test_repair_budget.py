"""The repair budget adapts to recent client latency, not to the latency since startup."""

from __future__ import annotations

import pytest
from unit.fakes import ManualClock, ManualTimers

from kvnode.config import Limits
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.metrics import Statistics


def _record_replies(statistics: Statistics, clock: ManualClock, count: int, latency_s: float) -> None:
    for _ in range(count):
        statistics.in_flight += 1
        statistics.on_reply("strong put", clock.now_s - latency_s)


def test_recent_latencies_cover_only_the_time_since_the_last_call() -> None:
    clock = ManualClock(0.0)
    statistics = Statistics(clock)
    _record_replies(statistics, clock, 800, 0.001)
    assert statistics.recent_p99_ms() == (1.0, 100)
    assert statistics.recent_p99_ms() == (0.0, 0)
    _record_replies(statistics, clock, 80, 0.005)
    p99_ms, samples = statistics.recent_p99_ms()
    assert (round(p99_ms, 6), samples) == (5.0, 10)
    _record_replies(statistics, clock, 80_000, 0.002)
    _record_replies(statistics, clock, 800, 0.003)
    statistics.recent_p99_ms()
    _record_replies(statistics, clock, 800, 0.004)
    p99_ms, samples = statistics.recent_p99_ms()
    assert (round(p99_ms, 6), samples) == (4.0, 100)


def test_repair_slows_down_while_client_latency_is_high() -> None:
    clock = ManualClock(0.0)
    statistics = Statistics(clock)
    pace = RepairBudget(Limits(), clock, ManualTimers(clock), statistics)
    for latency_s, expected in ((0.01, 1.0), (0.05, 0.5), (0.05, 0.25)):
        clock.now_s += 0.5
        assert pace.take(100)
        _record_replies(statistics, clock, 800, latency_s)
        pace.tick(clock.now_s)
        assert pace.stats()["allowed"] == expected
    assert pace.stats()["operations_per_s"] == 2
    pace.charge(10**9)
    assert not pace.take(1)
    assert pace.wait_s() > 1


def test_latency_is_evaluated_sooner_when_there_are_more_requests() -> None:
    """Every eighth request is timed.

    An observation ends at twenty samples, after between a quarter of a second and one second.
    """
    clock = ManualClock(0.0)
    statistics = Statistics(clock)
    pace = RepairBudget(Limits(), clock, ManualTimers(clock), statistics)
    for count, seconds, expected in ((800, 0.25, 0.5), (80, 0.25, 0.5), (80, 0.25, 0.25), (8, 0.5, 0.25)):
        clock.now_s += seconds
        assert pace.take(100)
        pace.limiter.baseline_ms = 5.0
        _record_replies(statistics, clock, count, 0.05)
        pace.tick(clock.now_s)
        assert pace.stats()["allowed"] == expected
    clock.now_s += 0.5
    pace.tick(clock.now_s)
    assert pace.stats()["allowed"] > 0.25, "the budget recovers without client traffic"


def test_background_work_slows_down_while_hints_arrive() -> None:
    clock = ManualClock(0.0)
    pace = RepairBudget(Limits(), clock, ManualTimers(clock), Statistics(clock))
    assert pace.slowness == 1.0
    pace.charge(100)
    assert pace.slowness == 1.0, "only hints slow background work down"
    assert pace.charge_incoming(100, 1) == 0.0
    assert pace.slowness == 8.0
    pace.limiter.share = 0.5
    assert pace.slowness == 16.0
    clock.now_s += 1.0
    assert pace.slowness == 2.0


def test_transfers_have_no_ceiling_by_default_and_keep_to_a_configured_one() -> None:
    """R144: only the rate that is configured applies."""
    clock = ManualClock(0.0)
    free = RepairBudget(Limits(), clock, ManualTimers(clock), Statistics(clock))
    assert all(free.take_transfer(1 << 30, 1 << 20) for _ in range(3))
    assert free.take(100), "the other repair keeps its rate"
    limited = RepairBudget(Limits(repair_operations_per_s=100), clock, ManualTimers(clock), Statistics(clock))
    assert all(limited.take_transfer(1 << 30, 1) for _ in range(3))
    assert limited.take_transfer(0, 207)
    assert not limited.take_transfer(0, 1)
    assert round(limited.transfer_wait_s(), 2) == 2.0


def test_transfers_rest_only_on_a_node_with_clients_and_longer_as_their_latency_rises() -> None:
    """R144."""
    clock = ManualClock(0.0)
    statistics = Statistics(clock)
    timers = ManualTimers(clock)
    pace = RepairBudget(Limits(), clock, timers, statistics)
    for requests, latency_s, rest_ms in ((0, 0.0, 0), (800, 0.01, 5), (800, 0.05, 9), (800, 0.05, 13), (0, 0.0, 0)):
        timers.advance(1.0)
        _record_replies(statistics, clock, requests, latency_s)
        pace.tick(clock.now_s)
        pace.rest_after(clock.now_s - 0.004)
        assert round(pace.transfer_wait_s() * 1000) == rest_ms


@pytest.mark.parametrize("requests", [0, 800])
def test_a_rest_lasts_until_a_later_iteration_of_the_event_loop(requests) -> None:
    """R144: otherwise the batches of all streams run one after another, and a request waits for all of them."""
    clock = ManualClock(0.0)
    statistics = Statistics(clock)
    timers = ManualTimers(clock)
    pace = RepairBudget(Limits(), clock, timers, statistics)
    timers.advance(1.0)
    _record_replies(statistics, clock, requests, 0.01)
    pace.tick(clock.now_s)
    pace.rest_after(clock.now_s - 0.02)
    clock.now_s += 0.1  # the same iteration encodes and sends the batch
    assert not pace.take_transfer(0, 0)
    timers.run_soon()
    assert pace.take_transfer(0, 0)
