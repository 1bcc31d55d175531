"""The example job queue on virtual time: how it scales, and that it loses no job."""

from __future__ import annotations

import asyncio
import runpy
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.real_clusters import ROOT

import kvclient
from kvclient.net.connections.connection import NodeConnection
from kvclient.testing import Simulator
from kvnode.config import local

queue = SimpleNamespace(**runpy.run_path(str(ROOT / "docs/examples/job_queue.py")))
simulate = Simulator(replace(local(3), partitions=8))


async def worker(sim, handler):
    async with kvclient.connect(sim.address) as kv:
        await queue.work(kv.store("jobs", consistency="strong"), handler)


async def submit(sim, count):
    async with kvclient.connect(sim.address) as kv:
        for number in range(count):
            await queue.submit(kv.store("jobs", consistency="strong"), str(number), number)


def measure(workers, waiting, jobs, on_start=lambda: None):
    """Return the virtual seconds in which the workers finish the first jobs of a queue, each of which takes 10 ms."""
    durations_s = []

    async def scenario(sim):
        done = asyncio.Queue()

        async def handler(number):
            await asyncio.sleep(0.01)
            done.put_nowait(number)

        await submit(sim, waiting)
        on_start()
        began_s, tasks = sim.now, [asyncio.ensure_future(worker(sim, handler)) for _ in range(workers)]
        assert len({await done.get() for _ in range(jobs)}) == jobs
        durations_s.append(sim.now - began_s)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    simulate(scenario, seeds=1)
    return durations_s[0]


@pytest.mark.slow
def test_eight_workers_are_at_least_four_times_as_fast_as_one():
    one_s, eight_s = measure(1, 64, 64), measure(8, 64, 64)
    print(f"64 jobs take {one_s:.2f} s with one worker, and {eight_s:.2f} s with eight")
    assert one_s >= 4 * eight_s


@pytest.mark.patches
@pytest.mark.slow
def test_the_cost_of_a_job_does_not_grow_with_the_queue(monkeypatch):
    """Counts requests and the rows that scans return, including the search for unfinished jobs."""
    costs, send, scan = Counter(), NodeConnection.send_request, kvclient.Store.scan

    def counted_send(*arguments):
        costs["requests"] += 1
        return send(*arguments)

    async def counted_scan(*arguments, **options):
        costs["scans"] += 1
        async for item in scan(*arguments, **options):
            costs["rows"] += 1
            yield item

    monkeypatch.setattr(NodeConnection, "send_request", counted_send)
    monkeypatch.setattr(kvclient.Store, "scan", counted_scan)
    measure(1, 50, 50, costs.clear)
    short = costs.copy()
    measure(1, 500, 50, costs.clear)
    print(f"50 of 50 jobs cost {dict(short)}, and 50 of 500 {dict(costs)}")
    assert costs["scans"] > 0
    assert costs.total() <= 1.05 * short.total()


def test_a_long_job_is_not_restarted_while_its_worker_lives():
    async def scenario(sim):
        started = []

        async def handler(number):
            started.append(number)
            await asyncio.sleep(8)

        await submit(sim, 1)
        await asyncio.gather(*(sim.crash(worker(sim, handler), after=13) for _ in range(3)))
        assert started == [0]

    simulate(scenario, seeds=1)


@pytest.mark.slow
def test_no_job_is_lost_when_workers_die_and_a_job_that_always_fails_is_abandoned():
    async def scenario(sim):
        runs = Counter()

        async def handler(number):
            await asyncio.sleep(0.01)
            runs[number] += 1
            if number == 3:
                raise ValueError("a wrong job")

        await submit(sim, 20)
        for step in range(12):
            assert await sim.crash(worker(sim, handler), after=0.004 + step * 0.003)
        sim.faults.kill("n2")
        await sim.crash(worker(sim, handler), after=30)
        assert set(runs) == set(range(20))
        assert 1 < runs[3] <= queue.TRIES_MAX
        async with kvclient.connect(sim.address) as kv:
            left = [item.key async for item in kv.store("jobs").scan(complete=True)]
        assert left == [f"failed/{queue.key_of(4)}", "submitted", "taken"]

    simulate(scenario, seeds=2)


def test_a_late_worker_leaves_the_name_of_a_newer_job():
    async def scenario(sim):
        async with kvclient.connect(sim.address) as kv:
            jobs = kv.store("jobs", consistency="strong")
            await queue.submit(jobs, "mail", 0)
            first = await jobs.get(queue.key_of(1))
            await queue.run(jobs, first, asyncio.sleep)
            await queue.submit(jobs, "mail", 0)
            await queue.run(jobs, first, asyncio.sleep)
            assert await jobs.exists("name/mail")

    simulate(scenario, seeds=1)
