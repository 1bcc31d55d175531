"""A key that gets more calls than it can take keeps its rate, and refuses the excess (R209). Virtual time."""

from __future__ import annotations

import asyncio
import heapq
import statistics
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from unittest import mock

import pytest

import kvclient
from kvclient.ops.transactions import commit_queue
from kvclient.testing import Simulation, Simulator
from kvnode.config import local
from scripts.harness.simulator.mutants import overload as mutants
from scripts.harness.simulator.mutants import shared_commits

pytestmark = pytest.mark.slow

TIMEOUT_S = 2
Call = Callable[[kvclient.Kv, int], Awaitable[object]]


@dataclass
class Load:
    rate: float = 0.0
    """Successful calls per second, from when the first waiters have run out of time until the last call starts."""
    took_s: list[float] = field(default_factory=list)
    """The seconds that each successful call took."""
    errors: list[tuple[kvclient.KvError, float]] = field(default_factory=list)
    """Each error, with the seconds that its call took."""


def offer(call: Call, per_s: int, clients: int, seconds: int = 8, delay: str = "5ms") -> Load:
    """Start `per_s` calls a second, from each client in turn, on nodes that are `delay` apart."""
    load = Load()

    async def scenario(sim: Simulation) -> None:
        async def make(number: int) -> None:
            await asyncio.sleep(number / per_s)
            began_s = sim.now
            try:
                await call(kvs[number % clients], number)
            except kvclient.KvError as error:
                load.errors.append((error, sim.now - began_s))
            else:
                load.took_s.append(sim.now - began_s)
                if TIMEOUT_S <= sim.now - start_s < seconds:
                    load.rate += 1 / (seconds - TIMEOUT_S)

        sim.faults.slow(*sim.nodes, delay=delay)
        async with AsyncExitStack() as stack:
            kvs = [await stack.enter_async_context(kvclient.connect(timeout=TIMEOUT_S)) for _ in range(clients)]
            await kvs[0].put("stock", 10_000)
            start_s = sim.now
            await asyncio.gather(*map(make, range(per_s * seconds)))

    Simulator(local(3))(scenario, seeds=1)
    return load


async def order(kv: kvclient.Kv, number: int, *, needs_etag: bool = False) -> None:
    async def place(tx: kvclient.Transaction) -> None:
        if await tx.get(f"order/{number}") is None:
            stock = await tx.get("stock")
            tx.put("stock", stock.value - 1)
            tx.put(f"order/{number}", stock.etag if needs_etag else 1)

    await kv.atomically(place)


order_alone = partial(order, needs_etag=True)
"""An order that needs a commit of its own."""


async def work_under_lock(kv: kvclient.Kv, _: int) -> None:
    async with kv.lock("report", ttl=30, wait=TIMEOUT_S):
        await asyncio.sleep(0.02)


async def update_with_id(kv: kvclient.Kv, _: int) -> None:
    await kv.update("stock", lambda left: left - 1, operation_id=kv.new_operation_id())


def test_one_key_takes_1000_transactions_a_second() -> None:
    """The figure of docs/explanation/performance.md, which `pytest -s` prints."""
    load = offer(order, 1000, clients=4, seconds=1, delay="0.5ms")
    print(f"median {statistics.median(load.took_s):.3f} s, longest {max(load.took_s):.3f} s")
    assert not load.errors
    assert statistics.median(load.took_s) < 0.2
    assert max(load.took_s) < 0.6  # a client whose batch has grown commits more slowly, and must still win


def test_transactions_that_cannot_share_keep_their_rate_and_most_of_the_excess_is_refused_at_once() -> None:
    best, load = offer(order_alone, 12, clients=2), offer(order_alone, 40, clients=2)
    assert not best.errors
    assert load.rate >= 0.8 * best.rate
    assert {(error.outcome, "'stock'" in str(error)) for error, _ in load.errors} == {("not applied", True)}
    assert statistics.median(took_s for _, took_s in load.errors) < TIMEOUT_S / 10


