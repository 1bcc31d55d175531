"""A round that one replica has nacked does not wait its whole timeout for an unresponsive replica (R18)."""

from __future__ import annotations

import asyncio

from simulation.small import inside, serving
from support.fixed_schedules import Case, both_ways, claim

import kvclient
from kvclient.wire.values import NO_BALLOT
from scripts.harness.simulator.mutants.degraded import split_vote_awaits_the_round_timeout

NAME = b"default\0k"


def promise_a_higher_ballot(node):
    ballot, _ = node.strong._ceiling.ballot(NO_BALLOT, node.runtime.clock.wall_ms() + 50)
    node.registers.get(node.view.of(NAME).prefix + NAME).promised = ballot


async def put_with_a_split_vote(world, *, has_cached_promise):
    coordinator, rejecting, paused = world.owners(NAME)
    async with kvclient.connect(world.addresses, consistency="strong") as kv:
        await kv.put("k" if has_cached_promise else "other", 1)  # a cached promise skips the prepare
        await asyncio.sleep(2)
        world.pause(paused.index)
        promise_a_higher_ballot(rejecting.node)
        start_s = world.loop.time()
        await kv.put("k", 2)
        claim(world.loop.time() - start_s < 0.3, "the round waits for the paused replica")
        assert coordinator.node.strong.stats()["retried"] == 1


@inside(serving)
async def a_split_prepare_is_retried_early(world):
    await put_with_a_split_vote(world, has_cached_promise=False)


@inside(serving)
async def a_split_accept_is_retried_early(world):
    await put_with_a_split_vote(world, has_cached_promise=True)


test_holds, test_breaks_without_the_rule = both_ways(
    [
        Case("R18", a_split_prepare_is_retried_early, split_vote_awaits_the_round_timeout),
        Case("R18", a_split_accept_is_retried_early, split_vote_awaits_the_round_timeout),
    ]
)
