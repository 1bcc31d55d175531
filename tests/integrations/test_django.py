"""Tests the Django cache backend where it promises more than Django's own tests check."""

from __future__ import annotations

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from support.applications import WAIT_S, require, url_of
from support.real_clusters import ROOT, RealCluster

import kvclient.sync

pytestmark = pytest.mark.extras

PAGE = ROOT / "docs/how-to/use-django.md"


@pytest.fixture
def cache(shared_cluster: RealCluster, request: pytest.FixtureRequest) -> Any:
    """A cache in a store that is named after the test."""
    require("django")
    from kvclient.integrations.django import KvnodeCache

    return KvnodeCache(f"{url_of(shared_cluster)}/{request.node.name}", {})


def test_async_methods_work_from_one_loop_after_another(cache: Any) -> None:
    run = asyncio.run
    assert run(cache.aset_many({"a": 1, "b": (2,)})) == []
    assert (run(cache.aadd("a", 5)), run(cache.aadd("c", None))) == (False, True)
    assert run(cache.aget_many(["a", "b", "c", "d"])) == {"a": 1, "b": (2,), "c": None}
    assert (run(cache.atouch("a", None)), run(cache.atouch("d"))) == (True, False)
    assert (run(cache.adelete("a")), run(cache.adelete("a"))) == (True, False)
    run(cache.adelete_many(["b"]))
    assert (run(cache.aget("b", "gone")), run(cache.ahas_key("c"))) == ("gone", True)
    run(cache.aclear())
    assert not run(cache.ahas_key("c"))


async def test_concurrent_async_increments_all_count_and_keep_the_expiry(
    cache: Any, shared_cluster: RealCluster, request: pytest.FixtureRequest
) -> None:
    await cache.aset("hits", 0, 1000)
    async with kvclient.connect(f"{url_of(shared_cluster)}/{request.node.name}?consistency=strong") as kv:
        before = await kv.get("django::1:hits")
        assert sorted(await asyncio.gather(*(cache.aincr("hits") for _ in range(40)))) == list(range(1, 41))
        assert (await kv.get("django::1:hits")).expires_at == before.expires_at is not None


async def test_an_async_call_does_not_wait_for_the_applications_threads(cache: Any) -> None:
    loop, is_done = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    blocked = loop.run_in_executor(None, is_done.wait, WAIT_S)
    assert (await cache.aget("key"), blocked.done()) == (None, False)
    is_done.set()


def test_one_of_several_threads_adds_and_one_deletes(cache: Any) -> None:
    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(lambda number: cache.add("key", number), range(8))) == 1
        assert sum(threads.map(cache.delete, ["key"] * 8)) == 1


@pytest.mark.filterwarnings("ignore:Cache key")
def test_keys_and_values_that_kvnode_would_refuse_are_stored(cache: Any) -> None:
    values = {"清" * 2000 + "a": True, "清" * 2000 + "b": 2**64, "x\x1flock-queue": b"1", "": float("inf")}
    cache.set_many(values, timeout=10**12)
    assert repr(cache.get_many(values)) == repr(values)
    cache.clear()
    assert cache.get_many(values) == {}


def test_an_overflow_is_not_reported_as_a_missing_key(cache: Any) -> None:
    cache.set("most", 2**63 - 1)
    with pytest.raises(OverflowError):
        cache.incr("most")


def test_clear_leaves_other_keys(cache: Any, shared_cluster: RealCluster, request: pytest.FixtureRequest) -> None:
    with kvclient.sync.connect(f"{url_of(shared_cluster)}/{request.node.name}?consistency=strong") as kv:
        kv.put("stock", 1)
        cache.set("stock", 2)
        cache.clear()
        assert [item.key for item in kv.scan(complete=True)] == ["stock"]


def test_the_settings_for_django_environ_give_a_working_cache(shared_cluster: RealCluster, monkeypatch: Any) -> None:
    require("django", "environ")
    from django.core.cache import CacheHandler

    settings: dict[str, Any] = {}
    monkeypatch.setenv("CACHE_URL", f"{url_of(shared_cluster)}/environ?timeout=4")
    exec(re.search(r"```python\n(import environ.*?)```", PAGE.read_text(), re.DOTALL)[1], settings)
    CacheHandler(settings["CACHES"])["default"].set("k", 1)
    with kvclient.sync.connect(shared_cluster.addresses) as kv:
        assert kv.store("environ").count(complete=True) == 1


def test_the_page_lists_exactly_the_methods_that_only_django_redis_has(cache: Any) -> None:
    require("django_redis")
    from django_redis.cache import RedisCache

    missing = {name for name in vars(RedisCache) if not name.startswith("_") and not hasattr(cache, name)}
    section = PAGE.read_text().partition("## Methods of django-redis")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)
    assert set(re.findall(r"`(\w+)`", " ".join(rows))) == missing
