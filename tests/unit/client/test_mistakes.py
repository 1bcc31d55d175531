"""Calls that can only deadlock, or would silently do nothing, raise or warn at once and name the mistake."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

import kvclient
import kvclient.sync
from kvclient import InvalidRequest, Put


@pytest.fixture
async def cluster(make_cluster: Any) -> AsyncIterator[Any]:
    made = make_cluster()
    await made.start()
    yield made
    await made.close()


@pytest.fixture
async def blocking(cluster: Any) -> AsyncIterator[kvclient.sync.Kv]:
    """A sync client. Call it through `asyncio.to_thread`, because the nodes run on the test's loop."""
    client = await asyncio.to_thread(kvclient.sync.connect, cluster.nodes[0].address)
    yield client
    await asyncio.to_thread(client.close)


def generator(tx: Any) -> Iterator[None]:
    yield tx.put("seat", "booked")


async def coroutine(tx: Any) -> None:
    tx.put("seat", "booked")


async def async_generator(tx: Any) -> AsyncIterator[None]:
    yield tx.put("seat", "booked")


def writes_first(tx: Any) -> Any:
    tx.put("seat", "booked")
    return generator(tx)


async def forgets_await(tx: Any) -> Any:
    await tx.get("seat")
    return coroutine(tx)


@pytest.mark.parametrize(
    "function",
    [generator, async_generator, writes_first, lambda tx: coroutine(tx), lambda tx: map(tx.delete, "ab")],
)
async def test_a_sync_transaction_function_that_returns_its_work_is_refused(blocking: Any, function: Any) -> None:
    reason = "takes a plain function" if function is async_generator else "whose code has not run"
    with pytest.raises(InvalidRequest, match=reason):
        await asyncio.to_thread(blocking.atomically, function)
    assert await asyncio.to_thread(blocking.get, "seat") is None


@pytest.mark.parametrize("function", [generator, async_generator, forgets_await, lambda tx: tx.put("seat", 1)])
async def test_an_async_transaction_function_that_returns_its_work_is_refused(cluster: Any, function: Any) -> None:
    kv = await cluster.connect()
    with pytest.raises(InvalidRequest, match=r"whose code has not run|takes an async function"):
        await kv.atomically(function)
    assert await kv.get("seat") is None


async def test_an_iterator_over_results_is_an_ordinary_return_value(blocking: Any) -> None:
    def book(tx: Any) -> Iterator[str]:
        tx.put("seat", "booked")
        return (seat.upper() for seat in "ab")

    assert list(await asyncio.to_thread(blocking.atomically, book)) == ["A", "B"]


async def test_an_iterator_over_the_results_for_no_keys_is_an_ordinary_return_value(blocking: Any) -> None:
    for function in (
        lambda tx: (item.value for item in tx.get_many([]).values()),
        lambda tx: map(str, tx.get_many([])),
        lambda tx: iter([]),
    ):
        assert list(await asyncio.to_thread(blocking.atomically, function)) == []
    with pytest.raises(InvalidRequest, match="whose code has not run"):
        await asyncio.to_thread(blocking.atomically, lambda tx: map(lambda key: tx.put(key, 1), "ab"))  # noqa: C417


NESTED_WRITES = {
    "put": lambda kv: kv.put("n", 5),
    "add": lambda kv: kv.add("n", 1),
    "update": lambda kv: kv.update("n", lambda n: n + 1, default=0),
    "transact": lambda kv: kv.transact("n", Put(5)),
}


@pytest.mark.parametrize("how", [*NESTED_WRITES, "atomically"])
async def test_a_transaction_that_keeps_overwriting_its_own_read_is_refused(cluster: Any, how: str) -> None:
    kv = await cluster.connect()

    async def inner(tx: kvclient.Transaction) -> None:
        await tx.get("n")
        tx.put("n", 5)

    async def outer(tx: kvclient.Transaction) -> None:
        await tx.get("n")
        await (kv.atomically(inner) if how == "atomically" else NESTED_WRITES[how](kv))
        tx.put("n", 1)

    with pytest.raises(InvalidRequest, match="reads 'n' and then writes it through the client"):
        await kv.atomically(outer)


async def test_a_sync_transaction_that_keeps_overwriting_its_own_read_is_refused(blocking: Any) -> None:
    def function(tx: kvclient.sync.Transaction) -> None:
        tx.get("n")
        blocking.add("n", 1)
        tx.put("n", 1)

    with pytest.raises(InvalidRequest, match="conflicts with itself"):
        await asyncio.to_thread(blocking.atomically, function)


async def test_a_thread_that_waits_for_its_own_lock_is_warned_and_gets_it_from_a_worker(blocking: Any) -> None:
    def dispatch(warned: Any) -> int:
        def release_after_warning() -> None:
            until_s = time.monotonic() + 30
            while not any(each.category is UserWarning for each in warned) and time.monotonic() < until_s:
                time.sleep(0.001)
            first.release()

        first, worker = blocking.lock("lock", ttl=30), threading.Thread(target=release_after_warning)
        first.acquire()
        worker.start()
        with blocking.lock("lock", ttl=30) as lease:
            worker.join()
            return int(lease.token)

    with pytest.warns(UserWarning, match="this thread waits for the lock 'lock'.* already holds") as warned:
        assert await asyncio.to_thread(dispatch, warned) == 2


async def test_a_plain_with_statement_names_the_blocking_client(kv: kvclient.Kv) -> None:
    for client in (kvclient.connect("127.0.0.1:1"), kvclient.connect("127.0.0.1:1", lazy=True), kv):
        with pytest.raises(TypeError, match=r"`async with`.*kvclient\.sync\.connect"), client:
            pass
