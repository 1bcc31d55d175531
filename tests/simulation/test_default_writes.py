"""In a store with w = "majority", an acknowledged write is lost only with a majority of its disks (R256, R243)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import StoreConfig, local
from scripts.harness.simulator.mutants import default_writes as mutants

KEYS = [f"k{number}" for number in range(6)]


def simulate(scenario, nodes=3, **settings):
    """Run `scenario(sim, one, two)`, whose clients are in the zones of n1 and n2. All stores get the `settings`."""

    async def connected(sim):
        async with (
            kvclient.connect(sim.address, zone="zone1") as one,
            kvclient.connect(sim.address, zone=f"zone{min(nodes, 2)}") as two,
        ):
            await asyncio.sleep(1)
            await scenario(sim, one, two)

    config = local(nodes)
    stores = {name: replace(store, **settings) for name, store in config.stores.items()}
    stores["cache"] = StoreConfig("cache", replicas=stores["default"].replicas, w=1)
    Simulator(replace(config, stores=stores, partitions=4))(connected, seeds=1)


async def values(store, keys=KEYS):
    return [item and item.value for key in keys for item in [await store.get(key)]]


@pytest.mark.parametrize(("w", "survives"), [("majority", True), (1, False)])
def test_writes_survive_the_disk_of_their_coordinator_unless_w_is_1(w, survives):
    async def scenario(sim, one, two):
        await one.put("old", 1, w=3)
        sim.faults.slow(*sim.nodes, delay=0.02)
        await asyncio.gather(
            one.put("new", 1), one.delete("old"), one.store("counters").add("k", 1), one.store("sets").add("k", "tea")
        )
        sim.faults.partition("n1")
        sim.faults.cut_power("n1")
        await asyncio.sleep(10)
        found = [await two.exists("new"), not await two.exists("old")]
        found += [await two.store(name).exists("k") for name in ("counters", "sets")]
        assert found == [survives] * 4

    simulate(scenario, w=w)


def test_a_later_put_wins_whatever_the_clocks():
    async def scenario(sim, one, two):
        sim.faults.slow(*sim.nodes, delay=0.02)
        sim.faults.skew_clock("n1", offset=0.2)
        sim.faults.skew_clock("n2", offset=-0.2)
        await asyncio.sleep(2)
        await one.put("name", "first")
        await two.put("name", "second")
        assert (await one.get("name", consistency="strong")).value == "second"

    simulate(scenario)


@pytest.mark.parametrize(("w", "is_hidden"), [("majority", False), (2, True)])
def test_only_a_number_for_w_lets_an_increment_hide_a_put(w, is_hidden):
    async def scenario(sim, one, two):
        async def race(key, head_start_s):
            await two.put(key, 1000, consistency="strong")
            await asyncio.sleep(1)
            resetting = asyncio.create_task(one.put(key, 0))
            await asyncio.sleep(head_start_s)
            await two.incr(key)
            await resetting
            return (await one.get(key, consistency="strong")).value

        sim.faults.slow(*sim.nodes, delay=0.02)
        ends = await asyncio.gather(*(race(f"k{step}", step / 200) for step in range(12)))
        assert (1001 in ends) == is_hidden, ends

    simulate(scenario, w=w)


@pytest.mark.parametrize(("nodes", "options"), [(3, {"w": 3}), (2, {})])
def test_a_write_to_all_replicas_is_seen_by_a_read_of_one(nodes, options):
    async def scenario(sim, one, two):
        await one.put("k", 1, **options)
        assert await values(two, ["k"]) == [1]
        await one.put("k", 2, ttl="keep", **options)
        assert await values(two, ["k"]) == [2]
        await one.add("k", 1, **options)
        assert await values(two, ["k"]) == [3]
        await one.delete("k", **options)
        assert await values(two, ["k"]) == [None]

    simulate(scenario, nodes)


def test_another_zone_sees_a_put_one_trip_and_3_ms_after_its_acknowledgement():
    async def scenario(sim, one, two):
        sim.faults.slow(*sim.nodes, delay=0.01)
        await one.put("k", 1)
        await asyncio.sleep(0.013)
        assert await values(two, ["k"]) == [1]

    simulate(scenario)


@pytest.mark.parametrize("fault", ["kill", "pause", "partition"])
def test_a_client_promptly_reads_its_write_although_the_coordinator_fails_before_the_commit(fault):
    async def scenario(sim, one, two):
        for _ in range(12):  # the client learns how long a read takes
            await one.get("k")
            await asyncio.sleep(0.05)
        await one.put("k", 1)
        getattr(sim.faults, fault)("n1")
        began = sim.now
        assert await values(one, ["k"]) == [1]
        assert sim.now - began < 0.7

    simulate(scenario)


def test_without_a_majority_a_default_write_fails_promptly_and_names_w_1():
    async def scenario(sim, one, two):
        await one.put("k", "old")
        await asyncio.sleep(1)
        sim.faults.kill("n2", "n3")
        await asyncio.sleep(0.1)
        for write in (one.put("k", 1), one.delete("k"), one.store("sets").add("k", "tea")):
            began = sim.now
            with pytest.raises(kvclient.QuorumUnreachable, match=r"With w = 1 in a store's.* can be lost") as failure:
                await write
            assert "in the call" not in str(failure.value)  # such a put can lose to the key's earlier default put
            assert failure.value.outcome == "not applied"
            assert sim.now - began < 0.5
        alone = one.store("default", r=1)
        assert await values(alone, ["k"]) == ["old"]
        await one.put("k", "new", w=1)
        await one.store("cache").put("k", "new")
        assert await values(alone, ["k"]) == await values(one.store("cache"), ["k"]) == ["new"]

    simulate(scenario)


def test_an_unknown_outcome_for_lack_of_a_majority_names_w_1_too():
    async def scenario(sim, one, two):
        sim.faults.pause("n2", "n3")
        await asyncio.sleep(2.5)
        with pytest.raises(kvclient.OutcomeUnknown, match="With w = 1"):
            await one.put("k", 1)

    simulate(scenario)


def test_a_write_to_all_replicas_is_not_applied_while_one_is_suspected():
    async def scenario(sim, one, two):
        sim.faults.pause("n3")
        await asyncio.sleep(5.5)
        await one.put("k", "old")  # its cached promise would let the next put skip the prepare, and stay in doubt
        with pytest.raises(kvclient.KvError) as failure:
            await one.put("k", "new", w=3)
        assert failure.value.outcome == "not applied"

    simulate(scenario)


def test_the_error_of_a_call_that_is_strong_anyway_does_not_name_w_1():
    async def scenario(sim, one, two):
        sim.faults.kill("n2", "n3")
        await asyncio.sleep(0.1)
        counters = one.store("counters")
        for write in (one.put("k", 1, consistency="strong"), one.put("k", 1, create=True), counters.put("k", 1)):
            with pytest.raises(kvclient.QuorumUnreachable) as failure:
                await write
            assert "w = 1" not in str(failure.value)

    simulate(scenario)


def test_with_two_replicas_eventual_reads_go_on_after_a_write_was_left_undecided():
    async def scenario(sim, one, two):
        await one.put_many(dict.fromkeys(KEYS, "old"), raise_errors=True)
        sim.faults.pause("n2")
        with pytest.raises(kvclient.OutcomeUnknown):
            await one.put(KEYS[0], "new")
        assert await values(one) == ["old"] * len(KEYS)
        assert [item.value async for item in one.scan()] == ["old"] * len(KEYS)

    simulate(scenario, nodes=2, r=1)


@pytest.mark.slow
@pytest.mark.patches
def test_a_cached_promise_that_is_used_without_a_quorum_is_caught(monkeypatch):
    mutants.cached_promise_is_used_without_a_quorum(monkeypatch)
    with pytest.raises(AssertionError, match="not applied"):
        test_a_write_to_all_replicas_is_not_applied_while_one_is_suspected()
