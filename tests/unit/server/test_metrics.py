"""Counters are exact, and sampled statistics are accurate and bounded in size."""

from __future__ import annotations

import random
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvclient.errors import ConfigError
from kvnode import config as configuration
from kvnode.core.hot_keys import COUNTERS_MAX, PERIOD_S, HotKeys
from kvnode.local import plan
from kvnode.server.metrics import Histogram, Statistics


def test_hot_key_is_found_among_many_within_the_error_bound() -> None:
    hot, rng = HotKeys(0.0), random.Random(1)
    names = [b"hot"] * 1000 + [b"warm"] * 500 + [b"%d" % number for number in range(30_000)]
    rng.shuffle(names)
    for name in names:
        hot.add(name, 1, 0.5)
        assert len(hot._counts) < COUNTERS_MAX
    rates = dict(hot.rates(1.0))
    assert list(rates) == [b"hot", b"warm"]
    assert 1000 - 2 * len(names) / COUNTERS_MAX <= rates[b"hot"] <= 1000
    assert hot.rates(1.9 * PERIOD_S)
    assert not hot.rates(2 * PERIOD_S)


def test_key_sampled_once_is_not_hot() -> None:
    hot = HotKeys(0.0)
    hot.add(b"any", 500, 0.0)
    assert not hot.rates(1.0)


def test_no_key_is_hot_under_uniform_load() -> None:
    hot, rng = HotKeys(0.0), random.Random(1)
    for _ in range(800):
        hot.add(b"%d" % rng.randrange(2000), 100, 0.0)
    assert not hot.rates(1.0)


def test_bucket_includes_its_upper_bound() -> None:
    histogram = Histogram()
    for took_s, weight in ((0.0001, 2), (0.00011, 3), (99.0, 1)):
        histogram.add(took_s, weight)
    assert (histogram.counts[:2], histogram.counts[-1]) == ([2, 3], 1)


@pytest.mark.parametrize("period", [2, 3, 8])
def test_sampling_is_sparse_and_unbiased_under_load_and_complete_when_idle(period: int) -> None:
    clock = SimpleNamespace(now_s=0.0, monotonic_s=lambda: clock.now_s)
    statistics = Statistics(clock)

    def samples(count: int, per_s: int) -> int:
        taken = 0
        for number in range(count):
            clock.now_s += 1 / per_s
            statistics.until_sample -= 1
            if not statistics.until_sample:
                taken += bool(statistics.sample("get", b"%d" % (number % period), clock.now_s))
        return taken

    assert samples(90_000, 10_000) < 1500
    assert sum(statistics.queued.counts) == pytest.approx(90_000, rel=0.01)
    assert [rate for _, rate in statistics.hot.rates(clock.now_s)] == pytest.approx([10_000 / period] * period, rel=0.3)
    clock.now_s += 2
    statistics.on_tick(clock.now_s, 0.0)
    assert samples(500, 20) == 500


class Requests:
    """Passes requests through a node's statistics, as `Admission` and `Request` do, on a clock of its own."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.statistics = Statistics(self)

    def monotonic_s(self) -> float:
        return self.now_s

    def serve(self, count: int, took_s: float) -> None:
        statistics = self.statistics
        for _ in range(count):
            started_s = self.now_s
            statistics.in_flight += 1
            statistics.until_sample -= 1
            weight = 0 if statistics.until_sample else statistics.sample("get", b"key", started_s)
            self.wait(took_s)
            if weight:
                statistics.time("get", started_s, weight)
            statistics.on_reply("get", started_s)

    def wait(self, seconds: float) -> None:
        self.now_s += seconds
        self.statistics.on_tick(self.now_s, 0.0)


def test_the_percentiles_show_a_few_slow_requests_that_follow_many_quick_ones() -> None:
    requests = Requests()
    requests.serve(10_000, 0.0001)
    assert requests.statistics.latency_ms() == pytest.approx({"p50": 0.1, "p99": 0.1}, rel=0.02)
    requests.serve(28, 0.4)
    assert requests.statistics.latency_ms() == pytest.approx({"p50": 400, "p99": 400}, rel=0.01)


def test_a_single_request_shows_in_the_percentiles_for_ten_seconds() -> None:
    requests = Requests()
    requests.serve(1, 0.25)
    requests.wait(9)
    assert requests.statistics.latency_ms() == pytest.approx({"p50": 250, "p99": 250}, rel=0.01)
    requests.wait(1)
    assert requests.statistics.latency_ms() == {"p50": 0.0, "p99": 0.0}


def test_a_sample_counts_for_the_requests_that_it_stands_for() -> None:
    requests = Requests()
    for took_s, weight in [(0.001, 980), *[(0.5, 1)] * 20]:
        requests.statistics.time("get", requests.now_s - took_s, weight)
    assert requests.statistics.latency_ms() == pytest.approx({"p50": 1, "p99": 500}, rel=0.01)


def test_the_request_rate_is_recent_although_nobody_has_asked_for_it_in_an_hour() -> None:
    requests = Requests()
    for _ in range(3600):
        requests.wait(1)
    requests.serve(1200, 0.01)
    assert requests.statistics.rates() == pytest.approx({"get": 100}, rel=0.02)


def configured(table: str) -> configuration.Config:
    text = re.sub(r"\[metrics\]\n(.+\n)*", "", configuration.local(3).to_toml())
    return configuration.parse(f"{text}\n[metrics]\n{table}", Path())


@pytest.mark.parametrize(("table", "ports"), [("", [0] * 3), ("port = 0", [0] * 3), ("port = 90", [90, 91, 92])])
def test_nodes_on_one_host_use_consecutive_metrics_ports(table: str, ports: list[int]) -> None:
    config = configured(table)
    assert [config.metrics_address(node.id)[1] for node in config.nodes] == ports
    assert plan.checked(config) == config


@pytest.mark.parametrize(
    ("table", "why"),
    [("port = 7400", "node n1"), ("port = 3500", "gateway"), ("port = 65535", "above"), ('host = "::"', "machines")],
)
def test_conflicting_or_exposed_metrics_address_is_rejected(table: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        configured(table)


def test_two_supervisors_never_claim_the_same_port_before_listening() -> None:
    config = configuration.local(3, port=plan.METRICS_PORT)
    with plan.claim_metrics_port(config, "127.0.0.1") as one, plan.claim_metrics_port(config, "127.0.0.1") as other:
        assert len({one.getsockname()[1], other.getsockname()[1], *(node.port for node in config.nodes)}) == 5
