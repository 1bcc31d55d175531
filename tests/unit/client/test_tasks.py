"""A client outlives the cancellation of all tasks, and ends with its event loop (R228)."""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import weakref
from contextlib import AsyncExitStack

import pytest
import uvloop
from unit.client.every_call import CALLS, KEYS, both, hold

import kvclient
import kvclient.sync
from kvclient.shutdown import loop_end
from kvclient.wire import client_messages as m
from kvclient.wire.lock_keys import queue_key
from kvnode import config
from kvnode.testing.simulated import Simulator


async def cancel_others():
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)


def remaining_keys(served):
    with kvclient.sync.connect(served.nodes[0].address, consistency="strong", timeout=30) as kv:
        return {key for key in ("lock", "alive", "saved") if kv.exists(key)}


@pytest.mark.slow
def test_no_call_depends_on_a_task_that_the_program_can_list():
    async def scenario(simulation):
        process = asyncio.get_running_loop().current
        before = asyncio.all_tasks()
        async with kvclient.connect(simulation.address, consistency="strong") as kv:
            await kv.transact(both(0))
            for name, call in CALLS.items():
                await kv.put_many(dict.fromkeys(["k", "n", *KEYS], 0))
                simulation.faults.hold_answers(*simulation.nodes)  # hedges and retries have tasks of their own
                own = {asyncio.create_task(call(kv)) for _ in range(2)}
                for pause_s in [0.05] * 10 + [None] + [0.0002] * 50:
                    if pause_s is None:
                        simulation.faults.heal()
                    await asyncio.sleep(pause_s or 0)
                    listed = asyncio.all_tasks().intersection(process.tasks) - before - own
                    assert [task for task in listed if hasattr(task.get_coro(), "cr_code")] == [], name
                for task in own:
                    task.cancel()
                await asyncio.gather(*own, return_exceptions=True)

    Simulator(config.local(3))(scenario, seeds=1)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("lazy", [False, True])
@pytest.mark.parametrize("has_handler", [False, True])
def test_a_cancelled_worker_keeps_its_lock_while_it_cleans_up(served, run, lazy, has_handler):
    observed, workers = [], []

    async def work(kv, started):
        async with kv.lock("lock", ttl=600) as lease, kv.keep_alive("alive", 1, ttl=600):
            try:
                started.set()
                await asyncio.Event().wait()
            finally:
                await kv.update("saved", lambda count: count + 1, default=0)
                observed.append((bool(lease.lost), await kv.exists("lock"), await kv.exists("alive")))

    async def main():
        kv = await kvclient.connect(served.nodes[0].address, lazy=lazy, consistency="strong", timeout=30)
        workers.append(asyncio.create_task(work(kv, started := asyncio.Event())))
        await started.wait()
        if has_handler:
            await cancel_others()
            await kv.close()

    run(main())
    assert observed == [(False, True, True)]
    assert remaining_keys(served) == {"saved"}


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_open_clients_close_with_their_loop_after_the_programs_generators(served, run):
    async def rows(kv):
        try:
            yield
        finally:
            for _ in range(5):
                await kv.get("saved")
            await kv.put("saved", 1)

    async def main():
        clients = [await kvclient.connect(served.nodes[0].address, timeout=30) for _ in range(2)]
        await (lock := clients[0].lock("lock", ttl=600)).acquire()
        await anext(generator := rows(clients[1]))
        return clients, lock, generator

    clients, *_ = run(main())
    assert [kv._pool.is_closed for kv in clients] == [True, True]
    assert remaining_keys(served) == {"saved", "lock"}


def wrapping_factory(loop, work, **options):
    """A task factory like those of tracing libraries, which hides the coroutine of each task."""

    async def traced():
        return await work

    return asyncio.Task(traced(), loop=loop, **options)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("lazy", [False, True])
def test_a_generator_keeps_its_lock_while_the_loop_closes_it(served, run, lazy, caplog):
    observed = []

    async def rows(kv):
        async with kv.lock("lock", ttl=600), kv.keep_alive("alive", 1, ttl=600):
            try:
                yield
            finally:
                await kv.put("saved", 1)
                observed.append((await kv.exists("lock"), await kv.exists("alive")))

    async def main():
        asyncio.get_running_loop().set_task_factory(wrapping_factory)
        kv = await kvclient.connect(served.nodes[0].address, lazy=lazy, consistency="strong", timeout=30)
        await anext(generator := rows(kv))
        return generator

    run(main())
    assert observed == [(True, True)]
    assert remaining_keys(served) == {"saved"}
    assert caplog.messages == []


