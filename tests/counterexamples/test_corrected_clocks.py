"""A TTL that is acknowledged after the clocks were corrected is kept, and a mistaken jump loses no lock (R260).

Each scenario of `CASES` runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
from simulation.small import CONFIG, run, start_world
from support.fixed_schedules import Case, both_ways, claim

import kvclient
from kvclient import ClockSkew, Kv
from kvnode.server import messages as m
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import recovery as mutants

HOUR_S = 3600
STEP_MS = 2 * HOUR_S * 1000
EVERY_NODE = (0, 1, 2)


def play(main: Callable[[SimWorld, Kv], Awaitable[None]]) -> None:
    world = start_world(CONFIG)

    async def connected() -> None:
        await world.serving()
        async with kvclient.connect(world.addresses, consistency="strong") as kv:
            await asyncio.sleep(1.1)  # the next heartbeats are nearly a second away
            await main(world, kv)

    run(world, connected())


def set_clocks(world: SimWorld, nodes: tuple[int, ...], offset_ms: int) -> None:
    for index in nodes:
        world.hosts[index].clock.offset_ms = offset_ms


async def put_at(world: SimWorld, kv: Kv, node: str, issued_ms: int = 0, timeout_ms: int = 1000) -> str:
    """Send `node` a put with a TTL of ten minutes, and return the code of its failure, or "" if it is applied."""
    issued_ms = issued_ms or world.host(node).node.clock.wall_ms()
    series = issued_ms.to_bytes(8, "big")
    put = m.Mutate(
        0, b"default\0k", series, 1, 1, 1, issued_ms, issued_ms + timeout_ms, m.PUT, 0, "", b"\x011", 600_000, 0
    )
    reply = await kv._pool.links[node].send_request(put, world.loop.now_s + 1)
    return "" if isinstance(reply, m.Applied) else reply.code


async def claim_refused(write: Awaitable[object]) -> None:
    with suppress(ClockSkew):
        await write
        claim(False, "a TTL is acknowledged that the step will cut short")


@pytest.mark.reaches("ttl-outlasts-pending-step")
def every_kind_of_write_is_refused_until_time_has_followed() -> None:
    async def main(world: SimWorld, kv: Kv) -> None:
        await kv.put("old", 1)
        set_clocks(world, EVERY_NODE, STEP_MS)
        await asyncio.sleep(3)
        both = {"a": [kvclient.Put(1)], "b": [kvclient.Put(1, ttl=HOUR_S)]}
        await claim_refused(kv.put("k", 1, ttl=HOUR_S))
        await claim_refused(kv.put("k", 1, ttl=HOUR_S, consistency="eventual", w=1))
        await claim_refused(kv.incr("n", ttl=HOUR_S))
        await claim_refused(kv.touch("old", ttl=HOUR_S))
        await claim_refused(kv.store("sets").add("s", ["a"], ttl=HOUR_S, consistency="eventual"))
        await claim_refused(kv.transact(both))
        await claim_refused(kv.transact("b", both["b"]))
        await kv.put("brief", 1, ttl=20)
        await kv.put("lasting", 1)
        await asyncio.sleep(28)
        await kv.put("k", 1, ttl=HOUR_S)
        assert [item.key async for item in kv.scan()] == ["k", "lasting", "old"]

    play(main)


@pytest.mark.reaches("ttl-waits-for-clocks")
def the_first_write_after_a_correction_is_refused() -> None:
    async def main(world: SimWorld, kv: Kv) -> None:
        set_clocks(world, EVERY_NODE, STEP_MS)
        await claim_refused(kv.put("k", 1, ttl=HOUR_S))

    play(main)


def a_node_whose_own_clock_is_not_yet_corrected_refuses_too() -> None:
    """n1 and n2 are corrected between two heartbeats, and n3 coordinates a write before the next one."""

    async def main(world: SimWorld, kv: Kv) -> None:
        set_clocks(world, (0, 1), STEP_MS)
        await asyncio.sleep(0.1)
        claim(await put_at(world, kv, "n3") == ClockSkew.code, "n3 acknowledges a TTL that the step will cut short")

    play(main)


@pytest.mark.reaches("ttl-began-before-step")
def a_write_that_the_step_overtakes_is_refused() -> None:
    """The write has its issue time from before the step, and its timeout is longer than the step."""

    async def main(world: SimWorld, kv: Kv) -> None:
        issued_ms = world.hosts[0].node.clock.wall_ms()
        set_clocks(world, EVERY_NODE, 20 * 60_000)
        await asyncio.sleep(31)
        code = await put_at(world, kv, "n1", issued_ms, timeout_ms=1000 * HOUR_S)
        claim(code == ClockSkew.code, "a TTL is acknowledged that has already ended")

    play(main)


def a_smaller_correction_shortens_no_later_ttl() -> None:
    """Cluster time follows it without a wait, but only once the nodes have measured each other."""

    async def main(world: SimWorld, kv: Kv) -> None:
        set_clocks(world, EVERY_NODE, 10 * 60_000)
        stored = []
        for number in range(8):
            with suppress(ClockSkew, kvclient.DeadlineExceeded):
                stored.append((await kv.put(f"k{number}", 1, ttl=60)).key)
            await asyncio.sleep(0.1)
        await asyncio.sleep(3)
        claim(all([await kv.exists(key) for key in stored]), "a key has expired early")
        assert len(stored) >= 7

    play(main)


def a_mistaken_jump_loses_no_lock() -> None:
    async def main(world: SimWorld, kv: Kv) -> None:
        async def wait_in_queue() -> None:
            async with kv.lock("job", ttl=60, wait=60):
                pass

        async with kv.lock("job", ttl=15) as lease:
            set_clocks(world, EVERY_NODE, STEP_MS)
            await asyncio.sleep(12)
            waiting = asyncio.create_task(wait_in_queue())
            await asyncio.sleep(16)
            set_clocks(world, EVERY_NODE, 0)
            is_lost = bool(lease.lost)
        await waiting
        claim(not is_lost, "the lock is lost")
        await asyncio.sleep(0.2)
        await kv.put("k", 1, ttl=HOUR_S)

    play(main)


async def outlive_a_mistaken_jump(world: SimWorld, kv: Kv) -> None:
    async with kv.keep_alive("web/1", "url", ttl=15):
        set_clocks(world, EVERY_NODE, STEP_MS)
        await asyncio.sleep(28)
        claim(await kv.exists("web/1"), "the key of `keep_alive` has expired")
        await claim_refused(kv.put("web/1", "another url", ttl=HOUR_S))


def a_mistaken_jump_loses_no_kept_key() -> None:
    play(outlive_a_mistaken_jump)


def test_a_put_that_repeats_a_value_is_no_heartbeat() -> None:
    async def main(world: SimWorld, kv: Kv) -> None:
        await kv.put("k", 1, ttl=HOUR_S)
        set_clocks(world, EVERY_NODE, STEP_MS)
        await claim_refused(kv.put("k", 1, ttl=HOUR_S))

    play(main)


@pytest.mark.parametrize("is_other_frozen", [False, True])
def test_one_wrong_clock_refuses_nothing(is_other_frozen: bool) -> None:
    async def main(world: SimWorld, kv: Kv) -> None:
        if is_other_frozen:
            world.pause(2)
        set_clocks(world, (0,), STEP_MS)
        for _ in range(5):
            assert [await put_at(world, kv, node) for node in ("n1", "n2")] == ["", ""]
            await asyncio.sleep(0.5)

    play(main)


CASES = [
    Case("R260", every_kind_of_write_is_refused_until_time_has_followed, mutants.pending_step_refuses_no_ttl),
    Case("R260", the_first_write_after_a_correction_is_refused, mutants.clock_jump_holds_no_ttl),
    Case("R260", a_node_whose_own_clock_is_not_yet_corrected_refuses_too, mutants.clock_jump_is_not_announced),
    Case("R260", a_write_that_the_step_overtakes_is_refused, mutants.ttl_may_begin_before_a_step),
    Case("R260", a_smaller_correction_shortens_no_later_ttl, mutants.clock_jump_holds_no_ttl),
    Case("R260", a_mistaken_jump_loses_no_lock, mutants.pending_step_refuses_locks),
    Case("R260", a_mistaken_jump_loses_no_kept_key, mutants.pending_step_refuses_heartbeats),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