@pytest.mark.patches
def test_a_commit_does_not_go_through_all_the_waiting_calls_that_cannot_share_it() -> None:
    calls = 100

    async def scenario(sim: Simulation) -> None:
        async with kvclient.connect(timeout=60) as kv:
            await kv.put("stock", calls)
            await asyncio.gather(*(order_alone(kv, number) for number in range(calls)))

    with mock.patch.object(commit_queue, "heapq", wraps=heapq) as heap:
        Simulator(local(3))(scenario, seeds=1)
    assert calls < heap.heappop.call_count < 10 * calls


def test_a_client_with_a_full_queue_does_not_starve_another() -> None:
    async def take_one(tx: kvclient.Transaction) -> str:
        stock = await tx.get("stock")
        tx.put("stock", stock.value - 1)
        return stock.etag

    async def call(kv: kvclient.Kv, number: int) -> None:
        if number % 2 == 0:
            await asyncio.gather(*(kv.atomically(take_one) for _ in range(6)), return_exceptions=True)
        elif number % 10 == 1:
            await kv.atomically(take_one)

    assert not offer(call, 20, clients=2, seconds=6).errors


@pytest.mark.parametrize(("per_s", "clients"), [(45, 6), (60, 20)])
def test_a_lock_keeps_its_rate_although_its_oldest_waiters_give_up(per_s: int, clients: int) -> None:
    best, load = offer(work_under_lock, 12, clients), offer(work_under_lock, per_s, clients)
    assert not best.errors
    assert load.rate >= 0.8 * best.rate
    assert {type(error) for error, _ in load.errors} == {kvclient.LockNotAcquired}


def test_updates_with_their_own_ids_keep_their_rate_and_the_excess_is_not_applied() -> None:
    best, load = offer(update_with_id, 40, clients=2, seconds=4), offer(update_with_id, 250, clients=2, seconds=4)
    assert load.rate >= 0.8 * best.rate
    assert {(error.outcome, "'stock'" in str(error)) for error, _ in load.errors} == {("not applied", True)}


def test_a_transaction_that_gives_up_early_says_how_much_of_its_timeout_it_has_spent() -> None:
    async def burst(kv: kvclient.Kv, _: int) -> None:
        await asyncio.gather(*(timed(kv, number) for number in range(60)))

    async def timed(kv: kvclient.Kv, number: int) -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            await order_alone(kv, number)
        except kvclient.DeadlineExceeded as error:
            if (took_s := loop.time() - began_s) < TIMEOUT_S - 0.01:
                early.append((f"has spent {took_s:.3g} s of its timeout of 2 s", str(error)))

    early: list[tuple[str, str]] = []
    offer(burst, 1, clients=1, seconds=1)
    assert early
    assert [text for expected, text in early if expected not in text] == []


@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "test"),
    [
        (
            mutants.oldest_waiter_always_goes_first,
            test_updates_with_their_own_ids_keep_their_rate_and_the_excess_is_not_applied,
        ),
        (
            mutants.commit_is_sent_without_time_to_finish,
            test_updates_with_their_own_ids_keep_their_rate_and_the_excess_is_not_applied,
        ),
        (
            shared_commits.backlog_refuses_no_call,
            test_transactions_that_cannot_share_keep_their_rate_and_most_of_the_excess_is_refused_at_once,
        ),
        (
            shared_commits.batch_takes_calls_without_time_to_finish,
            test_a_transaction_that_gives_up_early_says_how_much_of_its_timeout_it_has_spent,
        ),
        (
            mutants.waiter_takes_its_place_with_it,
            partial(test_a_lock_keeps_its_rate_although_its_oldest_waiters_give_up, 60, 20),
        ),
    ],
)
def test_a_mutant_is_caught(mutant, test, monkeypatch) -> None:
    mutant(monkeypatch)
    with pytest.raises(AssertionError):
        test()
