"""Benchmark prefix watches (`bench.py prefix-watch`).

It measures two things:

- The delay from the acknowledgement of a write to its event in another client, alternating with strong reads by that
  client for comparison. An event that arrives before the acknowledgement counts as no delay. The store has
  `w = 1`, so that strong and eventual writes can be compared.
- The rate of strong puts with and without 100 watches whose prefixes match none of the keys, in alternating order.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from contextlib import AsyncExitStack, aclosing
from typing import Any, Final

import uvloop

import kvclient
from kvnode.config import StoreConfig
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import LOAD, Report, options
from scripts.benchmarks.common import progress, quantile_ms
from scripts.benchmarks.load import closed_loop

WATCHES: Final = 100
_SAMPLES: Final = 500
_PAUSE_S: Final = 0.005

Stats = dict[str, Any]
OPTIONS = options(f"nodes {LOAD} repeat")


async def measure(arguments: argparse.Namespace, cluster: BenchCluster) -> Stats:
    """Measure the delay of events, and the cost of watches for unrelated writes."""
    async with cluster.connect() as writer, cluster.connect() as watcher:
        stats = {kind: await _delay(writer, watcher, kind) for kind in ("strong", "eventual")}
        await _puts(arguments, cluster, writer)  # creates the keys
        runs: dict[int, list[tuple[float, float]]] = {0: [], WATCHES: []}
        for repetition in range(arguments.repeat):
            for count in sorted(runs, reverse=bool(repetition % 2)):
                progress(f"puts with {count} watches")
                async with AsyncExitStack() as stack:
                    for number in range(count):
                        await anext(await stack.enter_async_context(aclosing(watcher.watch_prefix(f"idle/{number}/"))))
                    runs[count].append(await _puts(arguments, cluster, writer))
    for name, count in (("without_watches", 0), ("with_watches", WATCHES)):
        rate, cpu_us = map(statistics.median, zip(*runs[count], strict=True))
        stats[name] = {"ops_per_s": rate, "nodes_cpu_us_per_op": cpu_us}
    return stats


async def _delay(writer: kvclient.Kv, watcher: kvclient.Kv, consistency: Any) -> Stats:
    delays_s, reads_s = [], []
    async with aclosing(watcher.watch_prefix(f"{consistency}/")) as changes:
        await anext(changes)

        async def next_event_s() -> float:
            await anext(changes)
            return time.perf_counter()

        for number in range(_SAMPLES):
            key, event = f"{consistency}/{number % 50}", asyncio.create_task(next_event_s())
            await writer.put(key, number, consistency=consistency)
            acknowledged_s = time.perf_counter()
            delays_s.append(max(0.0, await event - acknowledged_s))
            await asyncio.sleep(_PAUSE_S)
            await watcher.get(key, consistency="strong")  # like the write, this wakes the idle processes
            begin_s = time.perf_counter()
            await watcher.get(key, consistency="strong")
            reads_s.append(time.perf_counter() - begin_s)
    times = {"event": delays_s, "strong_read": reads_s}
    return {f"{name}_p{part}_ms": quantile_ms(each, part / 100) for name, each in times.items() for part in (50, 99)}


async def _puts(arguments: argparse.Namespace, cluster: BenchCluster, kv: kvclient.Kv) -> tuple[float, float]:
    """Return the strong puts per second, and the nodes' CPU time for each in microseconds."""
    value = b"v" * arguments.value_bytes
    workers = [lambda rng, key: kv.put(key, value, consistency="strong")] * arguments.concurrency
    done = await closed_loop(workers, arguments.seconds, keys=arguments.keys, meter=cluster.cpu_s)
    return done.per_s, done.metered_us


def rows(stats: Stats) -> list[tuple[str, str]]:
    """Return the rows of the result table."""
    made = []
    for kind in ("strong", "eventual"):
        event_ms, read_ms = stats[kind]["event_p50_ms"], stats[kind]["strong_read_p50_ms"]
        text = f"p50 {event_ms:.2f} ms = {event_ms / read_ms:.2f} strong reads of {read_ms:.2f} ms"
        made.append((f"event after a write ({kind})", f"{text}; p99 {stats[kind]['event_p99_ms']:.2f} ms"))
    without, watched = stats["without_watches"], stats["with_watches"]
    for name, run in (("no watches", without), (f"{WATCHES} other watches", watched)):
        made.append((f"puts, {name}", f"{run['ops_per_s']:,.0f}/s, {run['nodes_cpu_us_per_op']:.0f} µs of node CPU"))
    return [*made, ("rate with / without", f"{watched['ops_per_s'] / without['ops_per_s']:.3f}")]


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    with running(arguments.nodes, StoreConfig(replicas=min(3, arguments.nodes), w=1)) as cluster:
        stats = uvloop.run(measure(arguments, cluster))
    return Report(stats, ("measure", "value"), rows(stats))
