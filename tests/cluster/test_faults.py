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

import kvclient
from kvclient import Item, KvError, OutcomeUnknown

COUNTERS = 3
INCREMENTERS = 6
KEYS = 40
WRITERS = 4
OPERATIONS_PER_FAULT = 60


@dataclass
class Book:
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


async def _write(kv: kvclient.Kv, book: Book, key: str, value: str) -> None:
    try:
        await kv.put(key, value, consistency="strong", timeout=20)
    except OutcomeUnknown:
        book.maybe.setdefault(key, set()).add(value)
    except KvError as error:
        book.refusals.append(error)
    else:
        book.acknowledged.setdefault(key, []).append(value)
        book.maybe.pop(key, None)  # an acknowledged write supersedes earlier unknown ones


async def _increment(kv: kvclient.Kv, book: Book, key: str) -> None:
    try:
        await kv.update(key, lambda count: count + 1, default=0, timeout=20)
    except OutcomeUnknown:
        book.unresolved[key] = book.unresolved.get(key, 0) + 1
    except KvError as error:
        book.refusals.append(error)
    else:
        book.increments[key] = book.increments.get(key, 0) + 1


async def _create(kv: kvclient.Kv, book: Book, key: str, who: str) -> None:
    try:
        await kv.put(key, who, create=True, timeout=20)
    except KvError as error:
        book.refusals.append(error)
    else:
        book.winners.setdefault(key, []).append(who)


@asynccontextmanager
async def load(kv: kvclient.Kv, seed: int) -> AsyncIterator[Book]:
    """Run writers, incrementers and creators during the block. Each finishes its current operation on exit."""
    book, rng = Book(), random.Random(seed)
    running = True

    async def until_told(step: Callable[[int], Awaitable[None]]) -> None:
        turn = 0
        while running:
            await step(turn)
            book.operations += 1
            turn += 1

    def writer(who: int) -> Callable[[int], Awaitable[None]]:
        keys = [f"key-{number}" for number in range(who, KEYS, WRITERS)]
        return lambda turn: _write(kv, book, rng.choice(keys), f"{who}/{turn}")

    def incrementer(who: int) -> Callable[[int], Awaitable[None]]:
        return lambda turn: _increment(kv, book, f"counter-{who % COUNTERS}")

    def creator(who: int) -> Callable[[int], Awaitable[None]]:
        return lambda turn: _create(kv, book, f"race-{turn}", f"creator {who}")

    async with asyncio.TaskGroup() as group:
        for who in range(WRITERS):
            group.create_task(until_told(writer(who)))
        for who in range(INCREMENTERS):
            group.create_task(until_told(incrementer(who)))
        for who in range(2):
            group.create_task(until_told(creator(who)))
        yield book
        running = False


async def _some_operations(book: Book) -> None:
    """Wait until the workload has completed OPERATIONS_PER_FAULT more operations."""
    until = book.operations + OPERATIONS_PER_FAULT
    while book.operations < until:
        await asyncio.sleep(0.02)


async def _check(kv: kvclient.Kv, book: Book) -> None:
    """Check strong reads of all keys against the recorded outcomes."""

    async def value(key: str) -> Any:
        item: Item | None = await kv.get(key, consistency="strong", timeout=20)
        return None if item is None else item.value

    assert {error.outcome for error in book.refusals} <= {"not applied", "unknown"}
    for key, values in book.acknowledged.items():
        allowed = {values[-1]} | book.maybe.get(key, set())
        assert await value(key) in allowed, f"{key}: the last acknowledged write is lost"
    for key, count in book.increments.items():
        found = await value(key)
        assert count <= found <= count + book.unresolved.get(key, 0), f"{key} is {found}, {count} were applied"
    for key, winners in book.winners.items():
        assert len(winners) == 1, f"{key} was created by {winners}"
        assert await value(key) == winners[0]


async def test_no_acknowledged_write_is_lost_when_nodes_are_killed_paused_or_restarted(cluster: Any) -> None:
    """Section 3, R21-R24, R45: only one node is faulty at a time, so a majority always serves."""

    async def control(what: str, node: str) -> None:
        await asyncio.to_thread(cluster.control, what, node)

    async with kvclient.connect(cluster.addresses) as kv:
        async with load(kv, seed=1) as book:
            await _some_operations(book)
            for hurt, heal in (("kill", "restart"), ("pause", "resume"), ("restart", "")):
                for node in ("n1", "n2", "n3"):
                    await control(hurt, node)
                    await _some_operations(book)
                    if heal:
                        await control(heal, node)
                    await _some_operations(book)
        assert sum(map(len, book.acknowledged.values())) > 0
        assert sum(book.increments.values()) > 0
        await _check(kv, book)


async def test_killing_a_majority_at_once_loses_no_write(cluster: Any) -> None:
    """R45, R11: two of three nodes are killed under load, then the third. All recover from their disks."""
    async with kvclient.connect(cluster.addresses) as kv:
        async with load(kv, seed=2) as book:
            await _some_operations(book)
            for node in ("n1", "n2", "n3"):
                await asyncio.to_thread(cluster.control, "kill", node)
            for node in ("n3", "n1", "n2"):
                await asyncio.to_thread(cluster.control, "restart", node)
            await _some_operations(book)
        await _check(kv, book)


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