async def hold_both(served, lazy=False):
    """Return a client that holds a lock and a `keep_alive` key, and the object that keeps them."""
    kv = await kvclient.connect(served.nodes[0].address, lazy=lazy, consistency="strong", timeout=30)
    held = AsyncExitStack()
    await held.enter_async_context(kv.lock("lock", ttl=600))
    await held.enter_async_context(kv.keep_alive("alive", 1, ttl=600))
    return kv, held


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("lazy", [False, True])
def test_the_end_of_a_loop_releases_nothing_and_logs_nothing(served, run, lazy, caplog):
    run(hold_both(served, lazy))
    assert remaining_keys(served) == {"lock", "alive"}
    assert caplog.messages == []


def test_a_loop_with_eager_tasks_closes_its_clients(served):
    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        return await hold_both(served)

    kv, _held = asyncio.run(main())
    assert kv._pool.is_closed


def test_a_lazy_client_releases_a_lock_of_a_closed_loop_on_another_one(served):
    lease = asyncio.run(
        kvclient.connect(served.nodes[0].address, lazy=True, timeout=30).lock("lock", ttl=600).acquire()
    )
    assert (remaining_keys(served), bool(lease.lost)) == ({"lock"}, False)
    asyncio.run(lease.release())
    assert (remaining_keys(served), bool(lease.lost)) == (set(), True)


async def test_a_forked_child_cannot_release_its_parents_lock(kv, monkeypatch):
    async with kv.lock("lock", ttl=600) as lease:
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", lambda: 0)
            with pytest.raises(kvclient.NotConnected, match="parent process"):
                await lease.release()
        assert not lease.lost


def test_the_end_of_asyncio_run_lets_a_release_finish(served):
    async def work(kv, leaving):
        async with kv.lock("lock", ttl=600):
            leaving.set_result(None)

    async def main():
        kv = await kvclient.connect(served.nodes[0].address, timeout=30)
        await kv.put(queue_key("lock"), [[1, "0123456789abcdef"]])  # a waiter that has died, so the holder must queue
        task = asyncio.create_task(work(kv, leaving := asyncio.get_running_loop().create_future()))
        await leaving
        return task

    task = asyncio.run(main())
    assert task.cancelled()
    assert len([each for each in served.requests(m.Mutate) if each.action == m.DELETE]) == 3  # lock, queue and place


@pytest.mark.slow
def test_the_collector_leaves_a_task_that_waits_inside_its_blocks(served):
    async def main():
        async with kvclient.connect(served.nodes[0].address, consistency="strong", timeout=30) as kv:

            async def work():
                async with kv.lock("lock", ttl=600):
                    inside.set()
                    await asyncio.Event().wait()

            inside = asyncio.Event()
            task = weakref.ref(asyncio.create_task(work()))
            await inside.wait()
            gc.collect()
            assert task() is not None
            assert await kv.exists("lock")

    asyncio.run(main())


def test_a_cancelled_close_still_deletes_a_key_whose_heartbeat_is_in_flight(served):
    async def main():
        kv = await kvclient.connect(served.nodes[0].address, consistency="strong", timeout=30)
        await kv.put("alive", 0)
        holder, closing = asyncio.create_task(hold(kv.keep_alive("alive", 1, ttl=600))), asyncio.create_task(kv.close())
        await asyncio.sleep(0)
        await cancel_others()
        assert holder.cancelled()
        assert closing.cancelled()

    asyncio.run(main())
    assert remaining_keys(served) == set()


def test_closing_the_generators_alone_does_not_end_a_client(served):
    async def main():
        async with kvclient.connect(served.nodes[0].address, timeout=30) as kv:
            await asyncio.get_running_loop().shutdown_asyncgens()
            await kv.put("saved", 1)

    asyncio.run(main())
    assert remaining_keys(served) == {"saved"}


