"""A write that needs all replicas ends although one of them is slow, and fails no other call on its key (R27, R104)."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import pytest
from simulation.small import inside, serving

import kvclient
from scripts.harness.simulator.mutants import majority_writes as mutants


@pytest.mark.parametrize("other_call", ["get", "incr"])
@pytest.mark.parametrize("delay_s", [0.6, 1.2])
@inside(serving)
async def test_a_conditional_put_of_a_busy_key_ends_within_its_timeout(world, delay_s, other_call):
    async def swap():
        await asyncio.sleep(3)
        with pytest.raises(kvclient.EtagMismatch) if other_call == "incr" else nullcontext():
            await kv.put("k", 2, etag=item.etag, w=3)

    async with (
        kvclient.connect(world.addresses, consistency="strong") as kv,
        kvclient.connect(world.addresses, consistency="strong") as other,
    ):
        item = await kv.put("k", 1)
        *fast, slow = world.owners(b"default\0k")
        for host in fast:
            world.network.wire(slow.name, host.name).latency_s = delay_s
        swapping = asyncio.create_task(swap())
        while not swapping.done():
            await getattr(other, other_call)("k")
            await asyncio.sleep(0.2)
        await swapping


@inside(serving)
async def test_a_waiting_write_leaves_the_hedging_budget_to_other_calls(world):
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        for _ in range(12):  # the client learns the usual latency
            await kv.put("k", 1)
            await asyncio.sleep(0.05)
        *fast, slow = world.owners(b"default\0k")
        for host in fast:
            world.network.wire(slow.name, host.name).latency_s = 1.2
        await kv.put("k", 2, w=3)
        world.pause(world.hosts.index(fast[0]))
        assert await kv.get("k", consistency="eventual", timeout=0.7)


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("mutant", [mutants.slow_replica_counts_as_hung, mutants.write_to_all_replicas_is_hedged])
def test_the_mutants_are_caught(mutant, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(kvclient.OutcomeUnknown):
        test_a_conditional_put_of_a_busy_key_ends_within_its_timeout(delay_s=1.2, other_call="get")
