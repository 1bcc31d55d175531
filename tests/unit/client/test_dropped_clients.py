"""An asyncio client closes itself once nothing uses it, as a sync client does."""

import asyncio
import gc

import pytest

import kvclient


async def collect():
    for _ in range(2):
        await asyncio.sleep(0)
        gc.collect()
    await asyncio.sleep(0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lazy", [False, True])
async def test_a_dropped_client_closes_its_connections(cluster, lazy):
    kv = await kvclient.connect(cluster.nodes[0].address, lazy=lazy, timeout=30)
    await kv.update("k", lambda count: count + 1, default=0)
    await kv.get("k", max_age=60)
    links = list(kv._connected()._pool.links.values())
    del kv
    await collect()
    assert {link.is_open for link in links} == {False}


USES = {
    "store": lambda kv: kv.store("other"),
    "scan": lambda kv: kv.scan(),
    "ls": lambda kv: kv.ls(),
    "watch": lambda kv: kv.watch("k"),
    "prefix watch": lambda kv: kv.watch_prefix(),
    "lock": lambda kv: kv.lock("k", ttl=5),
}


@pytest.mark.slow
@pytest.mark.parametrize("use", USES)
async def test_whatever_came_from_a_client_keeps_it_open(cluster, use):
    kv = await kvclient.connect(cluster.nodes[0].address)
    pool, kept = kv._pool, USES[use](kv)
    del kv
    await collect()
    assert not pool.is_closed
    del kept
    await collect()
    assert pool.is_closed
