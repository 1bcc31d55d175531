"""On slow links, neither a hedge nor a timeout preempts a healthy round (R258)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local

simulator = Simulator(replace(local(3), partitions=4))


async def duration_s(sim, call):
    began = sim.now
    await call
    return sim.now - began


@pytest.mark.parametrize("delay_s", [0.3, 0.5])
def test_a_new_clients_put_takes_two_round_trips(delay_s):
    async def scenario(sim):
        sim.faults.slow(*sim.nodes, delay=delay_s)
        await asyncio.sleep(5)
        async with kvclient.connect(sim.address) as kv:
            durations_s = [await duration_s(sim, kv.put(f"k{number}", 1)) for number in range(3)]
        assert max(durations_s) < 4 * delay_s + 0.05

    simulator(scenario, seeds=1)


def test_a_put_and_another_clients_touch_share_their_coordinator():
    async def scenario(sim):
        sim.faults.slow(*sim.nodes, delay=0.3)
        await asyncio.sleep(5)
        async with kvclient.connect(sim.address) as one, kvclient.connect(sim.address) as two:
            putting = asyncio.create_task(duration_s(sim, one.put("k", 1)))
            await asyncio.sleep(0.1)
            assert await duration_s(sim, two.touch("k", 60)) < 1.8
            assert await putting < 1.25

    simulator(scenario, seeds=1)


def test_a_preempted_round_is_retried_as_soon_as_its_rival_has_committed():
    async def scenario(sim):
        async def race(key):
            first = asyncio.create_task(duration_s(sim, one.put(key, 1)))
            await asyncio.sleep(0.04)
            await two.put(key, 2)
            return await first

        sim.faults.slow(*sim.nodes, delay=0.08)
        await asyncio.sleep(5)
        async with (
            kvclient.connect(sim.address, zone="zone1") as one,
            kvclient.connect(sim.address, zone="zone2") as two,
        ):
            assert max([await race(f"k{number}") for number in range(8)]) < 0.9

    simulator(scenario, seeds=1)


def test_a_put_is_still_hedged_from_the_only_slow_node():
    async def scenario(sim):
        async with kvclient.connect(sim.address, zone="zone1") as kv:
            await asyncio.sleep(2)
            sim.faults.slow("n1", delay=0.3)
            putting = []
            for number in range(30):
                putting.append(asyncio.create_task(duration_s(sim, kv.put(f"k{number}", 1))))
                await asyncio.sleep(0.1)
            assert max(await asyncio.gather(*putting)) < 0.7

    simulator(scenario, seeds=1)
