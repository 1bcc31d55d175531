"""Locks on virtual time: a holder that stands still, one that is cut off, one that is cancelled (R81)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvclient
from kvclient import runtime
from kvnode.simulation.world import SimWorld
from scripts.harness.simulator.run import config_of
from scripts.harness.simulator.scenario import Cluster

pytestmark = pytest.mark.patches
TTL_S = 2.0


@pytest.fixture
def world() -> SimWorld:
    return SimWorld(1, config_of(Cluster(limits={"max_offset_ms": 100})))


def run(world: SimWorld, main: Any) -> None:
    async def started() -> None:
        for index in range(3):
            world.start(index)
        await world.serving()
        await main()

    world.run(started())
    world.close()


async def fenced(store: kvclient.Store, token: int, text: str) -> None:
    """Write what the holder of a lock has to say, unless a later one has spoken."""

    def newer(held: Any) -> Any:
        if held["token"] > token:
            raise PermissionError(f"{token} is over")
        return {"token": token, "text": text}

    await store.update("report", newer, default={"token": 0})


def test_a_holder_that_stood_still_knows_that_the_lock_is_lost_and_its_writes_are_refused(world: SimWorld) -> None:
    seen: list[Any] = []

    async def paused() -> None:
        async with kvclient.connect(world.addresses) as kv, kv.lock("leader", ttl=TTL_S, value="first") as lease:
            await fenced(kv.store("work"), lease.token, "first")
            seen.append((lease.token, bool(lease.lost)))
            await asyncio.sleep(0.1)  # and it is stopped
            seen.append(bool(lease.lost))
            with pytest.raises(PermissionError):
                await fenced(kv.store("work"), lease.token, "late")
            assert await lease.lost
            assert (await kv.get("leader", consistency="strong")).value["holder"] == "second"

    async def second() -> None:
        async with kvclient.connect(world.addresses) as kv, kv.lock("leader", ttl=TTL_S, value="second") as lease:
            await fenced(kv.store("work"), lease.token, "second")
            seen.append((lease.token, bool(lease.lost)))
            await asyncio.sleep(2 * TTL_S)
            seen.append(bool(lease.lost))
            assert (await kv.store("work").get("report", consistency="strong")).value["text"] == "second"

    async def main() -> None:
        first = world.spawn("first", paused)
        while not seen:
            await asyncio.sleep(0.01)
        world.loop.pause(world.clients["first"])
        other = world.spawn("second", second)
        while len(seen) < 2:
            await asyncio.sleep(0.1)
        world.loop.resume(world.clients["first"])
        await asyncio.wait((first, other))
        first.result()
        other.result()

    run(world, main)
    assert seen == [(1, False), (2, False), True, False]


def test_who_dies_keeps_the_lock_for_its_time_and_no_longer(world: SimWorld) -> None:
    held: list[float] = []

    async def hold() -> None:
        async with kvclient.connect(world.addresses) as kv, kv.lock("leader", ttl=TTL_S):
            held.append(world.loop.now_s)
            await asyncio.sleep(0 if len(held) > 1 else 3600)

    async def main() -> None:
        world.spawn("first", hold)
        while not held:
            await asyncio.sleep(0.01)
        await asyncio.sleep(3 * TTL_S)
        world.kill_client("first")
        killed_s = world.loop.now_s
        await asyncio.wait((world.spawn("second", hold),))
        assert TTL_S * 2 / 3 < held[1] - killed_s < TTL_S + 1.0

    run(world, main)


@pytest.mark.parametrize("after_s", [0.0, 0.002, 0.004, 0.006, 0.1])
def test_a_cancelled_call_leaves_no_lock_behind(world: SimWorld, after_s: float) -> None:
    """Wherever it is: before it holds the lock, while it does; the client does not close before it is given back."""

    async def cancelled() -> None:
        async with kvclient.connect(world.addresses) as kv:

            async def hold() -> None:
                async with kv.lock("leader", ttl=3600):
                    await asyncio.sleep(3600)

            task = asyncio.ensure_future(hold())
            await asyncio.sleep(after_s)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    async def next_one() -> None:
        async with kvclient.connect(world.addresses) as kv, kv.lock("leader", ttl=1, wait=0):
            pass

    async def main() -> None:
        for number, client in enumerate((cancelled, next_one)):
            task = world.spawn(f"client {number}", client)
            await asyncio.wait((task,))
            task.result()

    run(world, main)


def test_a_client_that_closes_leaves_no_lock_to_those_of_its_calls_that_wait(world: SimWorld) -> None:
    """Who waits would take what is given back, and be cut off."""

    async def closed() -> None:
        async with kvclient.connect(world.addresses) as kv:

            async def hold() -> None:
                async with kv.lock("leader", ttl=3600):
                    await asyncio.sleep(3600)

            holders = [asyncio.ensure_future(hold()) for _ in range(5)]
            await asyncio.sleep(1)
        await asyncio.sleep(1)  # whoever waits hears of it a little later
        for holder in holders:
            holder.cancel()
        ends = await asyncio.gather(*holders, return_exceptions=True)
        assert sorted(type(end).__name__ for end in ends) == ["CancelledError", *["NotConnected"] * 4]

    async def main() -> None:
        task = world.spawn("closed", closed)
        await asyncio.wait((task,))
        task.result()
        await world.let("next", next_one)

    async def next_one(kv: kvclient.Kv) -> None:
        async with kv.lock("leader", ttl=1, wait=0):
            pass

    run(world, main)


def test_a_lock_can_be_left_while_the_cluster_is_out_of_reach(world: SimWorld) -> None:
    """Soon, however long its ttl: the renewal under way is not waited for until the lock is lost."""

    async def hold(kv: kvclient.Kv) -> None:
        async with kv.lock("leader", ttl=60):
            await asyncio.sleep(19)
            for index in range(3):
                world.pause(index)
            await asyncio.sleep(2)
            left_s = world.loop.now_s
        assert world.loop.now_s - left_s < 11

    async def renewed(kv: kvclient.Kv) -> None:
        async with kv.lock("other", ttl=60) as lease:
            await asyncio.sleep(19)
            for index in range(3):
                world.pause(index)
            await asyncio.sleep(10)
            for index in range(3):
                world.resume(index)
            await asyncio.sleep(60)
            assert not lease.lost
        assert await kv.get("other", consistency="strong") is None

    async def main() -> None:
        await world.let("renewed", renewed)
        await world.let("holder", hold)

    run(world, main)


def test_what_was_lost_once_stays_lost(world: SimWorld) -> None:
    """The answer to a renewal may be read after somebody was told."""

    async def hold(kv: kvclient.Kv) -> None:
        async with kv.lock("leader", ttl=TTL_S) as lease:
            lease.lost.at_s = runtime.now_s()
            assert lease.lost
            lease.lost.at_s += TTL_S
            assert lease.lost

    run(world, lambda: world.let("holder", hold))


def test_after_a_sleep_of_the_machine_a_lock_ends_with_its_time(world: SimWorld, monkeypatch: Any) -> None:
    """The client's idea of the cluster's time stood still meanwhile, and so may the expiry that it asks for."""

    async def hold() -> None:
        async with kvclient.connect(world.addresses) as kv, kv.lock("leader", ttl=TTL_S) as lease:
            await asyncio.sleep(2 * TTL_S)
            assert not lease.lost
            monkeypatch.setattr(runtime, "slept_s", lambda: 1.0)
            began_s = world.loop.now_s
            assert await lease.lost
            assert world.loop.now_s - began_s <= TTL_S

    async def main() -> None:
        task = world.spawn("holder", hold)
        await asyncio.wait((task,))
        task.result()

    run(world, main)


def test_what_never_expires_is_no_lock(world: SimWorld) -> None:
    """Nobody would ever get it."""

    async def hold(kv: kvclient.Kv) -> None:
        await kv.put("leader", "a value", consistency="strong")
        with pytest.raises(kvclient.EtagMismatch):
            async with kv.lock("leader", ttl=TTL_S):
                pass
        with pytest.raises(kvclient.InvalidRequest):
            kv.lock("lock-tokens", ttl=TTL_S)

    run(world, lambda: world.let("holder", hold))
