"""The example outbox on virtual time: when its jobs run, how it scales, and that it loses none."""

from __future__ import annotations

import asyncio
import runpy
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from types import SimpleNamespace

import pytest
from support.real_clusters import ROOT

import kvclient
from kvclient.testing import Simulator
from kvnode.config import local

outbox = SimpleNamespace(**runpy.run_path(str(ROOT / "docs/examples/outbox.py")))
pytestmark = pytest.mark.slow


def simulate(scenario, seeds=1):
    async def on_virtual_time(sim):
        outbox.due_in.__globals__["time"] = SimpleNamespace(time=lambda: sim.now)
        await scenario(sim)

    Simulator(replace(local(3), partitions=8))(on_virtual_time, seeds=seeds)


async def worker(handler):
    async with kvclient.connect(lazy=True) as kv:
        await outbox.work(kv, handler)


async def place(count, delay=0):
    async def until_placed(order):
        while True:
            with suppress(kvclient.KvError):
                return await outbox.place_order(kv, order, delay)
            await asyncio.sleep(0.1)

    async with kvclient.connect(lazy=True) as kv:
        await asyncio.gather(*(until_placed(str(number)) for number in range(count)))


async def keys_left():
    async with kvclient.connect() as kv:
        return [item.key async for item in kv.store("outbox").scan()]


def seconds_for(jobs, workers):
    """Return the virtual seconds in which the workers finish the jobs, each of which takes 50 ms."""
    durations_s = []

    async def scenario(sim):
        async def handler(order):
            await asyncio.sleep(0.05)
            done.put_nowait(order)

        done = asyncio.Queue()
        await place(jobs)
        began_s, tasks = sim.now, [asyncio.ensure_future(worker(handler)) for _ in range(workers)]
        assert len({await done.get() for _ in range(jobs)}) == jobs
        durations_s.append(sim.now - began_s)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    simulate(scenario)
    return durations_s[0]


def test_eight_workers_are_at_least_four_times_as_fast_as_one():
    assert seconds_for(48, workers=1) >= 4 * seconds_for(48, workers=8)


def test_a_job_waits_until_it_is_due_backs_off_after_each_failure_and_is_abandoned_in_the_end():
    async def scenario(sim):
        async def handler(order):
            runs_s.append(sim.now - began_s)
            raise ValueError(order)

        runs_s, began_s = [], sim.now
        await place(1, delay=3)
        await sim.crash(worker(handler), after=55)
        assert 3 <= runs_s[0] < 4
        pauses_s = [later - earlier for earlier, later in pairwise(runs_s)]
        assert all(least <= pause_s < 1.5 * least + 1 for least, pause_s in zip((1, 2, 4, 8), pauses_s, strict=True))
        assert await keys_left() == ["failed/confirm-0"]

    simulate(scenario)


def test_a_transaction_that_fails_submits_no_job():
    async def scenario(sim):
        async def regret(tx):
            outbox.submit(tx, "mail", 1)
            raise LookupError

        async with kvclient.connect() as kv:
            with pytest.raises(LookupError):
                await kv.atomically(regret)
        assert await keys_left() == []

    simulate(scenario)


def test_a_job_runs_once_while_its_worker_lives():
    async def scenario(sim):
        async def handler(order):
            started.append(order)
            await asyncio.sleep(3)

        started = []
        await place(2)
        await place(2)  # the same orders again
        await asyncio.gather(*(sim.crash(worker(handler), after=5) for _ in range(3)))
        assert (sorted(started), await keys_left()) == (["0", "1"], [])

    simulate(scenario)


def test_no_job_is_lost_when_calls_fail_and_nodes_and_workers_die():
    async def scenario(sim):
        async def handler(order):
            await asyncio.sleep(0.01)
            runs[order] += 1

        runs = Counter()
        async with sim.chaos():
            await place(12)
            for step in range(8):
                assert await sim.crash(worker(handler), after=0.01 + step * 0.1)
        await sim.crash(worker(handler), after=outbox.CLAIM_S + 5)
        assert (set(runs), await keys_left()) == (set(map(str, range(12))), [])

    simulate(scenario, seeds=2)
