"""Requests wait for room on a full connection, and have no effect unless they are sent."""

import asyncio
from dataclasses import replace

import pytest

import kvclient
from kvclient.net.connections import send_queue
from kvclient.testing import Simulator
from kvclient.wire import client_messages as m
from kvnode.config import Limits, local


def simulated(scenario):
    """Make a test of `scenario`, with one node whose connections carry two requests."""

    async def run(sim):
        async with kvclient.connect(sim.address) as kv:
            await scenario(sim, kv, kv._pool.links["n1"])

    return lambda: Simulator(replace(local(1), partitions=4, limits=Limits(link_requests_max=2)))(run, seeds=1)


async def start(call):
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0)
    return task


@simulated
async def test_calls_of_every_kind_wait_for_their_turn(sim, kv, link):
    async def listed():
        return [item async for item in kv.scan("none/")]

    sums = asyncio.gather(*(kv.incr("n") for _ in range(20)))
    others = asyncio.gather(kv.put("k", 1), kv.get_many(["a", "b"], raise_errors=True), kv.status(), listed())
    assert sorted(item.value for item in await sums) == list(range(1, 21))
    assert (await others)[-1] == []


@simulated
async def test_a_write_that_expires_or_is_cancelled_in_the_queue_is_never_sent(sim, kv, link):
    link.pause_writing()
    for options in ({}, {"consistency": "strong"}, {"exactly_once": False}):
        began_s = sim.now
        with pytest.raises(kvclient.Overloaded, match="is full"):
            await kv.put("k", 1, timeout=2, **options)
        assert 1.5 < sim.now - began_s <= 2
    (await start(kv.put("k", 1, create=True))).cancel()
    await asyncio.sleep(0.01)
    assert not link.has_waiting
    read = await start(kv.get("k", consistency="strong"))
    link.resume_writing()
    assert await read is None


@simulated
async def test_a_waiting_write_is_not_applied_when_the_client_closes(sim, kv, link):
    link.pause_writing()
    write = await start(kv.put("k", 1, create=True))
    await kv.close()
    with pytest.raises(kvclient.NotConnected):
        await asyncio.wait_for(write, 0.1)


@simulated
async def test_a_write_with_its_timestamp_waits_for_the_send_buffer(sim, kv, link):
    write = await start(kv.put("k", 1, timeout=10))
    link.pause_writing()
    await asyncio.sleep(5)
    link.resume_writing()
    assert (await write).etag == (await kv.get("k")).etag


@simulated
async def test_a_request_tells_the_node_only_the_time_that_it_has_left(sim, kv, link):
    link.pause_writing()
    message = m.Get(0, b"default\0k", 0, 1, 5000, 0)
    reply = link.send_request(message, link.loop.time() + 5)
    await asyncio.sleep(3)
    link.resume_writing()
    assert isinstance(await reply, m.ItemReply)
    assert message.timeout_ms <= 2000


@simulated
async def test_only_one_call_of_a_typed_batch_waits(sim, kv, link):
    link.pause_writing()
    batch = await start(kv.store("typed", model=int).put_many(dict.fromkeys("abcdef", 1), raise_errors=True))
    await asyncio.sleep(1)
    assert link._small.count == 1
    link.resume_writing()
    assert len(await batch) == 6


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_waiting_calls_move_to_another_node(fault):
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            getattr(sim.faults, fault)((await kv.explain("n"))["preference"][0])
            sums = await asyncio.gather(*(kv.incr("n") for _ in range(20)))
            assert sorted(item.value for item in sums) == list(range(1, 21))

    Simulator(replace(local(3), partitions=4, limits=Limits(link_requests_max=2)))(scenario, seeds=1)


@pytest.mark.patches
@pytest.mark.parametrize("limit", ["REQUESTS_MAX", "BYTES_MAX"])
async def test_a_full_queue_refuses_at_once(cluster, kv, monkeypatch, limit):
    monkeypatch.setattr(send_queue, limit, 1)
    link = kv._pool.links[cluster.primary("k").name]
    link.pause_writing()
    first = await start(kv.put("k", 1, timeout=30))
    assert isinstance((await start(kv.put("k", 2))).exception(), kvclient.Overloaded)
    link.resume_writing()
    await first
