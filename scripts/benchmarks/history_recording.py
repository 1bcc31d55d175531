"""Measure what recording costs a client, and time the check of a history from eight processes.

Each measurement runs in a new process, so a recorded client writes its calls to the history's directory, as it does
under `kvnode chaos`. Half of the calls are gets, and the others puts and increments. Plain and recorded clients
alternate, and each rate is the median of the rounds. The exit status is 1 if a recorded client has less than half of
its rate, or if the check takes a minute or does not pass.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import random
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from statistics import median
from typing import Any

import kvclient
import kvclient.sync
import kvnode
from scripts.benchmarks.command import Report, listed, number, options

OPTIONS = options(
    calls=number(100_000, "calls of the checked history", 160),
    keys=number(1000, "number of keys"),
    rounds=number(5, "measurements of each rate"),
)
PROCESSES = 8
TASKS = 64
RATE_SHARE_MIN = 0.5
CHECK_S_MAX = 60

Took = tuple[float, float]
"""The seconds of a load, and the client's CPU seconds."""


def _call(kv: Any, keys: int) -> Any:
    key, draw = random.randrange(keys), random.random()
    if draw < 0.5:
        return kv.get(f"value/{key}")
    return kv.put(f"value/{key}", random.randrange(10**9)) if draw < 0.9 else kv.incr(f"count/{key}")


def blocking(url: str, calls: int, keys: int) -> Took:
    """Make the calls one after the other."""
    with kvclient.sync.connect(url) as kv:
        began_s, began_cpu_s = time.perf_counter(), time.process_time()
        for _ in range(calls):
            _call(kv, keys)
        return time.perf_counter() - began_s, time.process_time() - began_cpu_s


def concurrent(url: str, calls: int, keys: int) -> Took:
    """Make the calls from `TASKS` tasks."""

    async def work(kv: kvclient.Kv, first: int) -> None:
        for _ in range(first, calls, TASKS):
            await _call(kv, keys)

    async def main() -> Took:
        async with kvclient.connect(url) as kv:
            began_s, began_cpu_s = time.perf_counter(), time.process_time()
            await asyncio.gather(*(work(kv, first) for first in range(TASKS)))
            return time.perf_counter() - began_s, time.process_time() - began_cpu_s

    return asyncio.run(main())


def _in_processes(count: int, load: Callable[[str, int, int], Took], url: str, calls: int, keys: int) -> Took:
    with ProcessPoolExecutor(count, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        return max(each.result() for each in [pool.submit(load, url, calls // count, keys) for _ in range(count)])


def _medians(rounds: list[Took]) -> Took:
    return median(took_s for took_s, _ in rounds), median(cpu_s for _, cpu_s in rounds)


def run(arguments: argparse.Namespace) -> Report:
    """Compare the rates, then record and check a history."""
    figures: dict[str, object] = {}
    shares = []
    with kvnode.LocalCluster(3) as address:
        url = f"{address}?timeout=30"
        for load, calls in ((blocking, arguments.calls // 50), (concurrent, arguments.calls // 5)):
            plain_rounds, recorded_rounds = [], []
            for _ in range(arguments.rounds):
                plain_rounds.append(_in_processes(1, load, f"{address}/plain?timeout=30", calls, arguments.keys))
                with kvnode.History():
                    recorded_rounds.append(
                        _in_processes(1, load, f"{address}/recorded?timeout=30", calls, arguments.keys)
                    )
            plain, recorded = _medians(plain_rounds), _medians(recorded_rounds)
            for name, (took_s, cpu_s) in ((load.__name__, plain), (f"{load.__name__}, recorded", recorded)):
                figures |= {f"{name}: calls/s": calls / took_s, f"{name}: client CPU µs/call": cpu_s / calls * 1e6}
            shares.append(plain[0] / recorded[0])
        with kvnode.History() as history:
            _in_processes(PROCESSES, concurrent, url, arguments.calls, arguments.keys)
            began_s = time.process_time()  # leaving the block reads the processes' records
    report = history.check()
    took_s = time.process_time() - began_s
    figures |= {"least share of the rate": min(shares), "CPU seconds of the check": took_s, "verdict": report.verdict}
    return listed(figures)._replace(is_met=min(shares) >= RATE_SHARE_MIN and took_s < CHECK_S_MAX and bool(report))
