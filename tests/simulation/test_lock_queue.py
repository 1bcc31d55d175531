"""Tests of the lock queue on virtual time: order, cost, dead waiters and outages (R81)."""

from __future__ import annotations

import asyncio
import random
import warnings
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, suppress
from typing import Any

import pytest

import kvclient
from kvclient import runtime
from kvclient.net.connections.connection import NodeConnection
from kvclient.ops.listings import scan_reader
from kvclient.ops.locks import lock_queue
from kvclient.wire.lock_keys import is_queue_key
from kvnode.server import messages as m
from kvnode.testing.simulation.world import SimWorld
from kvnode.tools.cli.outage import watch_through_outages
from scripts.harness.simulator.run import make_config
from scripts.harness.simulator.scenario import Cluster

pytestmark = pytest.mark.patches
TTL_S = 10.0


@pytest.fixture
def world(request: pytest.FixtureRequest) -> Iterator[SimWorld]:
    """A cluster of three nodes, or of as many as the indirect parameter says."""
    nodes = getattr(request, "param", 3)
    majority = nodes // 2 + 1
    made = SimWorld(1, make_config(Cluster(nodes, nodes, majority, majority, limits={"max_offset_ms": 100})))
    yield made
    made.close()


def run(world: SimWorld, main: Callable[..., Awaitable[None]], clients: int = 1) -> None:
    """Start the nodes, and run `main` with the given number of connected clients."""

    async def connected() -> None:
        async with AsyncExitStack() as stack:
            await main(*[await stack.enter_async_context(kvclient.connect(world.addresses)) for _ in range(clients)])

    async def started() -> None:
        for index in range(len(world.hosts)):
            world.start(index)
        await world.serving()
        task = world.spawn("main", connected)
        await asyncio.wait((task,))
        task.result()

    world.run(started())


async def take(kv: kvclient.Kv, served: list[Any], name: Any, key: str = "lock", **options: Any) -> None:
    async with kv.lock(key, ttl=TTL_S, **options):
        served.append(name)


async def arrive(*arguments: Any, **options: Any) -> asyncio.Task[None]:
    """Start `take`, and give it time to join the queue."""
    task = asyncio.ensure_future(take(*arguments, **options))
    await asyncio.sleep(0.05)
    return task


