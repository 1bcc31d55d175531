"""The example `semaphore.py` admits as many holders as it has slots, and no outage costs it a slot."""

import asyncio
import runpy
from contextlib import suppress

import pytest
from support.real_clusters import ROOT

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local

pytestmark = pytest.mark.slow
semaphore = runpy.run_path(str(ROOT / "docs/examples/semaphore.py"))["semaphore"]


async def most_at_a_time(kv, workers, work_s):
    running, counts = set(), []

    async def work(number):
        with suppress(kvclient.LockLost):
            async with semaphore(kv, "exports", slots=3, ttl=2):
                running.add(number)
                counts.append(len(running))
                await asyncio.sleep(work_s)
                running.remove(number)

    await asyncio.gather(*map(work, range(workers)))
    assert len(counts) == workers
    return max(counts)


def test_three_slots_admit_three_holders_also_after_an_outage_in_which_none_could_release():
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            assert await most_at_a_time(kv, workers=7, work_s=1) == 3
            loop = asyncio.get_running_loop()
            loop.call_later(0.5, sim.faults.kill, "n1", "n2")
            loop.call_later(6, sim.faults.heal)
            await most_at_a_time(kv, workers=4, work_s=1)
            await asyncio.sleep(5)
            assert await most_at_a_time(kv, workers=4, work_s=1) == 3

    Simulator(local(3))(scenario, seeds=1)
