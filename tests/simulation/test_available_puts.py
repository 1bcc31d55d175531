"""A put with W = 1 that meets a strong write does not fail because other nodes are dead or slow (R224)."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from simulation.small import inside, run
from simulation.test_converted_writes import refusals, repeating, zoned

import kvclient
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import conversion

pytestmark = pytest.mark.slow
KEYS = [f"counter/{number}" for number in range(6)]


async def two_lose_power(world: SimWorld) -> None:
    for host in world.hosts[1:]:
        host.kill(0, silently=True)


async def links_slow_down(world: SimWorld, latency_s: float = 0.5) -> None:
    for one in world.hosts:
        for other in world.hosts:
            world.network.wire(one.name, other.name).latency_s = latency_s


async def links_become_slow(world: SimWorld) -> None:
    await links_slow_down(world, 0.7)


async def links_are_slow(world: SimWorld) -> None:
    await links_slow_down(world, 0.4)
    await asyncio.sleep(3)


async def failed_puts(world: SimWorld, fault, timeout_s: float) -> list[BaseException]:
    async with kvclient.connect(world.addresses) as kv, kvclient.connect(world.addresses) as worker:
        for key in KEYS * 5:  # the clients learn how fast the nodes are
            await kv.put(key, 0)
            await worker.incr(key)
        await asyncio.sleep(0.5)
        await fault(world)
        counting = asyncio.gather(*(worker.incr(key) for key in KEYS), return_exceptions=True)
        await asyncio.sleep(0.01)
        results = await asyncio.gather(*(kv.put(key, 0, timeout=timeout_s) for key in KEYS), return_exceptions=True)
        await counting
    return [result for result in results if isinstance(result, BaseException)]


each_fault = pytest.mark.parametrize(
    ("fault", "timeout_s", "mutant"),
    [
        (two_lose_power, 5, conversion.converted_write_leaves_its_node),
        (links_become_slow, 5, conversion.converted_write_is_never_withdrawn),
        (links_are_slow, 0.4, conversion.write_is_converted_on_slow_links),
    ],
)


@each_fault
def test_every_put_succeeds(fault, timeout_s, mutant) -> None:
    world = zoned()
    assert run(world, failed_puts(world, fault, timeout_s)) == []


@pytest.mark.patches
@each_fault
def test_a_put_fails_with_the_mutant(monkeypatch, fault, timeout_s, mutant) -> None:
    mutant(monkeypatch)
    world = zoned()
    assert run(world, failed_puts(world, fault, timeout_s))


@pytest.mark.reaches("converted-write-withdrawn")
@inside(zoned)
async def test_a_withdrawn_write_is_not_applied_when_its_round_continues(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses) as kv:
        await links_slow_down(world)
        deleting = asyncio.ensure_future(kv.delete("k", consistency="strong", timeout=60))
        await asyncio.sleep(0.01)
        item = await kv.put("k", "once")
        await links_slow_down(world, 0.001)
        await deleting
        await asyncio.sleep(2)  # a write that was still queued would now be applied, with a strong version
        stored = await kv.get("k", consistency="strong", r=3, timeout=60)
        assert stored is None or stored.version == item.version


@inside(zoned)
async def test_a_put_succeeds_if_its_node_falls_silent_after_refusing_it(world: SimWorld) -> None:
    async with kvclient.connect(world.addresses) as kv:
        for _ in range(20):
            await kv.incr("k")
        before, counting = refusals(), asyncio.ensure_future(kv.incr("k"))
        putting = asyncio.ensure_future(kv.put("k", 0, timeout=1))
        while refusals() == before:
            assert not putting.done(), "the put was not refused"
            await asyncio.sleep(0.00005)
        await asyncio.sleep(0.001)
        world.owners(b"default\0k")[0].kill(0, silently=True)
        await asyncio.gather(putting, counting)
        assert (await kv.get("k")).value <= 1


@pytest.mark.reaches("write-waits-for-its-turn")
@inside(zoned)
async def test_a_put_that_is_too_short_for_a_conversion_still_resets_a_busy_counter(world: SimWorld) -> None:
    """R245."""
    await links_slow_down(world, 0.09)
    async with kvclient.connect(world.addresses) as kv, kvclient.connect(world.addresses) as worker:
        for _ in range(30):  # the client learns to hedge a put after 20 ms, and the nodes measure their links
            await kv.put("k", 0)
            await asyncio.sleep(0.05)
        await worker.incr("k", 10**6)
        async with repeating(lambda: worker.incr("k"), lambda: worker.incr("k")):
            await kv.put("k", 0, timeout=1)
        assert (await kv.get("k", consistency="strong", r=3)).value < 10**6


@inside(zoned)
async def test_a_client_reads_its_converted_removal(world: SimWorld) -> None:
    await links_slow_down(world, 0.001)
    async with kvclient.connect(world.addresses, zone="z0") as one, kvclient.connect(world.addresses, zone="z1") as two:
        for at in range(12):
            key = f"user/{at}"
            await one.store("sets").add(key, ["admin", "user"], w=3)
            async with repeating(partial(two.store("sets").add, key, "team", consistency="strong")):
                await asyncio.sleep(0.0003 * at)
                await one.store("sets").remove(key, "admin")
                assert "admin" not in (await one.store("sets").get(key)).value
