"""Tests of membership changes on a simulated cluster."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulation.small import CONFIG, inside, serving

import kvclient
from kvnode.config import StoreConfig, local
from kvnode.core import membership
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from kvnode.server.cluster.view import RING_PREFIX
from kvnode.testing.simulation.world import SimHost, SimWorld
from kvnode.tools.bulk.backup.backup import scan_all

FOUR = replace(CONFIG, nodes=local(4).nodes)


@inside(lambda: serving(FOUR))
async def test_node_killed_while_leaving_resumes_leaving_after_restart(world: SimWorld) -> None:
    leaver = world.hosts[3]
    async with kvclient.connect(world.addresses) as kv:
        for number in range(40):
            await kv.put(str(number), "v")
        link = next(link for link in kv._pool.links.values() if link.is_open)
        await link.send_request(m.ChangeMembership(0, "leave", leaver.name, "", 0, b""), world.loop.now_s + 8.0)
        while leaver.node.lifecycle.state != "leaving":
            await asyncio.sleep(0.00005)
        world.crash(leaver.index)
    assert [key for key in leaver.disk.keys if key < RING_PREFIX], "the node had dropped all its rows before the crash"
    world.start(leaver.index)
    await leaver.ended
    assert leaver.has_left
    assert not [key for key in leaver.disk.keys if key < RING_PREFIX], "the node kept rows after leaving"


async def _change_quorums(world: SimWorld, quorums: Quorums, *, until_epoch: int = 3) -> None:
    """Change the quorum sizes and return once all nodes reach `until_epoch`. Clients learn of it up to a
    second later.
    """
    epoch = membership.bind_node_ids(
        world.hosts[0].node.view.membership, {host.name: host.node_id for host in world.hosts}
    )
    joint = membership.begin_change(epoch, epoch.ring._replace(stores={"default": quorums}), {})
    for host in world.hosts:
        world.loop.call_soon(host.node.epochs.take, joint, context=host.process.context)
    while any(host.node.view.epoch < until_epoch for host in world.hosts):
        await asyncio.sleep(0.001)


def _cut(world: SimWorld, host: SimHost, *others: SimHost) -> None:
    for other in others:
        world.network.wire(host.name, other.name).is_blocked = True
        world.network.wire(other.name, host.name).is_blocked = True


def _with_copies(count: int, partitions: int = 4) -> SimWorld:
    limits = replace(CONFIG.limits, scan_page_max=5)
    stores = {"default": StoreConfig(replicas=count)}
    return serving(replace(CONFIG, partitions=partitions, stores=stores, limits=limits))


@inside(lambda: _with_copies(2))
async def test_complete_scan_reads_as_many_replicas_as_the_current_ring_requires(world: SimWorld) -> None:
    """R71: in the old ring, with two replicas, reading one was enough."""
    first, second = world.owners(b"default\0k")
    async with kvclient.connect(world.addresses) as kv:
        await _change_quorums(world, Quorums(3, 2, 2))
        _cut(world, first, second)
        await world.run_client_at(second, "writer", lambda writer: writer.put("k", 1, consistency="strong"))
        assert kv._pool.table.epoch == 1
        assert [item.key async for item in kv.scan(complete=True)] == ["k"]


@inside(lambda: _with_copies(3))
async def test_complete_scan_resumes_after_the_replica_count_is_reduced(world: SimWorld) -> None:
    keys = [f"{number:02}" for number in range(60)]
    async with kvclient.connect(world.addresses) as kv:
        await kv.put_many(dict.fromkeys(keys, 1), w=3)
        items = kv.scan(complete=True)
        first = await anext(items)
        await _change_quorums(world, Quorums(1, 1, 1))
        assert [first.key, *[item.key async for item in items]] == keys


@pytest.mark.slow
@inside(lambda: _with_copies(3, partitions=64))
async def test_backup_does_not_repeatedly_wait_for_an_isolated_node_in_a_joint_ring(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses) as kv:
        await kv.put_many(dict.fromkeys(map(str, range(200)), 1), w=3)
        await _change_quorums(world, Quorums(3, 2, 2), until_epoch=2)
        _cut(world, *world.hosts)
        async with asyncio.timeout(15):  # seconds of virtual time
            assert (await scan_all(kv, "backup", 0.5))["default"].keys == 200
