"""`bench.py prefix-calls`: `count` compared with a scan, and `delete_prefix` with `put_many`.

Each repetition writes new keys under its own prefix, scans, counts and deletes them, all with the default consistency.
The CPU time is that of the client and all nodes together, until the nodes are idle again. That of `delete_prefix` thus
includes the first steps of the purge, which run after the call and must not slow down the next one.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from collections.abc import Awaitable
from typing import Final

import psutil
import uvloop

from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, listed, number, options
from scripts.benchmarks.common import cpu_s, progress

KEYS: Final = 100_000
SETTLE_S: Final = 2.0
SETTLE_S_MAX: Final = 180.0
IDLE_SHARE: Final = 0.05
"""A process that uses less than this share of a core is idle."""
TARGETS: Final = (("count", "scan", 3.0), ("delete_prefix", "put_many", 1.0))
"""Each call, the call that it is compared with, and the least ratio of their rates."""
OPTIONS = options("nodes value-bytes repeat") | {
    "prefix_calls": number(KEYS, "number of keys") | {"nargs": "?", "metavar": "KEYS"}
}


async def measure(arguments: argparse.Namespace, cluster: BenchCluster) -> dict[str, float]:
    """Return the median rate and CPU time of each call, and the ratios that have a target."""
    processes = [psutil.Process(), *cluster.processes().values()]
    keys, value = arguments.prefix_calls, b"v" * arguments.value_bytes
    samples: dict[str, list[float]] = {}

    async def timed(name: str, call: Awaitable[int]) -> None:
        began_s, cpu_before_s = time.perf_counter(), sum(map(cpu_s, processes))
        handled = await call
        took_s = time.perf_counter() - began_s
        if handled != keys:
            raise SystemExit(f"{name} handled {handled:,} of {keys:,} keys")
        await _settle(processes)
        samples.setdefault(f"{name} keys/s", []).append(keys / took_s)
        samples.setdefault(f"{name} CPU µs/key", []).append((sum(map(cpu_s, processes)) - cpu_before_s) / keys * 1e6)
        progress(f"{name}: {keys / took_s:,.0f} keys/s")

    async with cluster.connect() as kv:

        async def put_many(items: dict[str, bytes]) -> int:
            return len(await kv.put_many(items, raise_errors=True))

        async def scan(prefix: str) -> int:
            return sum([1 async for _ in kv.scan(prefix)])

        for repetition in range(arguments.repeat):
            prefix = f"run{repetition}/"
            await timed("put_many", put_many({f"{prefix}{number:08}": value for number in range(keys)}))
            await timed("scan", scan(prefix))
            await timed("count", kv.count(prefix))
            await timed("delete_prefix", kv.delete_prefix(prefix))
    stats = {name: statistics.median(values) for name, values in samples.items()}
    for call, other, target in TARGETS:
        stats[f"{call} / {other} (target: {target:g})"] = stats[f"{call} keys/s"] / stats[f"{other} keys/s"]
    return stats


async def _settle(processes: list[psutil.Process]) -> None:
    """Wait until the processes are idle, or for `SETTLE_S_MAX`."""
    for _ in range(round(SETTLE_S_MAX / SETTLE_S)):
        before_s = sum(map(cpu_s, processes))
        await asyncio.sleep(SETTLE_S)
        if sum(map(cpu_s, processes)) - before_s < IDLE_SHARE * SETTLE_S * len(processes):
            return


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    with running(arguments.nodes) as cluster:
        stats = uvloop.run(measure(arguments, cluster))
    return listed(stats)
