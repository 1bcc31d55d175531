"""Compare the storage engines on YCSB's workloads (`ycsb.py`).

For each level, one cluster of each engine is loaded, and the two then take turns at each workload. A turn starts when
the machine is idle. If half of its calls are writes, it continues until a node has completed several checkpoints,
because the engines differ most during those. Memory is the largest resident set of any node after any turn. `large` and
`storage` measure other aspects, and take --storage-engine.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from itertools import product
from pathlib import Path
from statistics import mean, median
from typing import Any, Final

import uvloop

from kvclient.options import Consistency
from kvnode.server.stopped import last_run
from scripts.benchmarks import cluster, ycsb
from scripts.benchmarks.command import Report, number, options, some_of
from scripts.benchmarks.common import machine, progress
from scripts.benchmarks.other_stores import kvnode_client
from scripts.benchmarks.ycsb_tables import KvnodeTable

ENGINES: Final = ("rocksdb", "sqlite")
LOAD: Final = "load"
MEMORY: Final = "MiB"
OPTIONS = options(
    levels=some_of(("eventual", "quorum", "strong")),
    workloads=some_of(ycsb.WORKLOADS),
    records=number(100_000, "number of records"),
    rounds=number(3, "number of rounds"),
    turn=number(3.0, "seconds of each workload in a turn", 0.01),
    checkpoints=number(3, "least checkpoints in a turn of workload A or F", 0),
    callers=number(64, "calls in flight"),
)

Samples = dict[str, list[float]]
"""The rates of the load and of each workload, and the sizes under `MEMORY`."""


async def sustained_rate(driver: ycsb.Driver, name: str, node: Path, arguments: argparse.Namespace) -> float:
    """Run one turn of the workload `name`, and return its calls per second. `node` is a data directory."""
    wanted = arguments.checkpoints if ycsb.WORKLOADS[name].write_part >= 0.5 else 0
    reached = {last_run(node).reached}
    rates: list[float] = []
    while not rates or len(reached) <= wanted:
        rates.append((await driver.measure([name], arguments.callers, arguments.turn))[name])
        reached.add(last_run(node).reached)
    return mean(rates)


async def measure(level: Consistency, arguments: argparse.Namespace) -> dict[str, Samples]:
    """Return the samples of each engine at one level."""
    samples: dict[str, Samples] = {engine: defaultdict(list) for engine in ENGINES}
    async with AsyncExitStack() as stack:
        loaded = []
        for engine in ENGINES:
            nodes = stack.enter_context(cluster.running(storage_engine=engine))
            calls = await stack.enter_async_context(kvnode_client(nodes.seeds, level))
            table = KvnodeTable(calls, may_be_stale=level == "eventual")
            driver = ycsb.Driver(table, arguments.records)
            await ycsb.until_idle(3 * arguments.turn)
            began_s = time.perf_counter()
            await driver.load()
            samples[engine][LOAD].append(arguments.records / (time.perf_counter() - began_s))
            loaded.append((engine, nodes, driver))
        for turn, name in product(range(arguments.rounds), arguments.workloads):
            for engine, nodes, driver in loaded[:: -1 if turn % 2 else 1]:
                await ycsb.until_idle(3 * arguments.turn)
                await asyncio.to_thread(ycsb.warm_page_cache, nodes.directory)
                samples[engine][name].append(await sustained_rate(driver, name, nodes.directory / "n1", arguments))
                samples[engine][MEMORY] += [status["rss_bytes"] / 2**20 for status in await nodes.stats()]
            progress(f"{level} {turn + 1}/{arguments.rounds} {name}")
    return samples


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    levels = {level: uvloop.run(measure(level, arguments)) for level in arguments.levels}
    rows: list[tuple[Any, ...]] = []
    for level, samples in levels.items():
        rocksdb, sqlite = (samples[engine] for engine in ENGINES)
        ratios = [f"{median(sqlite[name]) / median(rocksdb[name]):.2f}" for name in (LOAD, *arguments.workloads)]
        rows.append((level, *ratios, f"{max(sqlite[MEMORY]):.0f} / {max(rocksdb[MEMORY]):.0f}"))
    headers = ("SQLite / RocksDB", LOAD, *arguments.workloads, "memory, MiB")
    return Report({"machine": machine(), "levels": levels}, headers, rows)
