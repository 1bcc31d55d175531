"""R35, R37, R272: outages around a purge lose no write that is still on its way, and revive no key."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest
from simulation.small import inside, read, serving

import kvclient
from kvnode.config import Config, Limits, StoreConfig, local, store_tables
from kvnode.core.model.record import KeyState
from kvnode.server import messages as m
from kvnode.testing.simulation.world import SimHost, SimWorld
from kvnode.tools.admin import store_settings

pytestmark = pytest.mark.slow


def config(nodes: int = 4, limits: Limits | None = None, **store: object) -> Config:
    return replace(local(nodes), partitions=4, stores={"default": StoreConfig(**store)}, limits=limits or Limits())


def owners(world: SimWorld, key: str) -> list[SimHost]:
    return world.owners(f"default\0{key}".encode())


def outsider(world: SimWorld, key: str) -> SimHost:
    return next(host for host in world.hosts if host not in owners(world, key))


def row(host: SimHost, key: str) -> KeyState:
    name = f"default\0{key}".encode()
    return host.node.registers.known(host.node.view.of(name).prefix + name)


def set_cut(world: SimWorld, lone: SimHost, *, is_cut: bool) -> None:
    for other in world.hosts:
        if other is not lone:
            world.network.wire(lone.name, other.name).is_blocked = is_cut
            world.network.wire(other.name, lone.name).is_blocked = is_cut


async def until(condition: Callable[[], object], step_s: float = 0.5) -> None:
    async with asyncio.timeout(200):
        while not condition():
            await asyncio.sleep(step_s)


async def write_alone(world: SimWorld, lone: SimHost, *keys: str, w: int | str = "any") -> None:
    """Cut `lone` off, and let it acknowledge writes of which it has the only copies."""

    async def write(kv: kvclient.Kv) -> None:
        set_cut(world, lone, is_cut=True)
        await asyncio.sleep(10)
        for key in keys:
            await kv.put(key, "alone", w=w)

    await world.run_client_at(lone, "writer", write)


async def send(world: SimWorld, at: SimHost, request: m.Message) -> None:
    await world.run_client_at(
        at, "operator", lambda kv: kv._pool.links[at.name].send_request(request, world.loop.now_s + 10)
    )


async def interrupt_batch(world: SimWorld, key: str) -> SimHost:
    """Kill the last replica of `key` when only the first has settled it, and return that replica."""
    first, _, last = owners(world, key)
    world.network.wire(first.name, last.name).set_latency(world.loop, 0.2)
    await until(lambda: row(first, key).settled, 0.05)
    world.crash(last.index)
    return last


@inside(lambda: serving(config()))
async def test_a_hint_outlasts_a_partition_of_minutes_while_sessions_expire(world: SimWorld) -> None:
    await world.run_client("web", lambda kv: kv.put_many(dict.fromkeys("abcdefgh", 1), ttl=70))
    await write_alone(world, lone := outsider(world, "k"), "k")
    await asyncio.sleep(200)
    set_cut(world, lone, is_cut=False)
    await asyncio.sleep(20)
    assert await read(world, "k") == "alone"


def with_spare() -> SimWorld:
    world = SimWorld(1, config(3, Limits(hint_age_s=30)), spares=1)
    for index in range(3):
        world.start(index)
    world.run(world.serving())
    return world


@pytest.mark.parametrize("returns_briefly", [False, True])
@inside(with_spare)
async def test_a_replica_that_has_lost_keys_during_a_partition_hands_their_writes_over(
    world: SimWorld, returns_briefly: bool
) -> None:
    first, lone, keys = world.hosts[0], world.hosts[2], "abcdefghijkl"
    await write_alone(world, lone, *keys, w=1)
    await asyncio.sleep(170)
    if returns_briefly:  # all nodes are connected and no hint is left, but anti-entropy has not run (decision 0024)
        set_cut(world, lone, is_cut=False)
        await asyncio.sleep(0.3)
        set_cut(world, lone, is_cut=True)
        await asyncio.sleep(10)
    world.start(3)
    await asyncio.sleep(3)
    await send(world, first, m.ChangeMembership(0, "join", world.hosts[3].name, "", 0, b""))
    await until(lambda: first.node.view.membership.number == 3)
    assert any(lone not in owners(world, key) for key in keys)
    set_cut(world, lone, is_cut=False)
    await asyncio.sleep(30)
    assert [await read(world, key) for key in keys] == ["alone"] * len(keys)


@inside(lambda: serving(config()))
async def test_a_node_that_was_removed_during_a_partition_delivers_its_writes_minutes_later(world: SimWorld) -> None:
    # Meanwhile every node of the new ring responds, and none of them knows of the write (decision 0024).
    lone, first, _ = owners(world, "k")
    await write_alone(world, lone, "k", w=1)
    await send(world, first, m.ChangeMembership(0, "leave", lone.name, "", m.CHANGE_DEAD, b""))
    await until(lambda: first.node.view.membership.member(lone.name) is None)
    await world.run_client_at(first, "web", lambda kv: kv.put_many(dict.fromkeys("abcdefgh", 1), ttl=70))
    await asyncio.sleep(120)
    set_cut(world, lone, is_cut=False)
    await asyncio.sleep(20)
    assert await read(world, "k") == "alone"


@inside(lambda: serving(config()))
async def test_a_hint_outlasts_a_change_to_strong_only(world: SimWorld) -> None:
    await write_alone(world, lone := outsider(world, "k"), "k")
    tables = store_tables.to_tables(config(mix="strong-only").stores)
    await send(world, first := owners(world, "k")[0], store_settings.message(m.SET_STORES, tables))
    await asyncio.sleep(90)
    set_cut(world, lone, is_cut=False)
    await asyncio.sleep(20)
    assert (first.node.view.stores["default"].mix, await read(world, "k")) == ("strong-only", "alone")


@inside(lambda: serving(config()))
async def test_a_hint_from_before_a_delete_stays_hidden_after_w_has_changed(world: SimWorld) -> None:
    await write_alone(world, lone := outsider(world, "k"), "k")
    await world.run_client_at(first := owners(world, "k")[0], "admin", lambda kv: kv.delete("k"))
    await asyncio.sleep(150)
    await send(world, first, store_settings.message(m.SET_STORES, store_tables.to_tables(config(w=2).stores)))
    set_cut(world, lone, is_cut=False)
    await asyncio.sleep(20)
    assert (first.node.view.stores["default"].w, await read(world, "k")) == (2, None)


@inside(lambda: serving(config(gc_grace_s=60)))
async def test_a_hint_from_before_a_delete_stays_hidden_after_an_interrupted_batch(world: SimWorld) -> None:
    await write_alone(world, lone := outsider(world, "k"), "k")
    await world.run_client_at(owners(world, "k")[0], "admin", lambda kv: kv.delete("k"))
    last = await interrupt_batch(world, "k")
    set_cut(world, lone, is_cut=False)
    await asyncio.sleep(15)
    assert await read(world, "k") is None
    world.start(last.index)
    await until(lambda: last.is_serving and not any(row(host, "k").committed_ballot for host in owners(world, "k")))
    assert await read(world, "k") is None


@inside(lambda: serving(config(gc_grace_s=60)))
async def test_a_hint_that_waits_for_an_interrupted_batch_does_not_stop_the_next_one(world: SimWorld) -> None:
    # The deferred hint keeps the replicas catching up, and they would defer the batch for that.
    await world.run_client("admin", lambda kv: kv.delete("k"))
    await asyncio.sleep(50)
    await write_alone(world, lone := outsider(world, "k"), "k")
    last = await interrupt_batch(world, "k")
    set_cut(world, lone, is_cut=False)
    await asyncio.sleep(10)
    world.start(last.index)
    await asyncio.sleep(25)
    assert await read(world, "k") == "alone"


@inside(lambda: serving(config(3)))
async def test_a_renewal_that_is_in_flight_at_the_expiry_does_not_undo_a_strong_read(world: SimWorld) -> None:
    first, second, third = owners(world, "k")
    await world.run_client_at(first, "web", lambda kv: kv.put("k", 1, ttl=4))

    seen = []

    async def renew(kv: kvclient.Kv) -> None:
        await asyncio.sleep(3.7)
        await kv.put("k", 1, ttl="keep")  # the touch can then skip its prepare
        for other in (second, third):
            world.network.wire(first.name, other.name).set_latency(world.loop, 0.9)
        seen.append(bool(await kv.touch("k", ttl=600)))

    async def look(kv: kvclient.Kv) -> None:
        await asyncio.sleep(4.4)
        seen.append(await kv.get("k") is not None)

    await asyncio.gather(world.run_client_at(first, "app", renew), world.run_client_at(second, "check", look))
    assert seen == [await read(world, "k") is not None] * 2


@pytest.mark.parametrize("nodes", [1, 3])
def test_expired_values_are_purged_with_a_large_clock_tolerance(nodes: int) -> None:
    @inside(lambda: serving(config(nodes, Limits(max_offset_ms=5000), replicas=nodes, gc_grace_s=60)))
    async def purge(world: SimWorld) -> None:
        await world.run_client("web", lambda kv: kv.put_many(dict.fromkeys("abcd", 1), ttl=80))
        await asyncio.sleep(95)
        assert sum(host.node.background.purge.purged for host in world.hosts) == 4

    purge()
