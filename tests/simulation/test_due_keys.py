"""R254: the due index follows changes of the store settings and of the ring."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulation.small import CONFIG, inside, serving

import kvclient
from kvnode.config import Config, Limits, StoreConfig, local, store_tables
from kvnode.server import messages as m
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.admin import store_settings

pytestmark = pytest.mark.slow


def with_grace(gc_grace_s: int) -> Config:
    stores = {"default": StoreConfig(replicas=1, gc_grace_s=gc_grace_s)}
    return replace(local(1), partitions=4, stores=stores, limits=Limits(scan_pause_s=86_400))


async def send(world: SimWorld, kv: kvclient.Kv, request: m.Message) -> None:
    await kv._pool.links["n1"].send_request(request, world.loop.now_s + 10)


@pytest.mark.parametrize("gc_grace_s", [60, 100])
@inside(lambda: serving(with_grace(80)))
async def test_a_tombstone_follows_a_new_gc_grace(world: SimWorld, gc_grace_s: int) -> None:
    purge = world.hosts[0].node.background.purge
    async with kvclient.connect(world.addresses) as kv:
        await kv.delete("k", w=1)
        await asyncio.sleep(10)
        tables = store_tables.to_tables(with_grace(gc_grace_s).stores)
        await send(world, kv, store_settings.message(m.SET_STORES, tables))
    assert world.hosts[0].node.view.stores["default"].gc_grace_s == gc_grace_s
    await asyncio.sleep(gc_grace_s - 11)
    assert purge.purged == 0
    await asyncio.sleep(10)
    assert purge.purged == 1


@inside(lambda: serving(replace(CONFIG, nodes=local(4).nodes, partitions=16, limits=Limits(scan_pause_s=5))))
async def test_each_key_has_one_entry_at_its_primary_after_a_ring_change(world: SimWorld) -> None:
    def entries(index: int) -> int:
        return sum(packed.count(b"default\0") for _, packed in world.hosts[index].engine.scan_meta("due/"))

    async with kvclient.connect(world.addresses) as kv:
        await kv.put_many({str(number): "v" for number in range(40)}, ttl=40, raise_errors=True)
        await asyncio.sleep(2)
        assert entries(3) > 0
        await send(world, kv, m.ChangeMembership(0, "leave", world.hosts[3].name, "", 0, b""))
    await world.hosts[3].ended
    await asyncio.sleep(20)
    assert sum(map(entries, range(3))) == 40
    await asyncio.sleep(23)
    assert [host.node.usage.of("default").keys for host in world.hosts[:3]] == [0, 0, 0]
