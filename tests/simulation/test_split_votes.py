"""A round that one replica has nacked does not wait its whole timeout for an unresponsive replica (R18)."""

from __future__ import annotations

import asyncio

import pytest
from simulation.small import inside, serving

import kvclient
from kvclient.wire.values import NO_BALLOT

NAME = b"default\0k"


def promise_a_higher_ballot(node):
    ballot, _ = node.strong._ceiling.ballot(NO_BALLOT, node.runtime.clock.wall_ms() + 50)
    node.registers.get(node.view.of(NAME).prefix + NAME).promised = ballot


@pytest.mark.parametrize("phase", ["prepare", "accept"])
@inside(serving)
async def test_a_split_vote_is_retried_early(world, phase):
    coordinator, rejecting, paused = world.owners(NAME)
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        await kv.put("k" if phase == "accept" else "other", 1)  # a cached promise skips the prepare
        await asyncio.sleep(2)
        world.pause(paused.index)
        promise_a_higher_ballot(rejecting.node)
        start_s = world.loop.time()
        await kv.put("k", 2)
        assert world.loop.time() - start_s < 0.3
        assert coordinator.node.strong.stats()["retried"] == 1
