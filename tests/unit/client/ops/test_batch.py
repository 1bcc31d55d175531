"""Batches of single-key calls: their limits, failures and cancellation."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

import kvclient
from kvclient.ops.requests import batch
from kvnode.server import messages as m


async def held(cluster: Any, kv: kvclient.Kv, call: Any) -> asyncio.Future[Any]:
    """Start a batch whose writes get no reply, and wait until the nodes have all that it sends."""
    cluster.everywhere(lambda message: cluster.nodes[0].HOLD if type(message) is m.Mutate else None)
    task = asyncio.ensure_future(call)
    await asyncio.sleep(0)
    await kv.status()
    return task


@pytest.mark.usefixtures("listed_tasks")
async def test_a_batch_starts_no_task_and_limits_its_requests(cluster: Any, kv: kvclient.Kv) -> None:
    before = asyncio.all_tasks()
    task = await held(cluster, kv, kv.put_many({f"k{n}": n for n in range(200)}, consistency="strong"))
    assert len(cluster.requests(m.Mutate)) == batch.IN_FLIGHT_MAX
    assert asyncio.all_tasks() - before == {task}
    series = kv._context.series
    task.cancel()
    await asyncio.wait((task,))
    assert kv._context.series is not series, "the cancelled writes stay incomplete (R23)"
    cluster.nodes[0].release()
    await kv.status()
    assert len(cluster.requests(m.Mutate)) == batch.IN_FLIGHT_MAX


async def test_a_batch_limits_its_bytes_in_flight(cluster: Any, kv: kvclient.Kv) -> None:
    value = bytes(128 * 1024)
    task = await held(cluster, kv, kv.put_many({f"k{n}": value for n in range(40)}, consistency="strong"))
    assert len(cluster.requests(m.Mutate)) == batch.BYTES_IN_FLIGHT_MAX // len(value)
    for node in cluster.nodes:
        node.release()
    assert all(item.value == value for item in (await task).values())


async def test_each_key_of_a_batch_has_its_own_outcome_and_retries(cluster: Any, kv: kvclient.Kv) -> None:
    await kv.put("taken", 0, consistency="strong")
    node = cluster.primary("k")
    node.rule = lambda message: node.DROP if message.name == b"default\0k" else None
    written = await kv.put_many({"k": 1, "": 2, "taken": 3, "j": {4}, "i": 5}, create=True, raise_errors=False)
    kinds = [kvclient.Item, kvclient.InvalidRequest, kvclient.EtagMismatch, kvclient.InvalidRequest, kvclient.Item]
    assert [type(result) for result in written.values()] == kinds
    found = await kv.get_many(["i", "k", "j"], consistency="strong")
    assert list(found.items()) == [("i", written["i"]), ("k", written["k"]), ("j", None)]
    assert not kv._context.series._open


@pytest.mark.usefixtures("listed_tasks")
async def test_a_batch_that_is_retrying_can_be_closed(cluster, kv):
    """Python closes the coroutine of a pending task when it collects the task, and the coroutine must not wait then."""
    cluster.everywhere(lambda message: cluster.nodes[0].DROP if type(message) is m.Mutate else None)
    before = asyncio.all_tasks()
    call = kv.put_many({"k": 1}, consistency="strong")
    call.send(None)
    while not (retries := asyncio.all_tasks() - before):
        await asyncio.sleep(0)
    call.close()
    await asyncio.wait(retries)
    assert all(task.cancelled() for task in retries)


@pytest.mark.patches
def test_a_batch_can_be_closed_after_its_event_loop():
    loop = asyncio.new_event_loop()
    call = Mock(size=1, start=loop.create_future)
    running = batch.pipeline(["k"], lambda _: call)

    async def start():
        running.send(None)

    loop.run_until_complete(start())
    loop.close()
    running.close()
    call.abandon.assert_not_called()
