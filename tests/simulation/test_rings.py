"""Changes of the set of nodes, with whole processes."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from simulation.small import CONFIG, inside, serving

import kvclient
from kvclient.wire import messages as m
from kvnode.cluster.view import RING_PREFIX
from kvnode.config import local
from kvnode.simulation.world import SimWorld

FOUR = replace(CONFIG, nodes=local(4).nodes)


@inside(lambda: serving(FOUR))
async def test_a_node_that_is_killed_while_it_leaves_goes_on_with_that(world: SimWorld) -> None:
    leaver = world.hosts[3]
    async with kvclient.connect(world.addresses) as kv:
        for number in range(40):
            await kv.put(str(number), "v")
        link = next(link for link in kv._cluster.links.values() if link.is_open)
        await link.ask(m.Change(0, "leave", leaver.name, "", 0, b""), world.loop.now_s + 8.0)
        while leaver.node.state != "leaving":
            await asyncio.sleep(0.001)
        world.crash(leaver.index)
    assert [key for key in leaver.disk.keys if key < RING_PREFIX], "it had nothing left"
    world.start(leaver.index)
    await leaver.ended
    assert leaver.has_left
    assert not [key for key in leaver.disk.keys if key < RING_PREFIX], "it has kept something to itself"