@pytest.mark.parametrize("steps", [1, 3, 6])
def test_a_lazy_client_that_was_connecting_can_still_be_used(served, steps):
    async def main():
        async with kvclient.connect(served.nodes[0].address, lazy=True, timeout=30) as kv:
            first = asyncio.create_task(kv.get("saved"))
            for _ in range(steps):
                await asyncio.sleep(0)
            await cancel_others()
            assert first.cancelled()
            await kv.put("saved", 1)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(main())
    assert remaining_keys(served) == {"saved"}


both_loops = pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])


async def close_from_another_loop(loop):
    loop.close()


CLOSES = {
    "directly": lambda loop: loop.close(),
    "after a stop": lambda loop: (loop.stop(), loop.close()),
    "twice": lambda loop: (loop.close(), loop.close()),
    "from another loop": lambda loop: asyncio.run(close_from_another_loop(loop)),
}


@both_loops
@pytest.mark.parametrize("how", CLOSES)
def test_a_loop_that_is_closed_by_hand_closes_its_clients(served, new_loop, how, caplog):
    loop = new_loop()
    kv, _held = loop.run_until_complete(hold_both(served))
    loop.run_until_complete(cancel_others())
    CLOSES[how](loop)
    assert loop.is_closed()
    assert kv._pool.is_closed
    assert remaining_keys(served) == {"lock", "alive"}
    assert caplog.messages == []


@both_loops
@pytest.mark.slow
def test_an_abandoned_task_is_neither_resumed_nor_releases_its_keys(served, new_loop, monkeypatch):
    steps, unraisable = [], []

    async def work(inside, may_continue):
        kv = await kvclient.connect(served.nodes[0].address, timeout=30)
        async with kv.lock("lock", ttl=600), kv.keep_alive("alive", 1, ttl=600):
            inside.set_result(None)
            await may_continue
            steps.append("resumed")

    gc.collect()
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    loop = new_loop()
    task = loop.create_task(work(inside := loop.create_future(), may_continue := loop.create_future()))
    task._log_destroy_pending = False
    loop.run_until_complete(inside)
    may_continue.set_result(None)
    loop.close()
    del task, loop, inside, may_continue
    gc.collect()
    assert (steps, unraisable) == ([], [])
    assert remaining_keys(served) == {"lock", "alive"}


@both_loops
def test_a_refused_close_of_a_running_loop_leaves_the_client_open(served, new_loop):
    async def main():
        kv, _held = await hold_both(served)
        with pytest.raises(RuntimeError, match="running"):
            loop.close()
        assert await kv.exists("lock")

    with asyncio.Runner(loop_factory=new_loop) as runner:
        loop = runner.get_loop()
        runner.run(main())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("end", ["closed by a forked child", "garbage collected", "collected after its tasks"])
def test_a_loop_that_cannot_run_again_drops_an_open_client_quietly(served, end, caplog, monkeypatch):
    gc.collect()
    caplog.clear()
    loop, unraisable = asyncio.new_event_loop(), []
    monkeypatch.setattr(sys, "unraisablehook", unraisable.append)
    held = loop.run_until_complete(hold_both(served))
    if end == "closed by a forked child":
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", lambda: 0)
            loop.close()
    elif end == "collected after its tasks":
        [task.get_coro().close() for task in held[0]._pool._tasks]
    del held, loop
    gc.collect()
    assert remaining_keys(served) == {"lock", "alive"}
    assert [each for each in unraisable if not isinstance(each.exc_value, ResourceWarning)] == []
    assert caplog.messages == []


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_loop_that_is_collected_with_the_object_that_closes_it_does_not_run_again(served, monkeypatch):
    """The collector may have finalized the client's coroutines first, and closing the client would then hang."""
    runs = []

    class Owner:
        def __del__(self):
            self.loop.close()

    monkeypatch.setattr(loop_end.tasks, "unwind_all", runs.append)
    gc.collect()
    owner = Owner()
    owner.cycle, owner.loop = owner, asyncio.new_event_loop()
    owner.kv = owner.loop.run_until_complete(kvclient.connect(served.nodes[0].address, timeout=30))
    del owner
    gc.collect()
    assert runs == []
