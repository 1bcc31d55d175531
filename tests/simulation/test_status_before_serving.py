"""`kvnode status` says why nodes that wait for or refuse each other do not serve, and its advice works."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest
from simulation.small import CONFIG, inside, serving
from support.simulated_backups import LOST, backup, start_from

import kvclient
from kvclient.internal import parse_seeds
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.admin import probe
from kvnode.tools.admin.target import Target
from kvnode.tools.cli.status_query import fetch_status

TARGET = Target(parse_seeds([node.address for node in CONFIG.nodes]).addresses, ("n1", "n2", "n3"))


def stopped() -> SimWorld:
    backup()  # it runs its own simulation once, which cannot be nested
    return SimWorld(1, LOST)


async def problems() -> str:
    await asyncio.sleep(5)
    return "\n".join(json.loads((await fetch_status(TARGET)).as_json())["problems"])


@pytest.mark.remedy("is not serving yet")
@inside(stopped)
async def test_a_founder_names_the_nodes_that_it_waits_for(world):
    world.start(0)
    world.start(1)
    assert "n1 is not serving yet: it is waiting for n3" in await problems()
    with pytest.raises(probe.ProbeError, match="is joining"):
        await probe.status(*TARGET.addresses[0])
    world.start(2)
    assert not await problems()


@pytest.mark.slow
@pytest.mark.remedy("reject each other", "were not restored from the same backup")
@inside(stopped)
async def test_founders_without_the_backup_are_advised_to_restore_it(world):
    for index, content in enumerate((backup(), None, None)):
        start_from(world, index, content)
    for index in (1, 2):
        assert "with the same `--restore FILE` and the same cluster file" in await problems()
        world.crash(index)
        start_from(world, index, backup())
    assert not await problems()


@inside(serving)
async def test_the_ring_does_not_come_from_a_waiting_nodes_file(world):
    world.crash(0)
    world.hosts[0].replace_disk()
    world.hosts[0].config = replace(CONFIG, nodes=(*CONFIG.nodes, replace(CONFIG.nodes[0], id="n9", port=7409)))
    world.start(0)
    found = await problems()
    assert "n1 is waiting to be admitted" in found
    assert "n9" not in found


@inside(stopped)
async def test_health_tells_a_joining_node_from_an_unreachable_one(world):
    world.start(0)
    world.start(1)
    async with kvclient.connect(world.addresses) as kv:
        assert (await kv.health()).nodes == {"n1": "joining", "n2": "joining", "n3": "unreachable"}
        world.start(2)
        await asyncio.sleep(5)
        world.pause(0)
        assert (await kv.health()).nodes == {"n1": "unreachable", "n2": "serving", "n3": "serving"}
