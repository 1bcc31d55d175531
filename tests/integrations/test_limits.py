"""Tests the storage for `limits`: exact counts from many processes, and the windows of each strategy."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack
from inspect import isawaitable
from typing import Any

import pytest
from support.applications import APPS, require, url_of, wait_until
from support.real_clusters import RealCluster

import kvclient.sync
from kvnode.local.plan import free_ports

pytestmark = pytest.mark.extras

STRATEGIES = ("fixed-window", "moving-window", "sliding-window-counter")


@pytest.fixture
def limits() -> Any:
    require("limits")
    import limits.aio

    import kvclient.integrations.limits  # noqa: F401

    return limits


async def result(value: Any) -> Any:
    return await value if isawaitable(value) else value


def test_eight_processes_get_exactly_the_limit_while_a_node_is_killed(limits: Any, cluster: RealCluster) -> None:
    amount, hits = 300, 50
    with ExitStack() as stack:
        hitters = []
        for scheme in ("", "async+") * 4:
            url = f"{scheme}{url_of(cluster)}?timeout=60"  # on a busy machine, an update can lose races for seconds
            command = [sys.executable, APPS / "limits_hitter.py", url, str(amount), str(hits)]
            hitter = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
            stack.callback(hitter.kill)
            hitters.append(hitter)
        assert [hitter.stdout.readline() for hitter in hitters] == ["connected\n"] * 8
        for hitter in hitters:
            hitter.stdin.close()
        assert hitters[0].stdout.readline() == "running\n"
        cluster.control("kill", "n2")
        allowed = sum((Counter(json.loads(hitter.stdout.readlines()[-1])) for hitter in hitters), Counter())
    assert allowed == dict.fromkeys(STRATEGIES, amount)
    storage = limits.storage.storage_from_string(url_of(cluster))
    assert storage.get(limits.RateLimitItemPerYear(amount, 40).key_for("shared")) == 8 * hits


@pytest.mark.parametrize("scheme", ["", "async+"])
@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_a_strategy_counts_costs_and_can_be_cleared(
    limits: Any, shared_cluster: RealCluster, strategy: str, scheme: str
) -> None:
    storage = limits.storage.storage_from_string(scheme + url_of(shared_cluster), key_prefix=scheme + strategy)
    limiter = (limits.aio if scheme else limits).strategies.STRATEGIES[strategy](storage)
    limit = limits.RateLimitItemPerYear(5, 40)
    assert await result(storage.check())
    assert await result(limiter.hit(limit, "ada", cost=3))
    stats = await result(limiter.get_window_stats(limit, "ada"))
    assert stats.remaining == 2
    assert stats.reset_time > time.time() + 60
    assert [await result(limiter.test(limit, "ada", cost=cost)) for cost in (2, 3)] == [True, False]
    assert [await result(limiter.hit(limit, "ada", cost=cost)) for cost in (2, 1)] == [True, False]
    assert not await result(limiter.hit(limit, "bob", cost=6))
    await result(limiter.clear(limit, "ada"))
    assert await result(limiter.hit(limit, "ada", cost=5))
    assert await result(storage.reset()) >= 1
    assert (await result(limiter.get_window_stats(limit, "ada"))).remaining == 5


@pytest.mark.parametrize(
    ("strategy", "allowed"), [("moving-window", [6, 4, 0, 6, 10]), ("sliding-window-counter", [6, 4, 3, 5, 10])]
)
def test_old_hits_leave_the_window(
    limits: Any, shared_cluster: RealCluster, monkeypatch: pytest.MonkeyPatch, strategy: str, allowed: list[int]
) -> None:
    limiter = limits.strategies.STRATEGIES[strategy](limits.storage.storage_from_string(url_of(shared_cluster)))
    limit, found = limits.parse("10/hour"), []
    for minute, hits in ((20, 6), (50, 11), (75, 11), (105, 11), (200, 11)):
        monkeypatch.setattr("kvclient.runtime.unix_s", lambda at=minute: at * 60.0)
        found.append(sum(limiter.hit(limit, "clock") for _ in range(hits)))
    assert found == allowed


@pytest.mark.parametrize(("strategy", "minutes"), [("moving-window", 60), ("sliding-window-counter", 40 + 60)])
def test_a_hit_is_stored_for_as_long_as_it_counts(
    limits: Any, shared_cluster: RealCluster, monkeypatch: pytest.MonkeyPatch, strategy: str, minutes: int
) -> None:
    url, prefix = url_of(shared_cluster), f"ttl-{strategy}"
    limiter = limits.strategies.STRATEGIES[strategy](limits.storage.storage_from_string(url, key_prefix=prefix))
    monkeypatch.setattr("kvclient.runtime.unix_s", lambda: 20 * 60.0)
    with kvclient.sync.connect(url, consistency="strong") as kv:
        for _ in range(2 if strategy == "moving-window" else 1):  # each hit extends a moving window
            before_s = time.time()
            assert limiter.hit(limits.parse("10/hour"))
            (item,) = kv.scan(f"limits:{prefix}:")
            assert before_s - 1 <= item.expires_at.timestamp() - minutes * 60 <= time.time() + 10
            kv.touch(item.key, ttl=600)


def test_a_fixed_window_ends_although_hits_continue(limits: Any, shared_cluster: RealCluster) -> None:
    limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(url_of(shared_cluster)))
    limit = limits.parse("1/second")
    assert not limiter.hit(limit, "ends", cost=2)
    wait_until(lambda: limiter.hit(limit, "ends"), "the next window")


@pytest.mark.parametrize("scheme", ["", "async+"])
async def test_an_outage_is_reported_as_limits_expects(limits: Any, scheme: str) -> None:
    url = f"{scheme}kvnode://127.0.0.1:{free_ports(1)[0]}?connect_timeout=0.1"
    assert not await result(limits.storage.storage_from_string(url).check())
    with pytest.raises(limits.errors.StorageError):
        await result(limits.storage.storage_from_string(url, wrap_exceptions=True).acquire_entry("key", 1, 1))
    with pytest.raises(kvclient.NotConnected):
        await result(limits.storage.storage_from_string(url).incr("key", 1))


@pytest.mark.parametrize("url", ["kvnode:///limits", "async+kvnode:///limits"])
def test_an_option_of_redis_is_ignored_with_a_warning_and_a_wrong_case_is_refused(url: str) -> None:
    require("limits")
    from limits.errors import ConfigurationError
    from limits.storage import storage_from_string

    import kvclient.integrations.limits  # noqa: F401

    with pytest.warns(UserWarning, match="ignores the storage options socket_connect_timeout: it has key_prefix"):
        storage_from_string(url, socket_connect_timeout=30)
    with pytest.raises(ConfigurationError, match="write key_prefix"):
        storage_from_string(url, KEY_PREFIX="shop")
