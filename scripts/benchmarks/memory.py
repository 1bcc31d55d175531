"""Measure a node's memory and the rates of strong puts and gets, first with an empty store and then with a full one.

The keys are loaded with strong writes, because the first strong read after an eventual write is itself a write (R20).
"""

from __future__ import annotations

import argparse
import time

import uvloop

from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import LOAD, Report, listed, number, options
from scripts.benchmarks.workloads import Bench

OPTIONS = options(f"nodes {LOAD}", memory_keys=number(1_000_000, "number of keys in the full store"))


async def measure(arguments: argparse.Namespace, cluster: BenchCluster) -> dict[str, float]:
    """Return the figures by name. Memory is the largest resident set size of any node."""

    def rss_mib() -> float:
        return max(float(process.memory_info().rss) for process in cluster.processes().values()) / 2**20

    async with cluster.connect() as kv:
        bench, stats = Bench(arguments, kv, cluster), {"empty_rss_mib": rss_mib()}
        before = {name: await bench.workload(name) for name in ("strong-put", "strong-get")}
        stats["warm_rss_mib"], began_s = rss_mib(), time.perf_counter()
        await bench.fill("key", arguments.memory_keys)
        stats["load_s"], stats["loaded_rss_mib"] = time.perf_counter() - began_s, rss_mib()
        arguments.keys = arguments.memory_keys  # the workloads now draw from all keys
        for name, empty in before.items():
            full = await bench.workload(name)
            stats[f"{name}_ops_per_s_empty"], stats[f"{name}_ops_per_s_full"] = empty.ops_per_s, full.ops_per_s
            stats[f"{name}_full_to_empty"] = full.ops_per_s / empty.ops_per_s
        stats["full_rss_mib"] = rss_mib()
        return stats | {"added_rss_mib": stats["full_rss_mib"] - stats["empty_rss_mib"]}


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    with running(arguments.nodes) as cluster:
        return listed(uvloop.run(measure(arguments, cluster)))
