"""A burst of calls on large sets is applied whole, and in steps of bounded work (R221)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local
from kvnode.core.model import crdt
from kvnode.server.coordinator.eventual.read_fanout import ReadFanout

pytestmark = [pytest.mark.slow, pytest.mark.patches]

simulate = Simulator(replace(local(3), partitions=1))
ELEMENTS = [letter * 15_000 for letter in "abcd"]
CALLS = 100
STEP = crdt.STEP_BYTES_MAX // 60_000 + 1


def count_per_iteration(monkeypatch, owner, name):
    """Return a list that gets the number of calls of a function in each event-loop iteration that has any."""
    function, counts = getattr(owner, name), [0]

    def counted(*arguments):
        if not counts[-1]:
            asyncio.get_running_loop().call_soon(counts.append, 0)
        counts[-1] += 1
        return function(*arguments)

    monkeypatch.setattr(owner, name, counted)
    return counts


@pytest.mark.parametrize(
    ("level", "keys", "steps"), [("eventual", 1, 2), ("quorum", 1, 2), ("strong", 1, 1), ("strong", CALLS, 4)]
)
def test_adds_run_in_bounded_steps(level, keys, steps, monkeypatch):
    async def scenario(sim):
        async with kvclient.connect(sim.address, consistency=level) as kv:
            sets = kv.store("sets")
            for key in range(keys):
                await sets.put(str(key), ELEMENTS)
            counts = count_per_iteration(monkeypatch, crdt, "_edit_set")
            await asyncio.gather(*(sets.add(str(number % keys), str(number)) for number in range(CALLS)))
            assert 0 < max(counts) <= steps * STEP
            assert len((await sets.get("0")).value) == len(ELEMENTS) + CALLS // keys

    simulate(scenario, seeds=1)


@pytest.mark.parametrize("dead", [[], ["n2"]])
def test_quorum_reads_are_answered_in_bounded_steps(dead, monkeypatch):
    async def scenario(sim):
        async with kvclient.connect(sim.address, consistency="quorum") as kv:
            for node in dead:
                sim.faults.kill(node)
            await asyncio.sleep(1)
            await kv.store("sets").put("k", ELEMENTS)
            counts = count_per_iteration(monkeypatch, ReadFanout, "_answer")
            items = await asyncio.gather(*(kv.store("sets").get("k") for _ in range(CALLS)))
            assert 0 < max(counts) <= STEP
            assert all(item.value == ELEMENTS for item in items)

    simulate(scenario, seeds=1)
