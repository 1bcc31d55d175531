"""The versions of computed values (R205) and placeholders (R38) during a purge, and under random faults."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import StoreConfig, local
from kvnode.server.messages import PURGE_LATER
from kvnode.server.repair.purge.steps import PurgeSteps
from scripts.harness.simulator.mutants import computed_values as mutants

pytestmark = pytest.mark.slow
CONFIG = replace(local(3), partitions=4)
CACHE = StoreConfig("cache", w=1, gc_grace_s=60, hash_tags=True)
simulate = Simulator(replace(CONFIG, stores={**CONFIG.stores, "cache": CACHE}))


async def purge_until(step, nodes, patch):
    """Wait until a purge reaches `step`, which `nodes` then never perform."""
    perform, reached = getattr(PurgeSteps, f"_{step}"), []

    def held(steps, register, *arguments):
        reached.append(register.key)
        return PURGE_LATER if steps._view.names[steps._view.local] in nodes else perform(steps, register, *arguments)

    patch.setattr(PurgeSteps, f"_{step}", held)
    while not reached:
        await asyncio.sleep(1)
    await asyncio.sleep(1)


async def first_value(changes):
    async for item in changes:
        if item is not None:
            return item.value
    return None


async def fill(store, key):
    """Compute a value twice, to meet both the settled tombstone and the placeholder that replaces it."""
    await store.get_or_compute(key, int)
    return await store.get_or_compute(key, int)


async def check_in_transaction(store, key):
    """The hash tag makes the primary of `key` the coordinator, and not a replica that must stay behind."""
    await store.transact({"{" + key + "}other": kvclient.Check(), key: kvclient.Check()})


async def check_and_fill(store, key):
    await check_in_transaction(store, key)
    await fill(store, key)


@pytest.mark.patches
@pytest.mark.parametrize("step", ["promise", "settle", "remove"])
@pytest.mark.parametrize("use", [fill, check_in_transaction, check_and_fill])
def test_a_replica_that_lags_in_a_purge_does_not_hide_later_writes(use, step, monkeypatch):
    async def scenario(sim):
        async with kvclient.connect(sim.address) as one, kvclient.connect(sim.address) as two:
            writer, reader, session = one.store("cache"), two.store("cache"), two.session().store("cache")
            primary, _, lagging = (await writer.explain("k"))["preference"]
            await session.delete("k")
            await purge_until(step, [lagging], monkeypatch)
            sim._world.network.wire(primary, lagging).is_blocked = True
            await use(writer, "k")
            await writer.put("k", "put", consistency="quorum")
            sim.faults.kill(primary)
            items = [await reader.get("k", consistency="quorum"), await reader.get("k"), await session.get("k")]
            items += [item async for item in reader.scan(complete=True)]
            assert [item and item.value for item in items] == ["put"] * 4

    simulate(scenario, seeds=1)


@pytest.mark.patches
@pytest.mark.parametrize(("step", "held", "down"), [("settle", (0, 1), 2), ("settle", (1, 2), 0), ("remove", (0,), 0)])
def test_a_replica_that_was_down_with_a_settled_tombstone_gets_the_result(step, held, down, monkeypatch):
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            cache = kv.store("cache")
            replicas = (await cache.explain("k"))["preference"]
            await cache.delete("k", consistency="strong")
            with monkeypatch.context() as patch:
                await purge_until(step, [replicas[index] for index in held], patch)
                sim.faults.kill(replicas[down])
            await fill(cache, "k")
            await asyncio.sleep(1)
            sim.faults.restart(*replicas)
            await asyncio.sleep(30)
            item = await cache.get_or_compute("k", int)
            await asyncio.sleep(1)
            assert (await cache.explain("k"))["agree"]
            assert (await cache.get("k", r=3)).etag == item.etag

    simulate(scenario, seeds=1)


@pytest.mark.patches
@pytest.mark.parametrize("is_checked", [False, True])
@pytest.mark.parametrize(("step", "held"), [("settle", 1), ("remove", 3), ("remove", 1)])
def test_no_result_over_a_settled_tombstone_survives_a_racing_delete(step, held, is_checked, monkeypatch):
    """The quorum delete begins at 40 offsets around the write of the result."""

    async def scenario(sim):
        async def delete(key):
            await asyncio.sleep(int(key) / 2000)
            await two.store("cache").delete(key, consistency="quorum")

        async def compute(key):
            deletes.create_task(delete(key))
            await asyncio.sleep(0.01)

        async with kvclient.connect(sim.address) as one, kvclient.connect(sim.address) as two:
            cache, keys = one.store("cache"), [str(offset) for offset in range(40)]
            await asyncio.gather(*(cache.delete(key, consistency="strong") for key in keys))
            await purge_until(step, (await cache.explain("0"))["preference"][:held], monkeypatch)
            for key in keys:
                if is_checked:
                    await check_in_transaction(cache, key)
                async with asyncio.TaskGroup() as deletes:
                    await cache.get_or_compute(key, partial(compute, key))
                for level in ("quorum", "strong"):
                    assert await cache.get(key, consistency=level) is None, "the delete was lost"

    simulate(scenario, seeds=1)


@pytest.mark.patches
def test_a_placeholder_takes_eventual_writes_without_a_quorum(monkeypatch):
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            cache = kv.store("cache")
            replicas = (await cache.explain("k"))["preference"]
            await cache.delete("k", consistency="strong")
            await purge_until("remove", replicas, monkeypatch)
            await check_in_transaction(cache, "k")
            await asyncio.sleep(3)
            sim.faults.kill(*replicas[1:])
            item = await cache.put("k", "put", exactly_once=True)
            sim.faults.restart(*replicas[1:])
            await asyncio.sleep(30)
            assert (await cache.get("k", consistency="strong")).etag == item.etag

    simulate(scenario, seeds=1)


@pytest.mark.patches
def test_a_client_that_saw_a_purged_version_finds_the_smaller_one(monkeypatch):
    async def scenario(sim):
        async with kvclient.connect(sim.address) as one, kvclient.connect(sim.address) as two:
            reader, session = two.store("cache"), two.session().store("cache")
            old = await session.put("k", "old", ttl=1)
            await asyncio.sleep(2)
            assert await session.get("k", max_age=10) is None
            watch = asyncio.create_task(first_value(reader.watch("k")))
            await purge_until("remove", [], monkeypatch)
            new = await one.store("cache").get_or_compute("k", lambda: "new")
            assert new.version < old.version
            assert await asyncio.wait_for(watch, 1) == "new"
            items = [item async for item in session.scan()]
            items += [await store.get("k", max_age=age) for store in (session, reader) for age in (0, 10)]
            assert [item.etag for item in items] == [new.etag] * 5

    simulate(scenario, seeds=1)


def test_no_read_returns_a_value_that_was_invalidated_before_it_began():
    values = {}

    async def scenario(sim):
        rng = Random(sim.seed)
        source, invalidated = [0] * 40, [0] * 40

        async def invalidate(cache, key):
            await asyncio.sleep(rng.uniform(0.007, 0.013))
            source[key] += 1
            with suppress(kvclient.KvError):
                level = rng.choice(["quorum", "quorum", "strong"])
                await cache.delete(str(key), consistency=level)
                invalidated[key] = source[key]

        async def race(cache, other, key):
            async def compute():
                value = source[key]
                deletes.create_task(invalidate(other, key))
                await asyncio.sleep(0.01)
                return value

            async with asyncio.TaskGroup() as deletes:
                with suppress(kvclient.KvError):
                    item = await cache.get_or_compute(str(key), compute, ttl=rng.choice([0.01, 600]), wait=1)
                    assert not item.etag or values.setdefault((sim.seed, key, item.etag), item.value) == item.value

        async def check(cache, key, level):
            item = await cache.get(str(key), consistency=level)
            assert item is None or item.value >= invalidated[key], "an invalidated value was read"

        async with kvclient.connect(sim.address) as one, kvclient.connect(sim.address) as two:
            cache, other = one.store("cache"), two.store("cache")
            async with sim.chaos():
                for key in rng.choices(range(40), k=80):
                    await race(cache, other, key)
                    with suppress(kvclient.KvError):
                        await check(cache, key, rng.choice(["quorum", "strong"]))
            for key in range(40):
                await check(cache, key, "strong")

    simulate(scenario, seeds=6, timeout=3000)
    assert len(values) > 20


@pytest.mark.patches
def test_the_workload_catches_a_result_with_the_version_of_its_round(monkeypatch):
    mutants.a_result_takes_the_version_of_its_round(monkeypatch)
    with pytest.raises(AssertionError, match="an invalidated value was read"):
        test_no_read_returns_a_value_that_was_invalidated_before_it_began()


@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "use"),
    [
        (mutants.a_result_is_stored_during_a_purge, check_and_fill),
        (mutants.a_purge_placeholder_passes_on_no_ballot, check_in_transaction),
    ],
)
def test_a_lagging_replica_catches_a_version_below_its_tombstone(mutant, use, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match="None"):
        test_a_replica_that_lags_in_a_purge_does_not_hide_later_writes(use, "settle", monkeypatch)
