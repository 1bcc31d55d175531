"""With the default options, a call keeps what its name promises, or it raises (R72, R88, R106)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

import kvclient
from kvclient import EtagMismatch, OperationRefused, Put
from kvclient.testing import Simulation, Simulator
from kvnode.config import StoreConfig, local

CONFIG = local(3)
STORES = {"short": StoreConfig("short", ttl_s=500), "merged": StoreConfig("merged", type="siblings", w=2)}
simulator = Simulator(replace(CONFIG, stores={**CONFIG.stores, **STORES}))
VALUES = {"default": 1, "counters": 1, "sets": ["tea"], "siblings": 1}


def run(scenario: Callable[[Any, Simulation], Awaitable[None]]) -> None:
    """Run a scenario with a default client."""

    async def connected(sim: Simulation) -> None:
        async with kvclient.connect(sim.address) as kv:
            await scenario(kv, sim)

    simulator(connected, seeds=1)


@pytest.mark.parametrize("how", ["default", "w=1", "strong", "with an id"])
@pytest.mark.parametrize("name", VALUES)
def test_update_keeps_the_expiry(name: str, how: str) -> None:
    async def scenario(kv: Any, sim: Simulation) -> None:
        store = kv.store(name, consistency="strong" if how == "strong" else None, w=1 if how == "w=1" else None)
        expiry = (await store.put("k", VALUES[name], ttl=60)).expires_at
        await asyncio.sleep(2)
        for _ in range(2):  # the second may start from the result of the first, without a read
            operation_id = kv.new_operation_id() if how == "with an id" else None
            made = await store.update("k", lambda old: old * 2, operation_id=operation_id)
        stored = await store.get("k", consistency="strong")
        is_merged = (name, how) == ("siblings", "w=1")  # the node counts the rest of the TTL from its arrival
        assert made.expires_at == stored.expires_at is not None
        assert abs(stored.expires_at - expiry) <= timedelta(milliseconds=20 if is_merged else 0)
        assert (await store.update("new", lambda _: VALUES[name])).expires_at is None

    run(scenario)


def test_an_update_of_siblings_does_not_give_its_old_expiry_to_a_later_put(monkeypatch: pytest.MonkeyPatch) -> None:
    get = kvclient.MergingStore.get

    async def get_before_a_put(store: Any, key: str, **options: Any) -> Any:
        item = await get(store, key, **options)
        await asyncio.sleep(2)
        await store.put(key, ["milk"])
        return item

    async def scenario(kv: Any, sim: Simulation) -> None:
        carts = kv.store("merged")
        await carts.put("k", ["tea"], ttl=1)
        with monkeypatch.context() as patch:
            patch.setattr(kvclient.MergingStore, "get", get_before_a_put)
            await carts.update("k", lambda cart: [*cart, "jam"])
        await asyncio.sleep(1)
        item = await carts.get("k", consistency="strong")
        assert item is not None
        assert (item.siblings, item.expires_at) == ([["milk", "jam"]], None)

    run(scenario)


def test_a_ttl_from_any_source_replaces_the_expiry_in_an_update() -> None:
    async def ttl_after_update(store: Any, **options: Any) -> int | None:
        await store.put("k", 1, ttl=60)
        item = await store.update("k", lambda old: old + 1, **options)
        return item.expires_at and round((item.expires_at - item.created_at).total_seconds())

    async def scenario(kv: Any, sim: Simulation) -> None:
        assert await ttl_after_update(kv.store("short")) == 500
        for given, expected in ((300, 300), ("never", None)):
            for name in ("default", "counters", "siblings"):
                assert await ttl_after_update(kv.store(name), ttl=given) == expected
                assert await ttl_after_update(kv.store(name, ttl=given)) == expected
            async with kvclient.connect(sim.address, ttl=given) as client:
                assert await ttl_after_update(client.store("typed", model=int)) == expected
            async with kvclient.connect(f"kvnode://{sim.address}?ttl={given}") as client:
                assert await ttl_after_update(client) == expected

    run(scenario)


@pytest.mark.parametrize("level", ["eventual", "strong"])
def test_an_update_of_several_siblings_needs_a_merge_function(level: str) -> None:
    async def scenario(kv: Any, sim: Simulation) -> None:
        carts = kv.store("siblings", consistency=level)
        await carts.update("k", lambda cart: [*cart, "tea"], default=[])
        await carts.put("k", ["milk"], beside=True)
        with pytest.raises(OperationRefused, match=r"has 2 siblings.*merge=") as refused:
            await carts.update("k", lambda cart: [*cart, "jam"])
        assert refused.value.current.siblings == (await carts.get("k", r=2)).siblings == [["tea"], ["milk"]]
        merging = kv.store("siblings", consistency=level, merge=lambda each: [*each[0], *each[1]])
        await merging.update("k", lambda cart: [*cart, "jam"])
        assert (await carts.update("k", sorted)).siblings == [["jam", "milk", "tea"]]

    run(scenario)


def test_an_update_of_siblings_sees_a_default_write_that_one_replica_has_missed() -> None:
    async def scenario(kv: Any, sim: Simulation) -> None:
        keys = [f"k{number}" for number in range(12)]
        async with (
            kvclient.connect(sim.address, zone="zone1") as near_n1,
            kvclient.connect(sim.address, zone="zone3") as near_n3,
        ):
            await asyncio.sleep(1)
            sim.faults.slow("n3", delay=0.2)
            await near_n1.store("siblings").put_many(dict.fromkeys(keys, 1), ttl=600)
            update = near_n3.store("siblings").update
            made = await asyncio.gather(*(update(key, lambda old: old + 1, default=0) for key in keys))
        assert [(item.siblings, item.expires_at is not None) for item in made] == [([2], True)] * len(keys)

    run(scenario)


async def _put_in_transaction(tx: Any) -> None:
    tx.put("other", 1)
    tx.put("k", 1, ttl="keep")


KEEPING_PUTS = {
    "put": lambda kv: kv.put("k", 1, ttl="keep"),
    "put with a default TTL": lambda kv: kv.store("default", ttl=9).put("k", 1, ttl="keep"),
    "put with an id": lambda kv: kv.put("k", 1, ttl="keep", operation_id=kv.new_operation_id()),
    "put_many": lambda kv: kv.put_many({"k": 1}, ttl="keep"),
    "transact": lambda kv: kv.transact("k", Put(1, ttl="keep")),
    "transact on two keys": lambda kv: kv.transact({"other": Put(1), "k": Put(1, ttl="keep")}),
    "atomically": lambda kv: kv.atomically(_put_in_transaction),
}


@pytest.mark.parametrize("call", KEEPING_PUTS)
def test_a_put_that_keeps_the_expiry_does_not_bring_a_key_back(call: str) -> None:
    async def scenario(kv: Any, sim: Simulation) -> None:
        await kv.put("k", 0, ttl=1)
        await asyncio.sleep(2)
        with pytest.raises(EtagMismatch, match="no expiry to keep") as refused:
            await KEEPING_PUTS[call](kv)
        assert (refused.value.key, refused.value.current) == ("k", None)
        assert await kv.snapshot(["k", "other"]) == {"k": None, "other": None}

    run(scenario)


def test_a_put_that_knows_the_key_to_be_absent_creates_it_with_keep() -> None:
    async def create(tx: Any) -> None:
        await tx.get("read")
        await tx.get("unchecked", check=False)
        tx.put("written", 0, ttl=60)
        for key in ("read", "unchecked", "written"):
            tx.put(key, 1, ttl="keep")

    async def scenario(kv: Any, sim: Simulation) -> None:
        await kv.put("created", 1, ttl="keep", create=True)
        await kv.put("first", 1, ttl="keep", concurrency="first-write")
        await kv.atomically(create)
        items = await kv.snapshot(["created", "first", "read", "unchecked", "written"])
        assert [item.value for item in items.values()] == [1] * 5
        assert [key for key, item in items.items() if item.expires_at] == ["written"]

    run(scenario)


@pytest.mark.parametrize("old", ["a", "b", "c", "d"])  # the keys' nodes decide which conflict is reported
def test_a_transaction_runs_again_if_an_outdated_read_led_it_to_keep_an_expiry(old: str) -> None:
    # The function reads which login is current. Another client then replaces that login, and the pointer to it.
    # The commit finds the old login missing, which must not reach the caller, because a new run succeeds.
    async def scenario(kv: Any, sim: Simulation) -> None:
        async def change(tx: Any) -> None:
            await tx.get("settings")  # this becomes the primary, so the other two keys are checked side by side
            login = (await tx.get("current")).value
            if login == old:
                await other.transact({"current": Put("new"), old: kvclient.Delete(), "new": Put(0)})
                await asyncio.sleep(1)
            tx.put(login, 1, ttl="keep")

        async with kvclient.connect(sim.address) as other:
            await kv.put_many({"current": old, old: 0})
            await kv.atomically(change)
        assert (await kv.get("new", consistency="strong")).value == 1

    run(scenario)


def test_incr_of_a_counter_gives_each_caller_another_sum() -> None:
    async def take_ids(client: Any) -> list[int]:
        return [(await client.store("counters").incr("id")).value for _ in range(10)]

    async def scenario(kv: Any, sim: Simulation) -> None:
        sim.faults.slow(*sim.nodes, delay=0.001)
        async with (
            kvclient.connect(sim.address, zone="zone1") as one,
            kvclient.connect(sim.address, zone="zone2") as two,
        ):
            first, second = await asyncio.gather(take_ids(one), take_ids(two))
        assert sorted(first + second) == list(range(1, 21))

    run(scenario)


def test_the_cache_has_the_expiry_that_an_update_has_kept() -> None:
    async def scenario(kv: Any, sim: Simulation) -> None:
        cached = kv.store("default", max_age=30)
        expiry = (await cached.put("k", 1, ttl=60)).expires_at
        await cached.get("k")
        await asyncio.sleep(2)
        await cached.update("k", lambda old: old + 1)
        sim.faults.kill(*sim.nodes)
        item = await cached.get("k")
        assert (item.value, item.expires_at) == (2, expiry)

    run(scenario)