def count_requests(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the requests that clients send, by type."""
    counts: Counter[str] = Counter()
    send = NodeConnection.send_request

    def counted(link: NodeConnection, message: m.Message, *arguments: Any) -> Any:
        counts[type(message).__name__] += 1
        return send(link, message, *arguments)

    monkeypatch.setattr(NodeConnection, "send_request", counted)
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("key", ["lock", "é" * 512])
def test_waiters_are_served_in_order_of_arrival_and_leave_no_keys(world: SimWorld, monkeypatch: Any, key: str) -> None:
    async def main(*clients: kvclient.Kv) -> None:
        served: list[int] = []
        rng = random.Random(1)
        async with clients[0].lock(key, ttl=TTL_S):
            tasks = [await arrive(rng.choice(clients), served, number, key) for number in range(24)]
            for number in (0, 7, 8, 23):
                tasks[number].cancel()
            assert [item.key async for item in clients[0].scan(complete=True)] == [key]
            assert [item.key async for item in clients[0].scan(values=False)] == [key]
        await take(clients[0], served, 24, key)  # the previous holder goes to the back
        assert served == [number for number in range(25) if number not in (0, 7, 8, 23)]
        await asyncio.sleep(0.1)
        monkeypatch.setattr(scan_reader, "is_queue_key", lambda key: False)
        assert [item.key async for item in clients[0].scan(complete=True, internal=True)] == ["lock-tokens"]

    run(world, main, 4)


@pytest.mark.slow
@pytest.mark.parametrize("world", [1], indirect=True)  # only client requests are counted, and replication is slow
@pytest.mark.parametrize(("processes", "arrival"), [(1, "burst"), (1, "steady"), (20, "burst"), (20, "steady")])
def test_a_hand_over_among_400_waiters_costs_at_most_12_requests(
    world: SimWorld, monkeypatch: Any, processes: int, arrival: str
) -> None:
    """In the steady case, the clients' waiters are shuffled, and each rejoins the queue after its turn."""
    counts = count_requests(monkeypatch)
    served: list[int] = []
    rounds = 1 if arrival == "burst" else 2

    async def waiter(kv: kvclient.Kv, number: int) -> None:
        await asyncio.sleep(0 if arrival == "burst" else number * 0.01)
        for _ in range(rounds):
            await take(kv, served, number)

    async def main(*clients: kvclient.Kv) -> None:
        owners = list(clients) * (400 // processes)
        random.Random(1).shuffle(owners)
        counts.clear()
        async with clients[0].lock("lock", ttl=TTL_S):
            waiters = asyncio.gather(*(waiter(kv, number) for number, kv in enumerate(owners)))
            await asyncio.sleep(0 if arrival == "burst" else 4.1)
        await waiters
        await asyncio.sleep(0.1)

    run(world, main, processes)
    print(f"{processes} clients, {arrival}: {counts.total() / len(served):.1f} requests per hand-over, {dict(counts)}")
    assert len(served) == 400 * rounds
    assert 4 <= counts.total() / len(served) <= 12


@pytest.mark.slow
def test_dead_waiters_together_delay_the_next_by_at_most_one_ttl(world: SimWorld) -> None:
    served: list[str] = []

    async def doomed() -> None:
        async with kvclient.connect(world.addresses) as kv:
            await take(kv, served, "dead")

    async def main(kv: kvclient.Kv) -> None:
        async with kv.lock("lock", ttl=TTL_S):
            for number in range(6):
                world.spawn(f"doomed {number}", doomed)
                await asyncio.sleep(0.3)
            alive = await arrive(kv, served, "alive")
            for number in range(6):
                world.kill_client(f"doomed {number}")
        await asyncio.wait_for(alive, TTL_S)
        await asyncio.sleep(0.1)
        await take(kv, served, "next", wait=0.1)

    run(world, main)
    assert served == ["alive", "next"]


@pytest.mark.parametrize("has_expired", [False, True])
def test_a_short_wait_takes_a_free_lock_once_the_dead_waiters_have_expired(world: SimWorld, has_expired: bool) -> None:
    served: list[str] = []

    async def doomed() -> None:
        async with kvclient.connect(world.addresses) as kv:
            await take(kv, served, "dead")

    async def main(kv: kvclient.Kv) -> None:
        async with kv.lock("lock", ttl=TTL_S):
            world.spawn("doomed", doomed)
            await asyncio.sleep(0.3)
            world.kill_client("doomed")
        await asyncio.sleep(TTL_S if has_expired else 0)
        with suppress(kvclient.LockNotAcquired):
            await take(kv, served, "hasty", wait=0.001)

    run(world, main)
    assert served == (["hasty"] if has_expired else [])


@pytest.mark.slow
def test_a_holder_that_was_suspended_keeps_others_out_until_it_has_stopped(world: SimWorld) -> None:
    async def main(kv: kvclient.Kv, other: kvclient.Kv) -> None:
        served: list[str] = []
        async with kv.lock("lock", ttl=TTL_S) as lease:
            waiting = await arrive(other, served, "next")
            runtime.slept_s = lambda: 1.0  # the world restores the real function when its run ends
            await lease.lost
            await asyncio.sleep(1)
            assert not served
        await asyncio.wait_for(waiting, 1)

    run(world, main, 2)


def test_a_scan_lists_keys_that_only_resemble_those_of_a_queue(world: SimWorld) -> None:
    keys = ["a\x1flock-queue-size", "a\x1flock-queue/1", "a\x1flock-queue/0123456789abcdef\n", "lock-queue"]

    async def main(kv: kvclient.Kv) -> None:
        await kv.put_many(dict.fromkeys(keys, 1), w=3)
        assert [item.key async for item in kv.scan(complete=True)] == sorted(keys)

    run(world, main)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["deleted", "overwritten", "full"])
def test_waiters_are_served_one_at_a_time_without_a_usable_queue(
    world: SimWorld, monkeypatch: Any, damage: str
) -> None:
    monkeypatch.setattr(scan_reader, "is_queue_key", lambda key: False)
    monkeypatch.setattr(lock_queue, "ENTRIES_MAX", 2 if damage == "full" else 1024)
    inside: list[int] = []

    async def alone(kv: kvclient.Kv, number: int) -> None:
        await asyncio.sleep(number * 0.05)
        async with kv.lock("lock", ttl=TTL_S):
            inside.append(number)
            await asyncio.sleep(0.3)
            assert inside == [number]
            inside.clear()

    async def main(*clients: kvclient.Kv) -> None:
        waiters = asyncio.gather(*(alone(clients[number % 4], number) for number in range(12)))
        await asyncio.sleep(0.27)
        keys = [item.key async for item in clients[0].scan(complete=True) if is_queue_key(item.key)]
        assert keys
        for key in keys:
            if damage == "deleted":
                await clients[0].delete(key, consistency="strong")
            elif damage == "overwritten":
                await clients[0].put(key, {"other": "data"}, consistency="strong")
        await asyncio.wait_for(waiters, 3 * TTL_S)

    run(world, main, 4)


@pytest.mark.slow
@pytest.mark.parametrize(("fail", "recover"), [(SimWorld.pause, SimWorld.resume), (SimWorld.crash, SimWorld.start)])
def test_waiters_and_the_watch_command_outlast_an_outage_of_all_nodes(world: SimWorld, fail: Any, recover: Any) -> None:
    served: list[str] = []
    states: list[Any] = []

    async def watch(kv: kvclient.Kv) -> None:
        async for item in watch_through_outages(kv, "watched"):
            states.append(item and item.value)  # noqa: PERF401

    async def main(kv: kvclient.Kv, other: kvclient.Kv) -> None:
        watching = asyncio.ensure_future(watch(other))
        async with kv.lock("lock", ttl=TTL_S) as lease:
            waiting = [await arrive(other, served, "before"), await arrive(other, served, "patient", wait=600)]
            impatient = await arrive(other, served, "impatient", wait=20)
            for index in range(3):
                fail(world, index)
            waiting.append(await arrive(kv, served, "during", "other lock"))
            await asyncio.sleep(90)
            assert isinstance(impatient.exception(), kvclient.KvError)
            for index in range(3):
                recover(world, index)
            await asyncio.wait_for(asyncio.gather(*waiting), 60)
            assert lease.lost  # although the holder has not left the block
        await kv.put("watched", 1, consistency="strong")
        await asyncio.sleep(5)
        watching.cancel()

    run(world, main, 2)
    assert sorted(served) == ["before", "during", "patient"]
    assert states == [None, 1]


@pytest.mark.slow
def test_a_task_that_waits_for_its_own_lock_is_warned_once_and_gets_it_from_a_worker(
    world: SimWorld, recwarn: Any
) -> None:
    warnings.simplefilter("ignore", ResourceWarning)  # the garbage of earlier tests may be collected at any time

    async def main(kv: kvclient.Kv) -> None:
        served: list[str] = []

        async def work(held: AsyncExitStack) -> None:
            async with held:
                await asyncio.sleep(1)
                served.append("worker")

        async with kv.lock("lock", ttl=TTL_S, value="me"):
            with pytest.raises(kvclient.LockNotAcquired, match='held by "me"'):
                await take(kv, served, "again", wait=1)
            await take(kv.store("other"), served, "other store")
            task = await arrive(kv, served, "other task")
        await task
        assert not recwarn
        for _ in range(2):
            held = AsyncExitStack()
            await held.enter_async_context(kv.lock("lock", ttl=TTL_S))
            worker = asyncio.ensure_future(work(held))
            await take(kv.session(), served, "again")
            await worker
        assert served == ["other store", "other task", "worker", "again", "worker", "again"]
        assert "this task waits for the lock 'lock'" in str(recwarn.pop(UserWarning).message)
        assert not recwarn

    run(world, main)
