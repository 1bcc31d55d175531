"""A requested compaction removes the deleted and expired values from the live rows, or says why it cannot (R95)."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulation.small import CONFIG, inside, serving

import kvclient
from kvnode.config import StoreConfig
from kvnode.server.repair.purge.scheduler import Purge

pytestmark = [pytest.mark.patches, pytest.mark.slow]
SECRET = "12 Erased Street"


@pytest.fixture
def no_purge(monkeypatch):
    """The purge is far behind, so it frees no value."""
    monkeypatch.setattr(Purge, "tick", lambda *_: None)


async def compact(world, *indexes):
    """Compact the nodes, by default all, and return why each may have left values."""
    compactions = [world.hosts[index].node.background.compaction for index in indexes or range(3)]
    for compaction in compactions:
        compaction.request(only_rows=False)
    while any(compaction.stats()["running"] for compaction in compactions):
        await asyncio.sleep(0.05)
    return [compaction.leftover for compaction in compactions]


def holders(world, text=SECRET):
    """Return the nodes whose rows or metadata contain `text`."""

    def stored(engine):
        rows = [(key, row.committed.body, row.accepted.body, row.overlay) for key, row in engine.scan(b"", b"\xff")]
        return repr([rows, list(engine.scan_meta(""))])

    return [host.name for host in world.hosts if text in stored(host.node.engine)]


async def delete_strongly(kv):
    await kv.delete("k")


async def delete_eventually(kv):
    await kv.delete("k", w=1)


async def delete_and_write_again(kv):
    await kv.delete("k", w=1)
    await kv.put("k", "another value", w=1)


async def delete_in_a_transaction(kv):
    await kv.transact({"a": kvclient.Put(1), "k": kvclient.Delete()})


async def expire(kv):
    await kv.touch("k", 1)
    await asyncio.sleep(1.1)


@pytest.mark.parametrize(
    "end", [delete_strongly, delete_eventually, delete_and_write_again, delete_in_a_transaction, expire]
)
@pytest.mark.parametrize("padding_bytes", [0, 50_000])
@inside(serving)
async def test_no_row_holds_a_value_that_has_ended(world, no_purge, end, padding_bytes):
    async with kvclient.connect(world.addresses) as kv:
        await kv.put_many({"k": SECRET + " " * padding_bytes, "other": 7})
        await asyncio.sleep(5)
        assert len(holders(world)) == 3
        await end(kv)
        assert (await compact(world), holders(world)) == ([""] * 3, [])
        assert (await kv.get("other", consistency="strong")).value == 7


@inside(serving)
async def test_a_node_without_a_majority_says_that_it_keeps_an_expired_value(world):
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("k", SECRET, ttl=3)
    await asyncio.sleep(1)
    world.crash(1)
    world.crash(2)
    await asyncio.sleep(3)
    began_s = world.loop.time()
    (leftover,) = await compact(world, 0)
    assert "wait for a majority" in leftover
    assert world.loop.time() - began_s < 2


@inside(serving)
async def test_the_sum_of_a_deleted_counter_goes_once_no_retry_needs_it(world, no_purge):
    def tables():
        rows = [row for host in world.hosts for _, row in host.node.engine.scan(b"", b"\xff")]
        return [row.committed.dedup_table for row in rows if balance.to_bytes(8) in row.committed.dedup_table]

    balance = 0x1234_5678_9ABC
    async with kvclient.connect(world.addresses) as kv, kvclient.connect(world.addresses) as other:
        await kv.incr("k", balance)
        await other.delete("k")
    await asyncio.sleep(5)
    assert len(tables()) == 3
    assert (await compact(world), tables()) == ([""] * 3, [])


@inside(serving)
async def test_a_purged_key_leaves_the_due_index(world, no_purge):
    for host in world.hosts:  # as a crash or a change of the ring can leave it
        host.node.background.purge.index.add(b"\0\0default\0" + SECRET.encode(), 1 << 50)
        host.node.background.purge.index.flush(0)
    await asyncio.sleep(0.1)
    assert len(holders(world)) == 3
    assert (await compact(world), holders(world)) == ([""] * 3, [])


@inside(lambda: serving(replace(CONFIG, stores={"default": StoreConfig(replicas=1, w=1)})))
async def test_a_hint_with_a_value_is_reported_until_it_is_delivered(world):
    async with kvclient.connect(world.addresses) as kv:
        owner = [host.name for host in world.hosts].index(kv._pool.router.replicas(b"default\0k")[0].name)
        others = [index for index in range(3) if index != owner]
        world.crash(owner)
        await asyncio.sleep(5)
        await kv.put("k", SECRET, w="any", ttl=1)
        assert any('w="any"' in leftover for leftover in await compact(world, *others))
        world.start(owner)
        await world.serving()
        await compact(world)  # the first phase of the command
        assert (await compact(world), holders(world)) == ([""] * 3, [])


@inside(serving)
async def test_the_first_phase_of_another_command_does_not_hide_what_the_files_keep(world, monkeypatch):
    node = world.hosts[0].node
    monkeypatch.setattr(type(node.engine), "erase", lambda _, callback: world.loop.call_soon(callback, "a backup runs"))
    await compact(world, 0)
    compaction = node.background.compaction
    compaction.request(only_rows=True)
    while compaction.stats()["running"]:
        await asyncio.sleep(0.05)
    assert compaction.leftover == "a backup runs"
    assert compaction.leftover_in_rows == ""
