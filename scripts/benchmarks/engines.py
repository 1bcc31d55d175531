"""Compare the storage engines on YCSB's workloads (`ycsb.py`).

For each level, one cluster of each engine is loaded, and the two then take turns at each workload. A turn starts when
the machine is idle, so the end of a checkpoint is counted for neither engine. Memory is the largest resident set of any
node after any turn. `large` and `storage` measure other aspects, and take --storage-engine.
"""

from __future__ import annotations

import argparse
import asyncio
from collections import defaultdict
from contextlib import AsyncExitStack
from itertools import product
from statistics import median
from typing import Any, Final

import uvloop

from kvclient.options import Consistency
from scripts.benchmarks import cluster, ycsb
from scripts.benchmarks.command import Report, number, options, some_of
from scripts.benchmarks.common import machine, progress
from scripts.benchmarks.other_stores import kvnode_client
from scripts.benchmarks.ycsb_tables import KvnodeTable

ENGINES: Final = ("rocksdb", "sqlite")
MEMORY: Final = "MiB"
OPTIONS = options(
    levels=some_of(("eventual", "quorum", "strong")),
    workloads=some_of(ycsb.WORKLOADS),
    records=number(100_000, "number of records"),
    rounds=number(3, "number of rounds"),
    turn=number(3.0, "seconds of each workload in a turn", 0.01),
    callers=number(64, "calls in flight"),
)

Samples = dict[str, list[float]]
"""The rates of each workload, and the sizes under `MEMORY`."""


async def measure(level: Consistency, arguments: argparse.Namespace) -> dict[str, Samples]:
    """Return the samples of each engine at one level."""
    samples: dict[str, Samples] = {engine: defaultdict(list) for engine in ENGINES}
    async with AsyncExitStack() as stack:
        loaded = []
        for engine in ENGINES:
            nodes = stack.enter_context(cluster.running(storage_engine=engine))
            calls = await stack.enter_async_context(kvnode_client(nodes.seeds, level))
            table = KvnodeTable(calls, may_be_stale=level == "eventual")
            await (driver := ycsb.Driver(table, arguments.records)).load()
            loaded.append((engine, nodes, driver))
        for turn, name in product(range(arguments.rounds), arguments.workloads):
            for engine, nodes, driver in loaded[:: -1 if turn % 2 else 1]:
                await ycsb.until_idle(3 * arguments.turn)
                await asyncio.to_thread(ycsb.warm_page_cache, nodes.directory)
                rates = await driver.measure([name], arguments.callers, arguments.turn)
                samples[engine][name].append(rates[name])
                samples[engine][MEMORY] += [status["rss_bytes"] / 2**20 for status in await nodes.stats()]
            progress(f"{level} {turn + 1}/{arguments.rounds} {name}")
    return samples


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    levels = {level: uvloop.run(measure(level, arguments)) for level in arguments.levels}
    rows: list[tuple[Any, ...]] = []
    for level, samples in levels.items():
        rocksdb, sqlite = (samples[engine] for engine in ENGINES)
        ratios = [f"{median(sqlite[name]) / median(rocksdb[name]):.2f}" for name in arguments.workloads]
        rows.append((level, *ratios, f"{max(sqlite[MEMORY]):.0f} / {max(rocksdb[MEMORY]):.0f}"))
    headers = ("SQLite / RocksDB", *arguments.workloads, "memory, MiB")
    return Report({"machine": machine(), "levels": levels}, headers, rows)
