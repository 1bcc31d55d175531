"""An eventual write that is sent as a strong one keeps the meaning of its call (R224, R243, R244)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from simulation.small import CONFIG, DYNAMO, inside, run, serving

import kvclient
from kvclient.wire.values import version_timestamp_ms
from kvnode.config import StoreConfig
from kvnode.core.marks import mark_counts
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import conversion

pytestmark = pytest.mark.slow


def zoned() -> SimWorld:
    nodes = tuple(replace(node, zone=f"z{at}") for at, node in enumerate(CONFIG.nodes))
    return serving(replace(CONFIG, nodes=nodes, stores={**DYNAMO.stores, "sets": StoreConfig("sets", type="set", w=1)}))


@asynccontextmanager
async def repeating(*calls: Callable[[], Any]) -> AsyncIterator[None]:
    """Repeat each call without a pause, until the block ends."""

    async def repeat(call: Callable[[], Any]) -> None:
        while is_running:
            await call()

    is_running = True
    tasks = [asyncio.ensure_future(repeat(call)) for call in calls]
    await asyncio.sleep(0.02)
    yield
    is_running = False
    await asyncio.gather(*tasks)


@inside(zoned)
async def test_a_converted_put_returns_the_item_that_is_stored(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses) as kv:
        async with repeating(lambda: kv.incr("k", 0), lambda: kv.incr("k", 0)):
            item = await kv.put("k", 5, ttl=100)
        stored = await kv.get("k", consistency="strong")
    assert version_timestamp_ms(item.version) == 0, "the put was not converted"
    assert (item.value, item.expires_at) == (stored.value, stored.expires_at)
    assert (item.expires_at - item.created_at).total_seconds() == 100


@pytest.mark.reaches("contested-write-refused")
@inside(zoned)
async def test_a_converted_put_of_a_set_returns_the_whole_value(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses) as kv:
        sets = kv.store("sets")
        adding = asyncio.ensure_future(sets.add("k", "old", consistency="strong"))
        await asyncio.sleep(0.0005)
        item = await sets.put("k", ["b", "a"], ttl=100)
        await adding
        stored = await sets.get("k", consistency="strong")
    assert (item.value, item.state, item.expires_at) == (stored.value, stored.state, stored.expires_at)


@inside(zoned)
async def test_a_removal_follows_the_proposal_of_an_update_in_another_zone(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses, zone="z0") as one, kvclient.connect(world.addresses, zone="z1") as two:
        for key in "abc":
            await one.store("sets").put(key, ["admin"], consistency="quorum")
            await one.store("sets").update(key, lambda roles: [*roles, "user"])
            await asyncio.sleep(0.005)  # the proposal has arrived, but its commit has not
            await two.store("sets").remove(key, "admin")
            assert set((await two.store("sets").get(key, consistency="strong", r=3)).value) == {"user"}


def refusals() -> int:
    return mark_counts()["contested-write-refused"]


@pytest.mark.patches
def test_continuous_puts_return_to_eventual_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refusals_after_the_last_strong_write(world: SimWorld) -> int:
        clients = [await kvclient.connect(world.addresses, zone=f"z{at}") for at in range(3)]
        for at, host in enumerate(world.hosts):
            for other in world.hosts:
                world.network.wire(host.name, other.name).latency_s = 0.01 + at * 0.003

        async def put(kv: kvclient.Kv) -> None:
            await kv.put("k", 0)
            await asyncio.sleep(0.01)

        async with repeating(*[partial(put, kv) for kv in clients]):
            before = refusals()
            for _ in range(3):
                await clients[0].incr("k")
            await asyncio.sleep(1)
            during = refusals()
            assert during > before
            await asyncio.sleep(0.2)
        for kv in clients:
            await kv.close()
        return refusals() - during

    world = zoned()
    assert run(world, refusals_after_the_last_strong_write(world)) == 0
    conversion.converted_writes_contest_their_key_forever(monkeypatch)
    world = zoned()
    assert run(world, refusals_after_the_last_strong_write(world)) > 0


@inside(zoned)
async def test_a_put_succeeds_beside_a_round_that_has_silently_lost_its_quorum(world: SimWorld) -> None:
    primary, *others = world.owners(b"default\0k")
    async with kvclient.connect(world.addresses) as kv:
        for other in others:
            world.network.wire(other.name, primary.name).latency_s = 5
        stuck = asyncio.ensure_future(kv.incr("k", timeout=0.01))
        await asyncio.sleep(0.002)
        await kv.put("k", 7, timeout=2)
        assert (await kv.get("k")).value == 7
        await asyncio.gather(stuck, return_exceptions=True)


@inside(zoned)
async def test_a_short_timeout_leaves_time_for_the_eventual_write_after_a_rejection(world: SimWorld) -> None:
    _primary, *others = world.owners(b"default\0k")
    async with kvclient.connect(world.addresses) as kv:
        incrementing = asyncio.ensure_future(kv.incr("k", timeout=0.05))
        before = refusals()
        putting = asyncio.ensure_future(kv.put("k", 7, timeout=0.04))
        while refusals() == before:
            assert not putting.done(), "the put was not refused"
            await asyncio.sleep(0.00005)
        for other in others:
            world.crash(world.hosts.index(other))
        await putting
        assert (await kv.get("k")).value == 7
        await asyncio.gather(incrementing, return_exceptions=True)
