"""`get_or_compute` on virtual time: one computation for many callers, and what happens when that one fails."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import StoreConfig, local

CONFIG = replace(local(5), partitions=8)
STORES = {
    "cache": StoreConfig("cache", bytes_max=100_000, when_full="evict", gc_grace_s=60),
    "tags": StoreConfig("tags", type="set"),
}


def simulate(scenario, seeds=1):
    Simulator(replace(CONFIG, stores={**CONFIG.stores, **STORES}))(scenario, seeds=seeds)


class Function:
    """Counts its calls, and returns the number of the call after a delay."""

    def __init__(self, duration_s=1.0):
        self.calls, self._duration_s = 0, duration_s

    async def __call__(self):
        self.calls = number = self.calls + 1
        await asyncio.sleep(self._duration_s)
        return number


async def start(call):
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0.2)
    return task


@pytest.mark.parametrize(("store", "key"), [("default", "page"), ("cache", "page"), ("default", "é" * 512)])
def test_callers_of_several_clients_compute_once_although_a_node_dies(store, key):
    async def scenario(sim):
        async with AsyncExitStack() as stack:
            stores = [(await stack.enter_async_context(kvclient.connect(sim.address))).store(store) for _ in range(4)]
            function, began_s = Function(12), sim.now  # longer than the lock's TTL
            calls = await start(asyncio.gather(*(each.get_or_compute(key, function, ttl=30) for each in stores * 25)))
            assert [item async for item in stores[0].scan(complete=True)] == []  # the lock is hidden
            sim.faults.kill((await stores[0].explain(key))["preference"][0])
            assert {item.value for item in await calls} == {1}
            assert sim.now - began_s < 13
            assert (await stores[1].get_or_compute(key, function)).value == function.calls == 1
            await asyncio.sleep(31)
            assert (await stores[2].get_or_compute(key, function)).value == 2
            assert not any(each._context.locks.computations for each in stores)

    simulate(scenario)


def test_one_waiter_takes_over_when_the_computing_process_dies():
    async def scenario(sim):
        async def doomed():
            async with kvclient.connect(sim.address) as kv:
                await kv.get_or_compute("page", Function(100))

        async with kvclient.connect(sim.address) as one, kvclient.connect(sim.address) as two:
            function, crash = Function(), await start(sim.crash(doomed(), after=1))
            items = await asyncio.gather(*(kv.get_or_compute("page", function, wait=9) for kv in [one, two] * 5))
            assert await crash
            assert ({item.value for item in items}, function.calls) == ({1}, 1)

    simulate(scenario, seeds=3)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_failure_reaches_only_its_own_caller_and_frees_the_lock_at_once(is_cancelled):
    async def fail():
        await asyncio.sleep(1)
        raise TimeoutError("of the function")

    async def scenario(sim):
        async with kvclient.connect(sim.address) as one, kvclient.connect(sim.address) as two:
            function, first = Function(), await start(one.get_or_compute("page", fail))
            others = await start(asyncio.gather(*(kv.get_or_compute("page", function, wait=3) for kv in [one, two])))
            if is_cancelled:
                first.cancel()
            with pytest.raises(asyncio.CancelledError if is_cancelled else TimeoutError):
                await first
            assert [item.value for item in await others] == [1, 1]

    simulate(scenario)


@pytest.mark.parametrize("wait", [0, 2])
def test_a_waiter_gives_up_after_wait(wait):
    async def scenario(sim):
        async with kvclient.connect(sim.address) as one, kvclient.connect(sim.address) as two:
            function = Function(10)
            first = await start(one.get_or_compute("page", function, wait=wait))
            for kv in (one, two):
                with pytest.raises(kvclient.LockNotAcquired, match="still computing 'page'"):
                    await kv.get_or_compute("page", function, wait=wait)
            assert (await first).value == function.calls == 1

    simulate(scenario)


def test_a_typed_store_returns_instances_and_a_concurrent_put_wins():
    @dataclass
    class Page:
        text: str

    async def scenario(sim):
        async with kvclient.connect(sim.address, lazy=True) as kv:
            pages = kv.store("pages", model=Page, consistency="strong")

            async def overtaken():
                await pages.put("b", Page("newer"))
                return Page("older")

            assert (await pages.get_or_compute("a", lambda: Page("first"))).value == Page("first")
            assert (await pages.get_or_compute("a", lambda: Page("second"))).value == Page("first")
            assert (await pages.get_or_compute("b", overtaken)).value == Page("newer")
            with pytest.raises(kvclient.InvalidRequest, match="not a valid Page"):
                await pages.get_or_compute("c", lambda: 7)

    simulate(scenario)


def test_none_is_a_value_and_wrong_arguments_fail_on_a_hit_too():
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            await kv.get_or_compute("page", lambda: None)
            assert (await kv.get_or_compute("page", pytest.fail)).value is None
            for wrong in (
                {"ttl": 0},
                {"ttl": "keep"},
                {"wait": -1},
                {"lock_ttl": 0},
                {"function": "text"},
                {"key": ""},
            ):
                with pytest.raises(kvclient.InvalidRequest):
                    await kv.get_or_compute(**{"key": "page", "function": pytest.fail, **wrong})
            with pytest.raises(kvclient.InvalidRequest, match="does not support get_or_compute"):
                await kv.store("tags").get_or_compute("page", pytest.fail)

    simulate(scenario)
