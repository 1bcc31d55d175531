"""The error of a call that lacks replicas names the node that has failed."""

from __future__ import annotations

import asyncio

import pytest
from simulation.small import inside, serving, serving_dynamo

import kvclient
from kvnode.testing.simulated import SimulatedFaults


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause", "partition"])
@pytest.mark.parametrize("options", [{}, {"timeout": 0.2}, {"consistency": "strong"}])
@inside(serving)
async def test_each_error_names_the_failed_node(world, fault, options):
    async def errors():
        calls = [call for key in "abcdef" for call in (kv.put(key, 1, w=3, **options), kv.get(key, r=3, **options))]
        return [str(error) for error in await asyncio.gather(*calls, return_exceptions=True)]

    async with kvclient.connect(world.addresses) as kv:
        await kv.put("a", 0, w=3)
        getattr(SimulatedFaults(world, lambda text: None), fault)("n1")
        assert {text for text in await errors() if "n1" not in text} == set()
        await asyncio.sleep(30)
        assert {text for text in await errors() if "cannot reach n1)" not in text} == set()


@inside(serving_dynamo)
async def test_a_timeout_at_a_frozen_node_does_not_blame_the_nodes_that_reported_it(world):
    frozen = world.owners(b"default\0k")[-1].name
    async with kvclient.connect(world.addresses) as kv:
        await asyncio.sleep(0.2)
        SimulatedFaults(world, lambda text: None).pause(frozen)
        with pytest.raises(kvclient.DeadlineExceeded, match=f"cannot reach {frozen}"):
            await kv.put("k", bytes(1 << 20), w=3)
