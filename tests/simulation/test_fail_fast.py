"""`fail_fast_after`, and the timeouts of calls that wait for a lazy client's first connection, in virtual time."""

from __future__ import annotations

import asyncio

import pytest
from simulation.small import inside, serving

import kvclient


async def failure(world, call, match=None) -> float:
    """Return how long `call` takes to raise NotConnected."""
    began_s = world.loop.time()
    with pytest.raises(kvclient.NotConnected, match=match):
        await call
    return world.loop.time() - began_s


def crash_all(world, *, silently=False) -> None:
    for index in range(3):
        world.crash(index, silently=silently)


async def start_all(world) -> None:
    for index in range(3):
        world.start(index)
    await world.serving()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize("silently", [False, True])
@inside(serving)
async def test_calls_fail_at_once_after_the_first_timeout_and_recover_without_a_call(world, silently, is_connected):
    kv = kvclient.connect(f"kvnode://{world.addresses}?fail_fast_after=5", lazy=True)
    if is_connected:
        await kv.put("k", 0)
    crash_all(world, silently=silently)
    await asyncio.sleep(0.01)
    assert await failure(world, kv.get("k")) == pytest.approx(5, abs=0.5)
    for _ in range(2):
        for call in (kv.get("k"), kv.put("k", 1), kv.incr("n"), kv.count(), kv.update("k", str)):
            assert await failure(world, call, "no node has been reachable for fail_fast_after=5 seconds") < 0.001
        await asyncio.sleep(20)
    await start_all(world)
    await asyncio.sleep(8)
    assert (await kv.incr("n")).value == 1
    crash_all(world)
    await asyncio.sleep(0.01)
    assert await failure(world, kv.get("k")) > 4, "a new outage starts from zero"
    await kv.close()


@pytest.mark.parametrize("options", [{}, {"fail_fast_after": "off"}])
@inside(serving)
async def test_calls_wait_for_their_timeout_unless_the_option_is_on(world, options):
    query = "?fail_fast_after=1" if options else ""
    async with kvclient.connect(f"kvnode://{world.addresses}{query}", **options) as kv:
        crash_all(world)
        await asyncio.sleep(30)
        assert await failure(world, kv.get("k"), "connection refused") == pytest.approx(5, abs=0.01)


@inside(serving)
async def test_a_write_in_flight_when_the_outage_begins_has_an_unknown_outcome(world):
    async with kvclient.connect(world.addresses, fail_fast_after=2, timeout=60) as kv:
        crash_all(world, silently=True)
        began_s = world.loop.time()
        with pytest.raises(kvclient.OutcomeUnknown, match="fail_fast_after"):
            await kv.incr("n")
        assert world.loop.time() - began_s < 6


@inside(serving)
async def test_one_reachable_node_keeps_calls_from_failing_fast(world):
    async with kvclient.connect(world.addresses, fail_fast_after=0.1) as kv:
        world.crash(0)
        world.pause(1)
        await asyncio.sleep(30)
        assert await kv.get("k", r=1) is None


@inside(serving)
async def test_each_call_waits_for_the_first_connection_only_for_its_own_timeout(world):
    crash_all(world)
    kv = kvclient.connect(world.addresses, lazy=True, timeout=2, connect_timeout=30)
    calls = kv.get("k"), kv.get("k", timeout=0.5), kv.store("s", timeout=1).get("k"), kv.get_many("", total_timeout=1.5)
    waits_s = await asyncio.gather(*(failure(world, call, "connection refused") for call in calls))
    assert waits_s == pytest.approx([2, 0.5, 1, 1.5], abs=0.01)
    await kv.close()


@inside(serving)
async def test_a_silent_node_does_not_use_up_the_timeout_of_the_first_call(world):
    world.pause(0)
    async with kvclient.connect(world.addresses, lazy=True, timeout=0.2) as kv:
        assert await kv.get("k") is None


@pytest.mark.parametrize("value", [0, -1, True, "never", float("nan")])
def test_an_invalid_time_is_rejected(value):
    with pytest.raises(kvclient.InvalidRequest, match="fail_fast_after"):
        kvclient.connect(fail_fast_after=value)


@inside(serving)
async def test_a_lazy_client_that_cannot_connect_does_not_deny_an_earlier_call_with_its_id(world):
    async with kvclient.connect(world.addresses) as kv:
        operation_id = str(kv.new_operation_id())
        await kv.incr("k", operation_id=operation_id)
    for index in range(3):
        world.crash(index)
    async with kvclient.connect(world.addresses, lazy=True) as kv:
        for given, outcome in ((operation_id, "unknown"), (None, "not applied")):
            with pytest.raises(kvclient.NotConnected) as failure:
                await kv.incr("k", operation_id=given, timeout=0.5)
            assert failure.value.outcome == outcome
