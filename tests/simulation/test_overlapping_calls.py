"""On a healthy cluster, an eventual put or delete takes one order with each kind of strong call (R224)."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import permutations
from typing import Any

import pytest
from simulation.small import DYNAMO, inside, run, serving, serving_dynamo

import kvclient
from kvnode.config import StoreConfig
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import conversion

pytestmark = pytest.mark.slow


async def increment(kv: kvclient.Kv, *keys: str) -> None:
    async def change(tx: Any) -> None:
        for key in keys:
            item = await tx.get(key)
            tx.put(key, item.value + 1 if item else 1)

    await kv.atomically(change)


INCREMENTS = {
    "update": lambda kv, key: kv.update(key, lambda value: value + 1, default=0),
    "incr": lambda kv, key: kv.incr(key),
    "primary": lambda kv, key: increment(kv, key, "z"),
    "secondary": lambda kv, key: increment(kv, "a", key),
}
WRITES = {
    "put": lambda kv, key: kv.put(key, 0),
    "quorum delete": lambda kv, key: kv.delete(key, consistency="quorum"),
    "sent once": lambda kv, key: kv.put(key, 0, exactly_once=False),
    "short timeout": lambda kv, key: kv.put(key, 0, timeout=0.09),
    "batch": lambda kv, key: kv.put_many({key: 0, "other": 0}, raise_errors=True),
    "prefix": lambda kv, key: kv.delete_prefix(key),
}
LARGE = 1_000_000


async def after(delay_s: float, call: Any) -> None:
    await asyncio.sleep(delay_s)
    await call


async def is_reset(kv: kvclient.Kv, key: str) -> bool:
    item = await kv.get(key, consistency="strong", r=3)
    return item is None or item.value < LARGE


@pytest.mark.parametrize("strong", INCREMENTS)
@inside(serving_dynamo)
async def test_a_reset_survives_an_increment_at_any_offset(world: SimWorld, strong: str) -> None:
    async with kvclient.connect(world.addresses) as one, kvclient.connect(world.addresses) as other:
        for name, write in WRITES.items():
            for step in range(-6, 10):
                key, offset_s = f"k/{name}/{step}/", step * 0.0007
                await one.put(key, LARGE, consistency="strong" if step % 2 else "quorum")
                await asyncio.gather(after(offset_s, write(one, key)), after(-offset_s, INCREMENTS[strong](other, key)))
                assert await is_reset(one, key), key


@pytest.mark.parametrize("strong", ["incr", "secondary"])
@inside(serving_dynamo)
async def test_a_reset_survives_increments_that_never_pause(world: SimWorld, strong: str) -> None:
    async def hammer() -> None:
        async with kvclient.connect(world.addresses) as kv:
            while True:
                await INCREMENTS[strong](kv, "k")

    hammers = [asyncio.ensure_future(hammer()) for _ in range(3)]
    async with kvclient.connect(world.addresses) as kv:
        for name, write in WRITES.items():
            await kv.put("k", LARGE, consistency="strong")
            await write(kv, "k")
            assert await is_reset(kv, "k"), name
    for task in hammers:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@pytest.mark.parametrize("level", ["eventual", "quorum"])
@inside(lambda: serving(replace(DYNAMO, stores={**DYNAMO.stores, "roles": StoreConfig("roles", type="set", w=1)})))
async def test_the_delete_of_a_set_survives_an_update_at_any_offset(world: SimWorld, level: str) -> None:
    async with kvclient.connect(world.addresses) as one, kvclient.connect(world.addresses) as other:
        for step in range(-6, 16):
            key, offset_s = f"k{step}", step * 0.0004
            await one.store("roles").put(key, ["admin"], consistency="strong")
            update = other.store("roles").update(key, lambda roles: [*roles, f"{len(roles)} before"], default=[])
            delete = one.store("roles").delete(key, consistency=level)
            await asyncio.gather(after(offset_s, delete), after(-offset_s, update))
            item = await one.store("roles").get(key, consistency="strong", r=3)
            assert item is None or set(item.value) == {"0 before"}, key


async def value_after_a_lost_reply(world: SimWorld) -> object:
    """Store a put of 10, lose its reply, and increment the key before the client resends the put."""
    primary = world.owners(b"default\0k")[0]

    async def put() -> None:
        async with kvclient.connect(world.addresses) as kv:
            world.network.wire(primary.name, "writer").latency_s = 0.1
            await kv.put("k", 10)

    async with kvclient.connect(world.addresses) as kv:
        writer = world.spawn("writer", put)
        while await kv.get("k") is None:
            await asyncio.sleep(0.005)
        await kv.incr("k")
        world.network.reset("writer", primary.name)
        await writer
        return (await kv.get("k", consistency="strong", r=3)).value


@pytest.mark.patches
def test_a_resend_is_no_second_write(monkeypatch: pytest.MonkeyPatch) -> None:
    world = serving_dynamo()
    assert run(world, value_after_a_lost_reply(world)) == 11
    conversion.write_in_doubt_is_converted(monkeypatch)
    world = serving_dynamo()
    assert run(world, value_after_a_lost_reply(world)) == 10


async def resets_lost_to_slow_rounds(world: SimWorld) -> int:
    """Race puts with increments on distant nodes, whose rounds take longer than the client waits before it hedges."""
    for source, target in permutations(world.hosts, 2):
        world.network.wire(source.name, target.name).latency_s = 0.035
    lost = 0
    async with kvclient.connect(world.addresses) as one, kvclient.connect(world.addresses) as other:
        for step in range(6):
            for number in range(30):
                await after(0.011, one.put(f"quick{number}", 0))
            key = f"k{step}"
            await other.put(key, LARGE, consistency="quorum")
            await asyncio.gather(other.incr(key), after(step * 0.018, one.put(key, 0)))
            lost += not await is_reset(other, key)
    return lost


@pytest.mark.patches
def test_a_reset_survives_a_round_that_outlasts_the_delay_of_a_hedge(monkeypatch: pytest.MonkeyPatch) -> None:
    world = serving_dynamo()
    assert run(world, resets_lost_to_slow_rounds(world)) == 0
    conversion.overtaken_write_is_acknowledged(monkeypatch)
    world = serving_dynamo()
    assert run(world, resets_lost_to_slow_rounds(world)) > 0


async def coordinators_after_quick_puts(world: SimWorld, call: Any) -> int:
    """Return how many distant nodes a client sends `call` to, after it has grown used to the speed of default puts."""
    for source, target in permutations(world.hosts, 2):
        world.network.wire(source.name, target.name).latency_s = 0.035
    async with kvclient.connect(world.addresses) as kv:
        for number in range(60):
            await after(0.011, kv.put(f"quick{number}", 0))
        before = {link: link.requests.count for link in kv._pool.links.values()}
        await call(kv, "k")
        return sum(link.requests.count > count for link, count in before.items())


@pytest.mark.patches
@pytest.mark.parametrize("name", ["quorum delete", "incr"])
def test_a_write_that_waits_for_distant_replicas_keeps_its_coordinator(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    world, call = serving_dynamo(), (WRITES | INCREMENTS)[name]
    assert run(world, coordinators_after_quick_puts(world, call)) == 1
    conversion.quick_writes_make_others_overdue(monkeypatch)
    world = serving_dynamo()
    assert run(world, coordinators_after_quick_puts(world, call)) > 1
