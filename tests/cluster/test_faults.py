"""Kill, pause and restart real nodes under load: no acknowledged write is lost, and none is applied twice.

The load runs throughout the faults. The workers record each outcome as acknowledged, rejected or unknown. Once all
nodes are back, strong reads are checked against that history. Faults last for a number of operations instead of a
duration, so the tests do not depend on the machine's speed.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest

import kvclient
from kvclient import Item, KvError, OutcomeUnknown

COUNTERS = 3
INCREMENTERS = 6
KEYS = 40
WRITERS = 4
OPERATIONS_PER_FAULT = 60


@dataclass
class History:
    """The outcomes that the clients observed."""

    acknowledged: dict[str, list[str]] = field(default_factory=dict)
    """For each key, the acknowledged values in order. Each key has one writer."""
    maybe: dict[str, set[str]] = field(default_factory=dict)
    """For each key, the values whose write has an unknown outcome."""
    increments: dict[str, int] = field(default_factory=dict)
    unresolved: dict[str, int] = field(default_factory=dict)
    winners: dict[str, list[str]] = field(default_factory=dict)
    """For each key, the clients whose create succeeded."""
    refusals: list[KvError] = field(default_factory=list)
    operations: int = 0


async def _write(kv: kvclient.Kv, history: History, key: str, value: str) -> None:
    try:
        await kv.put(key, value, consistency="strong", timeout=20)
    except OutcomeUnknown:
        history.maybe.setdefault(key, set()).add(value)
    except KvError as error:
        history.refusals.append(error)
    else:
        history.acknowledged.setdefault(key, []).append(value)
        history.maybe.pop(key, None)  # an acknowledged write supersedes earlier unknown ones


async def _increment(kv: kvclient.Kv, history: History, key: str) -> None:
    try:
        await kv.update(key, lambda count: count + 1, default=0, timeout=20)
    except OutcomeUnknown:
        history.unresolved[key] = history.unresolved.get(key, 0) + 1
    except KvError as error:
        history.refusals.append(error)
    else:
        history.increments[key] = history.increments.get(key, 0) + 1


async def _create(kv: kvclient.Kv, history: History, key: str, worker: str) -> None:
    try:
        await kv.put(key, worker, create=True, timeout=20)
    except KvError as error:
        history.refusals.append(error)
    else:
        history.winners.setdefault(key, []).append(worker)


@asynccontextmanager
async def load(kv: kvclient.Kv, seed: int) -> AsyncIterator[History]:
    """Run writers, incrementers and creators during the block. Each finishes its current operation on exit."""
    history, rng = History(), random.Random(seed)
    running = True

    async def run_until_stopped(step: Callable[[int], Awaitable[None]]) -> None:
        step_number = 0
        while running:
            await step(step_number)
            history.operations += 1
            step_number += 1

    def writer(worker: int) -> Callable[[int], Awaitable[None]]:
        keys = [f"key-{number}" for number in range(worker, KEYS, WRITERS)]
        return lambda step_number: _write(kv, history, rng.choice(keys), f"{worker}/{step_number}")

    def incrementer(worker: int) -> Callable[[int], Awaitable[None]]:
        return lambda step_number: _increment(kv, history, f"counter-{worker % COUNTERS}")

    def creator(worker: int) -> Callable[[int], Awaitable[None]]:
        return lambda step_number: _create(kv, history, f"race-{step_number}", f"creator {worker}")

    async with asyncio.TaskGroup() as group:
        for worker in range(WRITERS):
            group.create_task(run_until_stopped(writer(worker)))
        for worker in range(INCREMENTERS):
            group.create_task(run_until_stopped(incrementer(worker)))
        for worker in range(2):
            group.create_task(run_until_stopped(creator(worker)))
        yield history
        running = False


async def _some_operations(history: History) -> None:
    """Wait until the workload has completed OPERATIONS_PER_FAULT more operations."""
    until = history.operations + OPERATIONS_PER_FAULT
    while history.operations < until:
        await asyncio.sleep(0.02)


async def _check(kv: kvclient.Kv, history: History) -> None:
    """Check strong reads of all keys against the recorded outcomes."""

    async def value(key: str) -> Any:
        item: Item | None = await kv.get(key, consistency="strong", timeout=20)
        return None if item is None else item.value

    assert {error.outcome for error in history.refusals} <= {"not applied", "unknown"}
    for key, values in history.acknowledged.items():
        allowed = {values[-1]} | history.maybe.get(key, set())
        assert await value(key) in allowed, f"{key}: the last acknowledged write is lost"
    for key, count in history.increments.items():
        found = await value(key)
        assert count <= found <= count + history.unresolved.get(key, 0), f"{key} is {found}, {count} were applied"
    for key, winners in history.winners.items():
        assert len(winners) == 1, f"{key} was created by {winners}"
        assert await value(key) == winners[0]


async def test_no_acknowledged_write_is_lost_when_nodes_are_killed_paused_or_restarted(cluster: Any) -> None:
    """Section 3, R21-R24, R45: only one node is faulty at a time, so a majority always serves."""

    async def control(what: str, node: str) -> None:
        await asyncio.to_thread(cluster.control, what, node)

    async with kvclient.connect(cluster.addresses) as kv:
        async with load(kv, seed=1) as history:
            await _some_operations(history)
            for fault, heal in (("kill", "restart"), ("pause", "resume"), ("restart", "")):
                for node in ("n1", "n2", "n3"):
                    await control(fault, node)
                    await _some_operations(history)
                    if heal:
                        await control(heal, node)
                    await _some_operations(history)
        assert sum(map(len, history.acknowledged.values())) > 0
        assert sum(history.increments.values()) > 0
        await _check(kv, history)


@pytest.mark.slow
async def test_killing_a_majority_at_once_loses_no_write(cluster: Any) -> None:
    """R45, R11: two of three nodes are killed under load, then the third. All recover from their disks."""
    async with kvclient.connect(cluster.addresses) as kv:
        async with load(kv, seed=2) as history:
            await _some_operations(history)
            for node in ("n1", "n2", "n3"):
                await asyncio.to_thread(cluster.control, "kill", node)
            for node in ("n3", "n1", "n2"):
                await asyncio.to_thread(cluster.control, "restart", node)
            await _some_operations(history)
        await _check(kv, history)


@pytest.mark.slow
async def test_eventual_write_survives_restart_of_all_nodes(cluster: Any) -> None:
    """R29, R45: a write that W replicas acknowledged is on W disks."""
    async with kvclient.connect(cluster.addresses) as kv:
        for number in range(100):
            await kv.put(f"e{number}", number, w=2)
        for node in ("n1", "n2", "n3"):
            await asyncio.to_thread(cluster.control, "kill", node)
        for node in ("n1", "n2", "n3"):
            await asyncio.to_thread(cluster.control, "restart", node)
        for number in range(100):
            item = await kv.get(f"e{number}", consistency="strong", timeout=20)
            assert item is not None
            assert item.value == number
