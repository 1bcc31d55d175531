"""Clients at a node's connection limit (R128), and idle clients (R129), in virtual time."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from inspect import signature

import pytest
from simulation.small import CONFIG, inside, serving

import kvclient
from kvclient.net.connections.connection import BULK_BYTES
from kvclient.net.connections.liveness import TICK_S
from scripts.harness.simulator.mutants import many_clients as mutants

LIMIT = 8


def limited():
    return serving(replace(CONFIG, limits=replace(CONFIG.limits, connections_max=LIMIT)))


@asynccontextmanager
async def connected(world, count):
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(kvclient.connect(world.addresses)) for _ in range(count)]


def slots(world, field="clients"):
    return [host.node.listener.slots.stats()[field] for host in world.hosts]


@pytest.mark.slow
@inside(limited)
async def test_a_client_beyond_the_limit_gets_the_settings_name_and_evicts_no_idle_one(world):
    async with connected(world, LIMIT) as clients:
        links = [list(kv._pool.links.values()) for kv in clients]
        await asyncio.sleep(70)
        with pytest.raises(kvclient.NotConnected, match=r"limit of 8 clients.*connections_max = 8"):
            await kvclient.connect(world.addresses, connect_timeout=0.5)
        assert [(await kv.incr("n")).value for kv in clients] == list(range(1, LIMIT + 1))
        assert [list(kv._pool.links.values()) for kv in clients] == links


@inside(limited)
async def test_large_values_use_the_main_connection_when_the_lane_is_closed_or_rejected(world):
    value = bytes(BULK_BYTES + 1)
    async with connected(world, LIMIT - 1) as clients:
        await clients[0].put("k", value, consistency="strong")
        assert sum(slots(world, "extra")) == 1
        async with connected(world, 1) as (last,):
            assert (slots(world), sum(slots(world, "extra"))) == ([LIMIT] * 3, 0)
            for kv in (clients[0], last):
                await kv.put("k", value, consistency="strong")
                await kv.put("other", value, exactly_once=False)
                assert (await kv.get("k", consistency="strong")).value == value


@pytest.mark.slow
@inside(serving)
async def test_a_watching_client_rarely_pings_but_still_detects_a_silent_node(world):
    async with connected(world, 1) as (kv,):
        changes = kv.watch("k")
        await anext(changes)
        change = asyncio.ensure_future(anext(changes))
        await asyncio.sleep(1)
        link, pings = kv._pool.router.pick(b"default\0k"), 0
        for _ in range(40):
            await asyncio.sleep(TICK_S)
            pings += link.liveness.is_pinging
        assert 3 <= pings <= 5
        world.pause(kv._pool.table.names.index(link.name))
        await asyncio.sleep(4)
        assert link.health.is_suspect
        change.cancel()


@pytest.mark.slow
@inside(serving)
async def test_an_idle_client_rarely_ticks_but_detects_a_silent_node_as_soon_as_it_has_a_request(world, monkeypatch):
    async with connected(world, 1) as (kv,):
        await kv.put("k", 1, timeout=600)  # leaves an expiry timer behind
        await asyncio.sleep(10)
        ticks, tick = [], kv._pool._tick
        monkeypatch.setattr(kv._pool, "_tick", lambda count: (ticks.append(count), tick(count)))
        await asyncio.sleep(41)
        assert 2 <= len(ticks) <= 3
        primary = kv._pool.router.pick(b"default\0k")
        world.pause(kv._pool.table.names.index(primary.name))
        await kv.get("k", timeout=1200)
        await asyncio.sleep(2)
        assert primary.health.is_suspect


@pytest.mark.slow
@inside(serving)
async def test_idle_clients_spread_their_reconnects_unless_they_have_a_request(world):
    async with connected(world, 20) as clients:
        await asyncio.sleep(7)
        await world.stop(0)
        world.start(0)
        await asyncio.sleep(3)
        assert slots(world)[0] < 10
        reader, checker, *_ = [kv for kv in clients if "n1" not in kv._pool.links]
        await reader.get("k")
        assert (await checker.health()).nodes["n1"] == "serving"
        await asyncio.sleep(0.5)
        assert "n1" in reader._pool.links
        await asyncio.sleep(30)
        assert slots(world) == [20] * 3


@pytest.mark.slow
@inside(serving)
async def test_an_idle_client_does_not_fail_fast_after_a_rolling_restart(world):
    async with kvclient.connect(world.addresses, fail_fast_after=1) as kv:
        await asyncio.sleep(7)
        for index in range(3):
            await world.stop(index)
            world.start(index)
            await world.serving()
        await asyncio.sleep(2)
        assert (await kv.incr("n")).value == 1


@pytest.mark.slow
@inside(limited)
async def test_a_suspended_client_loses_its_slots_and_reconnects_for_its_next_call(world):
    async def sleeper():
        async with kvclient.connect(world.addresses, fail_fast_after=1) as kv:
            await asyncio.sleep(75)
            assert not kv._pool.links
            return (await kv.incr("n")).value

    task = world.spawn("sleeper", sleeper)
    async with connected(world, LIMIT - 1):
        await asyncio.sleep(1)
        world.loop.pause(world.clients["sleeper"])
        await asyncio.sleep(63)
        async with connected(world, 1):
            world.loop.resume(world.clients["sleeper"])
        await asyncio.wait((task,))
    assert task.result() == 1


CASES = {
    mutants.idle_clients_are_evicted: test_a_client_beyond_the_limit_gets_the_settings_name_and_evicts_no_idle_one,
    mutants.silent_clients_keep_their_slots: test_a_suspended_client_loses_its_slots_and_reconnects_for_its_next_call,
    mutants.extra_connections_keep_their_slots: (
        test_large_values_use_the_main_connection_when_the_lane_is_closed_or_rejected
    ),
    mutants.idle_clients_never_rest: (
        test_an_idle_client_rarely_ticks_but_detects_a_silent_node_as_soon_as_it_has_a_request
    ),
    mutants.idle_clients_reconnect_at_once: test_idle_clients_spread_their_reconnects_unless_they_have_a_request,
}


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize("mutant", CASES)
def test_a_scenario_fails_with_its_mutant(mutant, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises((AssertionError, pytest.fail.Exception, kvclient.NotConnected)):
        CASES[mutant](**dict.fromkeys(signature(CASES[mutant]).parameters, monkeypatch))
