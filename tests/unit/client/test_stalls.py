"""Whatever a stall of the client's event loop costs the program is reported with that cause (R229)."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext

import pytest
from simulation.small import inside, serving
from unit.client.every_call import CALLS, KEYS, both, hold

import kvclient
from kvclient.state.stalls import Stalls
from kvnode import config
from kvnode.testing.simulated import Simulator

BLOCKED = "event loop was blocked"


async def block(seconds):
    """Stop this simulated process, while the nodes run on."""
    loop = asyncio.get_running_loop()
    loop.post(loop.kernel, loop.time() + seconds, loop.resume, loop.current)
    loop.pause(loop.current)
    await asyncio.sleep(0)


def warnings(caplog):
    return [message.partition(";")[0] for message in caplog.messages if BLOCKED in message]


@pytest.mark.slow
@pytest.mark.parametrize("idle_s", [0, 3])
def test_every_call_that_a_stall_makes_fail_names_it(idle_s):
    failures = []

    async def scenario(simulation):
        async with kvclient.connect(simulation.address, consistency="strong", timeout=1) as kv:
            await kv.transact(both(0))
            for name, call in CALLS.items():
                await kv.put_many(dict.fromkeys(["k", "n", *KEYS], 0))
                await asyncio.sleep(idle_s)
                simulation.faults.hold_answers(*simulation.nodes)
                calls = [asyncio.create_task(call(kv)) for _ in range(2)]
                await asyncio.sleep(0)
                await block(6)
                await asyncio.sleep(0.7)
                simulation.faults.heal()
                for task in calls:
                    task.cancel()
                for result in await asyncio.gather(*calls, return_exceptions=True):
                    parts = result.values() if isinstance(result, dict) else [result]
                    failures.extend((name, str(part)) for part in parts if isinstance(part, Exception))
                    if isinstance(result, kvclient.Health):
                        failures.append((name, result.reason))
                await asyncio.sleep(1)

    Simulator(config.local(3))(scenario, seeds=1, timeout=3600)
    assert [(name, text) for name, text in failures if BLOCKED not in text or "may be waiting" in text] == []
    assert {name for name, _ in failures} >= {"get", "put", "put_many", "update", "scan", "atomically", "health"}


@inside(serving)
async def test_a_stall_before_the_first_connection_is_named(world):
    async with kvclient.connect(world.addresses, lazy=True) as kv:
        call = asyncio.create_task(kv.get("k", timeout=1))
        await asyncio.sleep(0.00005)
        await block(2)
        with pytest.raises(kvclient.NotConnected, match=BLOCKED):
            await call


@inside(serving)
async def test_a_timeout_with_another_cause_does_not_name_an_earlier_stall(world):
    async def slow(tx):
        await asyncio.sleep(3)
        await tx.get("k")
        tx.put("k", 1)

    async with kvclient.connect(world.addresses) as kv:
        await block(2)
        with pytest.raises(kvclient.DeadlineExceeded) as raised:
            await kv.atomically(slow, timeout=1)
        assert BLOCKED not in str(raised.value)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("rest_s", [0, 2])
@pytest.mark.parametrize("stall_s", [1, 7])
@inside(serving)
async def test_a_lost_lock_and_an_expired_heartbeat_are_logged_once(world, caplog, stall_s, rest_s):
    with pytest.raises(kvclient.LockLost) if stall_s > 6 else nullcontext():
        async with kvclient.connect(world.addresses) as kv, kv.lock("job", ttl=6), kv.keep_alive("me", 1, ttl=6):
            await asyncio.sleep(1.8)
            await block(stall_s)
            await asyncio.sleep(rest_s)
    losses = [
        "keep_alive could not refresh 'me' before it expired",
        "the lock 'job' in store 'default' was lost (ttl=6)",
    ]
    assert sorted(warnings(caplog)) == (losses if stall_s > 6 else [])


@inside(serving)
async def test_a_waiters_lost_place_is_logged(world, caplog):
    async with kvclient.connect(world.addresses) as kv, kvclient.connect(world.addresses) as other:
        async with other.lock("job", ttl=60):
            waiter = asyncio.create_task(hold(kv.lock("job", ttl=1)))
            await asyncio.sleep(0.2)
            await block(2)
        await waiter
    assert warnings(caplog) == ["later waiters for the lock 'job' may overtake this client"]


@pytest.mark.slow
@inside(serving)
async def test_a_computed_value_that_is_not_stored_is_logged(world, caplog):
    async with kvclient.connect(world.addresses) as kv:
        await kv.get_or_compute("report", lambda: block(51), ttl=600, lock_ttl=600)
        assert await kv.get("report") is None
    assert warnings(caplog) == ["the computed value of 'report' will not be stored"]


def test_successive_stalls_add_up_and_each_counts_once():
    now_s = 0.0
    stalls = Stalls(lambda: now_s)
    for _ in range(4):
        stalls.expect_tick(0.25)
        now_s += 0.75
        stalls.note_timer(now_s - 0.3)
    assert "blocked for 2.0 s" in stalls.describe()
