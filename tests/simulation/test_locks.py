"""Tests of locks on virtual time, with holders that are paused, partitioned or cancelled (R81)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvclient
from kvclient import runtime
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.run import make_config
from scripts.harness.simulator.scenario import Cluster

pytestmark = pytest.mark.patches
TTL_S = 2.0


@pytest.fixture
def world() -> SimWorld:
    return SimWorld(1, make_config(Cluster(limits={"max_offset_ms": 100})))


def run(world: SimWorld, main: Any) -> None:
    async def started() -> None:
        for index in range(3):
            world.start(index)
        await world.serving()
        await main()

    world.run(started())
    world.close()


async def fenced(store: kvclient.Store, token: int, text: str) -> None:
    """Write `text` under a fencing token. Raises PermissionError if a newer token has already written."""

    def newer(held: Any) -> Any:
        if held["token"] > token:
            raise PermissionError(f"token {token} is stale")
        return {"token": token, "text": text}

    await store.update("report", newer, default={"token": 0})


@pytest.mark.slow
def test_paused_holder_detects_the_lost_lock_and_its_writes_are_fenced(world: SimWorld) -> None:
    seen: list[Any] = []

    async def paused() -> None:
        async with kvclient.connect(world.addresses) as kv, kv.lock("leader", ttl=TTL_S, value="first") as lease:
            await fenced(kv.store("work"), lease.token, "first")
            seen.append((lease.token, bool(lease.lost)))
            await asyncio.sleep(0.1)  # the process is paused here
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


@pytest.mark.slow
def test_crashed_holder_keeps_the_lock_only_until_its_ttl_expires(world: SimWorld) -> None:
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
def test_cancelled_call_leaves_no_lock_behind(world: SimWorld, after_s: float) -> None:
    """This holds for cancellation before and after acquisition. The client closes only after releasing the lock."""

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


def test_closing_client_does_not_pass_the_lock_to_its_own_waiters(world: SimWorld) -> None:
    """Otherwise a waiter would acquire the released lock and then lose its connection."""

    async def closed() -> None:
        async with kvclient.connect(world.addresses) as kv:

            async def hold() -> None:
                async with kv.lock("leader", ttl=3600):
                    await asyncio.sleep(3600)

            holders = [asyncio.ensure_future(hold()) for _ in range(5)]
            await asyncio.sleep(1)
        await asyncio.sleep(1)  # the waiters notice the close slightly later
        for holder in holders:
            holder.cancel()
        ends = await asyncio.gather(*holders, return_exceptions=True)
        assert sorted(type(end).__name__ for end in ends) == ["CancelledError", *["NotConnected"] * 4]

    async def main() -> None:
        task = world.spawn("closed", closed)
        await asyncio.wait((task,))
        task.result()
        await world.run_client("next", next_one)

    async def next_one(kv: kvclient.Kv) -> None:
        async with kv.lock("leader", ttl=1, wait=0):
            pass

    run(world, main)


@pytest.mark.slow
def test_lock_block_exits_promptly_while_the_cluster_is_unreachable(world: SimWorld) -> None:
    """However long the TTL is, the exit does not wait for a pending renewal until the lease expires."""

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
        await world.run_client("renewed", renewed)
        await world.run_client("holder", hold)

    run(world, main)


def test_lost_lease_stays_lost(world: SimWorld) -> None:
    """The reply to a renewal may be processed after the caller has seen the lease as lost."""

    async def hold(kv: kvclient.Kv) -> None:
        async with kv.lock("leader", ttl=TTL_S) as lease:
            lease.lost.at_s = runtime.now_s()
            assert lease.lost
            lease.lost.at_s += TTL_S
            assert lease.lost

    run(world, lambda: world.run_client("holder", hold))


def test_lease_ends_within_its_ttl_after_the_machine_was_suspended(world: SimWorld) -> None:
    """The client's estimate of cluster time stops during a suspend, so a renewal may not extend the expiry."""

    async def hold() -> None:
        async with kvclient.connect(world.addresses) as kv, kv.lock("leader", ttl=TTL_S) as lease:
            await asyncio.sleep(2 * TTL_S)
            assert not lease.lost
            runtime.slept_s = lambda: 1.0  # the world restores the real function when its run ends
            began_s = world.loop.now_s
            assert await lease.lost
            assert world.loop.now_s - began_s <= TTL_S

    async def main() -> None:
        task = world.spawn("holder", hold)
        await asyncio.wait((task,))
        task.result()

    run(world, main)


def test_key_without_expiry_cannot_be_used_as_a_lock(world: SimWorld) -> None:
    """Otherwise the caller would wait for the lock forever."""

    async def hold(kv: kvclient.Kv) -> None:
        await kv.put("leader", "a value", consistency="strong")
        with pytest.raises(kvclient.EtagMismatch, match="a lock needs a key of its own"):
            async with kv.lock("leader", ttl=TTL_S):
                pass
        await kv.put("session", "a value", consistency="strong", ttl=60)
        with pytest.raises(kvclient.LockNotAcquired, match="a lock needs a key of its own"):
            await kv.lock("session", ttl=TTL_S, wait=0).acquire()
        with pytest.raises(kvclient.InvalidRequest):
            kv.lock("lock-tokens", ttl=TTL_S)

    run(world, lambda: world.run_client("holder", hold))
