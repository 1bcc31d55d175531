"""Every public call can be cancelled at any point: on a healthy cluster, during a hedge and during a retry.

The cluster is simulated, and nothing is patched, so these tests also run against the compiled build.
"""

from __future__ import annotations

import asyncio
import inspect
import random
from collections import Counter
from itertools import product
from typing import Any

import pytest
from unit.client.every_call import CALLS, KEYS, both, hold

import kvclient
from kvclient import Put
from kvnode import config
from kvnode.testing.simulated import Simulation, Simulator

CLEANUP_S = 30.0
"""Time for a cancelled call to end. A lock is released first, which may take several timeouts."""
SPANS_S = {"healthy": (1e-5, 0.02), "hedge": (1e-5, 0.2), "retry": (1e-5, 1.5)}
"""For each fault, the range of the time between its onset and the cancellation."""
NEVER_WAIT = {"store", "session", "new_operation_id"}
INCREMENTS = {"incr", "add", "add, with an id", "update"}
HEDGED = {"get", "get_many", "put", "put_many", "delete_many", "add", "update", "atomically", "snapshot"}


@pytest.fixture(autouse=True)
def retry_after_resets(monkeypatch: pytest.MonkeyPatch) -> None:
    """A hedged write that loses both connections would end as unknown, and leave its lock to expire."""
    monkeypatch.setattr("kvclient.ops.requests.retry.DEATHS_MAX", 100)


def test_every_public_call_is_covered() -> None:
    public = {name for name, _ in inspect.getmembers(kvclient.Kv, inspect.isfunction) if not name.startswith("_")}
    assert {name.partition(",")[0] for name in CALLS} == public - NEVER_WAIT, "edit tests/unit/client/every_call.py"


def pending(kv: kvclient.Kv) -> list[Any]:
    return [entry for link in kv._pool.links.values() for entry in link.requests.pending.values()]


async def cancel_once(simulation: Simulation, kv: kvclient.Kv, name: str, fault: str, seen: Counter[str]) -> None:
    """Start the call under `fault`, and cancel it at a random point, sometimes twice."""
    if fault == "hedge":
        # A call would first settle a commit that an earlier round has cancelled (R281), and that is not hedged (R104).
        await kv.get_many(both(0), raise_errors=True)
    if fault != "healthy":
        simulation.faults.hold_answers(*simulation.nodes)
    task = asyncio.create_task(CALLS[name](kv))
    if fault == "hedge":
        for _ in range(6):
            kv._pool.router.hedging.delays_s = [0.02] * 5  # each tick computes them again
            await asyncio.sleep(0.01)
        seen["hedged"] += any(entry.is_reported for entry in pending(kv))
    elif fault == "retry":
        await asyncio.sleep(0.01)
        simulation.faults.reset_connections(*simulation.nodes)
    least_s, most_s = SPANS_S[fault]
    may_heal = seen[fault] > 0  # the first cancellation happens while the fault lasts
    await asyncio.sleep(least_s * (most_s / least_s) ** random.random())
    if may_heal and random.random() < 0.5:
        simulation.faults.heal()  # replies now race with the cancellation
        await asyncio.sleep(random.random() * 0.001)
    for _ in range(random.randrange(4)):
        await asyncio.sleep(0)
    was_running = task.cancel()
    if random.random() < 0.3:
        await asyncio.sleep(0)
        task.cancel()
    simulation.faults.heal()
    await asyncio.wait((task,), timeout=CLEANUP_S)
    assert task.done(), f"{name} ignored its cancellation ({fault})"
    if was_running:
        assert task.cancelled(), f"{name} ended with {task.exception()!r} instead of being cancelled ({fault})"
        seen[fault] += 1
    elif task.exception() is None:
        seen["completed"] += 1
    else:
        assert isinstance(task.exception(), kvclient.KvError)
    while kv._context.locks.leases or not all(node.get("state") == "serving" for node in (await kv.status()).values()):
        await asyncio.sleep(0.1)


def check(name: str, rounds: int, seeds: list[int]) -> None:
    async def scenario(simulation: Simulation) -> None:
        async with kvclient.connect(simulation.address, consistency="strong") as kv:
            await kv.transact(both(0) | {"n": Put(0)})
            await asyncio.sleep(0.1)
            tasks, seen = asyncio.all_tasks(), Counter[str]()
            for fault in list(SPANS_S) * rounds:
                await kv.put_many(dict.fromkeys(["k", *KEYS], 0), raise_errors=True)
                await cancel_once(simulation, kv, name, fault, seen)
            assert seen["hedge"], "the call was never cancelled"
            assert seen["hedged"] or name not in HEDGED, "the call was never cancelled during a hedge"

            await asyncio.sleep(1)
            left, right, number = [item.value for item in (await kv.snapshot(["left", "right", "n"])).values()]
            assert left == right
            assert name not in INCREMENTS or seen["completed"] <= number <= len(SPANS_S) * rounds
            assert await kv.get("alive") is None
            await hold(kv.lock("lock", ttl=60, wait=0))
            await asyncio.sleep(0.1)
            locks = kv._context.locks
            assert [*locks.held, *locks.leases, *locks.queues, *kv._pool.on_routes] == []
            assert not any(link.watchers for link in kv._pool.links.values())
            assert asyncio.all_tasks() == tasks

    Simulator(config.local(3))(scenario, seeds=seeds, timeout=3600)


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.usefixtures("listed_tasks")
def test_a_cancelled_call_ends_as_cancelled_and_leaves_nothing_behind(name: str) -> None:
    check(name, rounds=2, seeds=[0])


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.usefixtures("listed_tasks")
def test_cancellation_at_more_points(name: str) -> None:
    check(name, rounds=6, seeds=[1])


@pytest.mark.parametrize("lazy", [False, True])
@pytest.mark.usefixtures("listed_tasks")
def test_a_client_that_is_cancelled_at_any_step_of_its_block_is_closed(lazy: bool) -> None:
    async def scenario(simulation: Simulation) -> None:
        async def use(entered: asyncio.Event) -> None:
            async with kvclient.connect(simulation.address, lazy=lazy) as kv:
                await kv.get("k")
                entered.set()

        tasks = asyncio.all_tasks()
        for is_leaving, steps in product((False, True), range(4)):
            task = asyncio.create_task(use(entered := asyncio.Event()))
            if is_leaving:
                await entered.wait()
            for _ in range(steps):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.sleep(0.1)
            assert asyncio.all_tasks() == tasks

    Simulator(config.local(3))(scenario, seeds=1)
