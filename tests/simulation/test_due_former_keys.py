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
    # A node has indexed a key, which has been purged since. The empty store gets hash tags, which make that node the
    # primary of the key's name in another partition. After a restart, the entry is due before it is pruned.
    view = world.hosts[0].node.view
    tag = next(tag for tag in count() if view.of_partition("s", name_hash(b"s\0%d" % tag) % 16).owners[0] == 0)
    names = (b"s\0{%d}%d" % (tag, number) for number in count())
    key = next(view.of(name).prefix + name for name in names if view.of(name).owners[0] != 0)
    async with kvclient.connect(world.addresses) as kv:
        request = store_settings.message(m.SET_STORES, store_tables.to_tables(config(hash_tags=True).stores))
        reply = await kv._pool.links[world.hosts[0].name].send_request(request, world.loop.now_s + 10)
        assert not store_settings.parse_reply(reply.stats).refused
    await world.stop(0)
    world.start(0)
    await world.serving()
    await asyncio.sleep(1)
    host = world.hosts[0]
    host.node.background.purge.index.add(key, host.clock.wall_ms() + 1000)
    host.node.background.purge.index.flush(0)
    await asyncio.sleep(0.5)
    assert list(host.engine.scan_meta("due/"))
    await asyncio.sleep(2)
    assert not list(host.engine.scan_meta("due/"))
    assert host.node.background.purge.stats()["waiting"] == 0
