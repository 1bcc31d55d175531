"""Clusters with several nodes on each host: new ones, and ones that an earlier release has placed (R124)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulation.small import CONFIG, inside, start_world

import kvclient
from kvnode.config import NodeConfig
from kvnode.core.membership import pack_ring
from kvnode.core.placement import without_hosts
from kvnode.server import messages as m
from kvnode.server.cluster.view import initial_epoch, ring_record
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.admin import survival

NODES = tuple(NodeConfig(f"n{i + 1}", f"127.0.0.{max(i, 1)}", 7401 + i, zone="z") for i in range(4))
"""n1 and n2 share a host."""
SHARED = replace(CONFIG, nodes=NODES, partitions=16)
KEYS = {f"k{number}": number for number in range(48)}


def upgraded(started=4):
    """Return a world whose first `started` nodes have saved the placement of release 0.3."""
    world, epoch = SimWorld(1, SHARED, spares=1), initial_epoch(SHARED)
    for host in world.hosts[:started]:
        host.first = epoch._replace(ring=without_hosts(epoch.ring))
        world.start(host.index)
    return world


async def change(kv, what="", node="", omitted=""):
    ring = ring_record(SHARED)
    ring = ring._replace(nodes=tuple(each for each in ring.nodes if each.id != omitted))
    request = m.ChangeMembership(0, what, node, "", 0, pack_ring(ring))
    return (await kv._context.pool.links["n3"].send_request(request, kv._context.loop.time() + 10)).stats


async def survives(kv):
    nodes = [{**status, "node": name} for name, status in (await kv.status()).items()]
    return survival.survives(survival.critical_now(kv._context.router.table, nodes))


async def check_loss_of_the_shared_host(world, kv):
    assert await survives(kv) == {"zone": False, "host": True, "node": True}
    world.crash(0)
    world.crash(1)
    await asyncio.sleep(1)
    assert {key: (await kv.get(key, consistency="strong")).value for key in KEYS} == KEYS


@inside(lambda: start_world(SHARED))
async def test_a_new_cluster_survives_the_loss_of_a_host(world):
    await world.serving()
    async with kvclient.connect(world.addresses) as kv:
        await kv.put_many(KEYS, consistency="strong", raise_errors=True)
        await check_loss_of_the_shared_host(world, kv)


@pytest.mark.slow
@inside(upgraded)
@pytest.mark.remedy("placed without regard to")
async def test_an_existing_cluster_keeps_its_placement_until_it_is_applied(world):
    await world.serving()
    async with kvclient.connect(world.addresses) as kv:
        await kv.put_many(KEYS, consistency="strong", raise_errors=True)
        assert not (await survives(kv))["host"]
        assert not (await change(kv))["is_spread"]
        assert (await change(kv, "apply"))["critical"]["host"] == []
        await asyncio.sleep(5)
        assert (await change(kv))["is_spread"]
        await check_loss_of_the_shared_host(world, kv)


@pytest.mark.parametrize(("down", "omitted"), [(3, ""), (3, "n4"), (0, "n1")])
@inside(upgraded)
async def test_the_first_labels_wait_for_a_node_that_is_down(world, down, omitted):
    await world.serving()
    await asyncio.sleep(1)
    async with kvclient.connect(world.addresses) as kv:
        await world.stop(down)
        await asyncio.sleep(1)
        reply = await change(kv, "apply", omitted=omitted)
        assert f"needs every node; start n{down + 1}" in reply["refused"]
        assert reply["is_unchanged"], "`kvnode apply` must still change the store settings"


@inside(lambda: upgraded(3))
async def test_a_node_that_starts_for_the_first_time_follows_the_existing_placement(world):
    await asyncio.sleep(3)
    world.start(3)
    await asyncio.wait_for(world.serving(), 30)
    assert len({host.node.view.digest for host in world.members}) == 1
    assert not world.hosts[3].first.ring.has_hosts
