"""In a store with r = "majority", a read without options is never stale (R265)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local
from kvnode.tools.cli.explain import build_parts

READS = {
    "get": lambda kv: kv.get("k"),
    "cached get": lambda kv: kv.get("k", max_age=5),
    "get_many": lambda kv: kv.get_many(["k", "other"]),
    "exists": lambda kv: kv.exists("k"),
}
LISTINGS = {
    "scan": lambda kv, **options: anext(kv.scan(**options)),
    "ls": lambda kv, **options: anext(kv.ls(**options)),
    "count": lambda kv, **options: kv.count(**options),
}


def simulate(scenario, **settings):
    """Run `scenario(sim, kv)` with a client in the zone of n1. All stores get the `settings`, and hold the key "k"."""

    async def connected(sim):
        async with kvclient.connect(sim.address, zone="zone1") as kv:
            await asyncio.sleep(1)
            await kv.put("k", 1, w=3)
            await kv.store("counters").add("k", 1, w=3)
            await scenario(sim, kv)

    config = local(3)
    stores = {name: replace(store, **settings) for name, store in config.stores.items()}
    Simulator(replace(config, stores=stores))(connected, seeds=1)


async def leave_only_n1(sim):
    sim.faults.kill("n2", "n3")
    await asyncio.sleep(0.1)


@pytest.mark.parametrize("store", ["default", "counters"])
def test_without_a_majority_a_default_read_fails_and_names_the_option_with_its_risk(store):
    async def scenario(sim, kv):
        await leave_only_n1(sim)
        for read in READS.values():
            with pytest.raises(kvclient.QuorumUnreachable, match=r'consistency="eventual".* can be stale'):
                await read(kv.store(store))
        for listing in LISTINGS.values():
            with pytest.raises(kvclient.QuorumUnreachable, match=r"complete=False.* can miss recent writes"):
                await listing(kv.store(store))
            assert await listing(kv.store(store), complete=False)

    simulate(scenario)


def test_a_cached_eventual_read_does_not_share_the_failure_of_a_default_read():
    async def scenario(sim, kv):
        async with kvclient.connect(sim.address, zone="zone1") as reader:
            await leave_only_n1(sim)
            reads = reader.get("k", max_age=5), reader.get("k", max_age=5, consistency="eventual")
            failure, item = await asyncio.gather(*reads, return_exceptions=True)
            assert (type(failure), item.value) == (kvclient.QuorumUnreachable, 1)

    simulate(scenario)


def test_explain_also_describes_the_eventual_read_that_a_caller_may_choose():
    async def scenario(sim, kv):
        assert "get --consistency eventual asks n1, and returns 1" in build_parts(await kv.explain("k")).details

    simulate(scenario)


def test_a_chosen_strong_read_gets_no_advice_to_be_weaker():
    async def scenario(sim, kv):
        await leave_only_n1(sim)
        with pytest.raises(kvclient.QuorumUnreachable) as failure:
            await kv.get("k", consistency="strong")
        assert "eventual" not in str(failure.value)

    simulate(scenario)


@pytest.mark.parametrize(
    ("settings", "options"),
    [({}, {"consistency": "eventual"}), ({}, {"r": 1}), ({}, {"w": 1}), ({"r": 1}, {}), ({"w": 2}, {})],
)
def test_each_way_to_choose_one_replica_works_with_two_nodes_down(settings, options):
    async def scenario(sim, kv):
        await leave_only_n1(sim)
        for read in (READS | LISTINGS).values():
            assert await read(kv.store("default", **options))

    simulate(scenario, **settings)


@pytest.mark.parametrize("store", ["default", "counters"])
def test_a_client_in_another_zone_reads_each_write_at_once(store):
    async def scenario(sim, kv):
        async with kvclient.connect(sim.address, zone="zone3") as other:
            await asyncio.sleep(1)
            sim.faults.slow("n3", delay=0.02)
            for number in range(2, 6):
                await kv.store(store).add("k", 1)
                await kv.store(store).add(f"new{number}", 1)
                assert await other.store(store).count() == number
                await kv.store(store).add("k", 0)
                assert (await other.store(store).get("k")).value == number

    simulate(scenario)


@pytest.mark.parametrize(("settings", "options"), [({"r": 1}, {}), ({}, {"w": 1})])
def test_a_holders_client_needs_a_majority_unless_the_call_chooses(settings, options):
    async def scenario(sim, kv):
        store = kv.store("default", **options)
        async with kv.lock("job", ttl=600):
            sim.faults.partition("n1", "n2", "n3")
            await asyncio.sleep(8)
            with pytest.raises(kvclient.QuorumUnreachable, match="eventual"):
                await store.get("k")
            for chosen in ({"consistency": "eventual"}, {"r": 1}, {"max_age": 5}):
                assert await store.get("k", **chosen)
            sim.faults.heal()
            await asyncio.sleep(8)
        await leave_only_n1(sim)
        assert await store.get("k")

    simulate(scenario, **settings)
