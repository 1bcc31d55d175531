"""R163, R254: an entry of the due index can outlast both a change of `hash_tags` and a restart."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count

import pytest
from simulation.small import inside, serving

import kvclient
from kvclient.wire.values import name_hash
from kvnode.config import Config, StoreConfig, local, store_tables
from kvnode.server import messages as m
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.admin import store_settings


def config(*, hash_tags: bool) -> Config:
    base = replace(local(3), partitions=16)
    store = StoreConfig("s", bytes_max=1 << 20, gc_grace_s=60, hash_tags=hash_tags)
    return replace(base, stores={**base.stores, "s": store})


@pytest.mark.slow
@inside(lambda: serving(config(hash_tags=False)))
async def test_a_restarted_node_drops_the_entry_of_a_former_row_key(world: SimWorld) -> None:
    # A replica stands in for the primary, and indexes a key. The key is purged, and the empty store gets hash tags,
    # which make that replica the primary of the key's name. The replica restarts before its entry is due.
    view = world.hosts[0].node.view
    primary, stand_in, _ = view.of(b"s\0{0}").owners
    tag = next(tag for tag in count() if view.of_partition("s", name_hash(b"s\0%d" % tag) % 16).owners[0] == stand_in)
    names = (f"{{{tag}}}{number}" for number in count())
    key = next(name for name in names if view.of(f"s\0{name}".encode()).owners[:2] == (primary, stand_in))
    await world.stop(primary)
    async with kvclient.connect(world.addresses, timeout=1) as kv:
        await asyncio.sleep(2)
        await kv.store("s").put(key, 1, ttl=90, w=1)
        await asyncio.sleep(1)
        world.start(primary)
        await asyncio.sleep(5)
        await kv.store("s").delete(key, w=1)
        await asyncio.sleep(70)
        request = store_settings.message(m.SET_STORES, store_tables.to_tables(config(hash_tags=True).stores))
        reply = await kv._pool.links[world.hosts[stand_in].name].send_request(request, world.loop.now_s + 10)
        assert not store_settings.parse_reply(reply.stats).refused
    await world.stop(stand_in)
    world.start(stand_in)
    await world.serving()
    assert list(world.hosts[stand_in].engine.scan_meta("due/value/"))
    await asyncio.sleep(20)
    assert not list(world.hosts[stand_in].engine.scan_meta("due/"))
    assert world.hosts[stand_in].node.background.purge.stats()["waiting"] == 0
