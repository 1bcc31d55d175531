"""Benchmark replica repair (`bench.py healing`).

  return      One of three nodes is down during writes. Measures time to convergence and the effect on clients.
  stale       A node returns with 5% of its keys stale or missing. Measures time and bytes with anti-entropy alone.
  difference  Cost of finding d differing keys among 1,000,000 (`kvnode.tools.lab.merkle_cost`).
  idle        Background cost of repair in a healthy cluster with many keys.

Convergence is detected from the Merkle roots in each node's status, without reading any key.

The `return` benchmark uses an open-loop load: requests start on schedule regardless of earlier ones, and latency is
measured from the scheduled time, so stalls are not hidden. The measured clients offer the same load throughout:
`STRONG_PER_S` strong requests, half of them gets, and `EVENTUAL_PER_S` eventual writes. They use a store with two
replicas, so that they do not change the roots being compared. While the node is down they use a store with three,
because strong writes to two replicas need both. Only during the outage, other clients write `WRITES_PER_S` random keys
of the measured data set.

This load keeps two cores busy but not saturated. The table shows CPU use per phase; if all cores were busy before the
outage, the ratios are meaningless. p99 is reported for each whole phase, and also as `p99_s`, the 90th percentile of
the per-second p99 values, which reveals bad seconds but ignores a single pause of the machine.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import time
from collections.abc import Awaitable
from typing import Any

import psutil
import uvloop

import kvclient
from kvclient.errors import KvError
from kvclient.wire.status import NodeStatus
from kvnode import config as configuration
from kvnode.config import StoreConfig
from kvnode.tools.admin import probe
from kvnode.tools.lab import merkle_cost
from kvnode.util.quantiles import quantile
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, number, options, some_of
from scripts.benchmarks.common import cpu_s, quantile_ms
from scripts.benchmarks.load import OpenLoop, fill

MEASURES = ("return", "stale", "idle", "difference")
STRONG_PER_S = 400
EVENTUAL_PER_S = 400
WRITES_PER_S = 2500
WARM_S = 5.0
WATCHED = StoreConfig("watched", replicas=2, w=1)
MEASURED = StoreConfig("default", w=1)
"""With a number for `w`, a put at the level "eventual" is an eventual write, whose size the measures assume."""
IDLE_S = 30.0
ENTRY_OVERHEAD_BYTES = 62
"""Size of an overlay entry without its value: flags, version, timestamps and tag."""

Stats = dict[str, Any]
OPTIONS = options(
    "value-bytes", scale=number(1.0, "factor for the key counts and durations", 0.0), measures=some_of(MEASURES)
)


async def _repair_counters(cluster: BenchCluster) -> dict[str, int]:
    """Return the anti-entropy counters, summed over all nodes."""
    trees = [one["anti_entropy"] for one in await cluster.stats()]
    return {name: sum(tree[name] for tree in trees) for name in ("sent_bytes", "sent_messages", "sent", "repaired")}


async def put_all(kv: kvclient.Kv, numbers: range, value: bytes, **settings: Any) -> None:
    """Write the numbered keys concurrently."""
    await fill((f"key{number:08}" for number in numbers), lambda key: kv.put(key, value, **settings))


class PhasedLoop(OpenLoop):
    """An open loop that also records how busy the machine was in each phase."""

    def __init__(self) -> None:
        super().__init__(KvError)
        self.busy: dict[str, float] = {}

    def begin(self, phase: str) -> None:
        """End the current phase, and start the named one."""
        self.busy[self.phase] = psutil.cpu_percent()
        self.phase = phase


def _p99_of_seconds_ms(load: OpenLoop, phase: str, kind: str) -> float:
    """Return the 90th percentile of a phase's per-second p99 latencies, in milliseconds."""
    seconds: dict[int, list[float]] = {}
    for span in load.spans(phase):
        if span.kind == kind and not span.error:
            seconds.setdefault(int(span.ended_s), []).append(span.took_s)
    return quantile(sorted(quantile_ms(one, 0.99) for one in seconds.values()), 0.9) or 0.0


async def measure_return(keys: int, down_s: float, cluster: BenchCluster, value_bytes: int) -> Stats:
    """Measure convergence time and client latency when a node returns after missing writes."""
    value, quiet_s = b"v" * value_bytes, min(10.0, down_s)
    load, rng, written = PhasedLoop(), random.Random(1), set[int]()

    def strong() -> Awaitable[object]:
        key = f"w{rng.randrange(2000)}"
        return (
            store.get(key, consistency="strong") if rng.random() < 0.5 else store.put(key, value, consistency="strong")
        )

    def eventual() -> Awaitable[object]:
        return store.put(f"w{rng.randrange(2000, 10_000)}", value, consistency="eventual")

    def write() -> Awaitable[object]:
        written.add(at := rng.randrange(keys))
        return kv.put(f"key{at:08}", value, consistency="eventual")

    async with cluster.connect() as kv:
        await put_all(kv, range(keys), value, consistency="eventual")
        await cluster.until_equal()
        store = kv.store(WATCHED.name)
        async with load.sending({"strong": strong}, STRONG_PER_S), load.sending({"eventual": eventual}, EVENTUAL_PER_S):
            await asyncio.sleep(WARM_S)
            load.begin("before")
            await asyncio.sleep(quiet_s)
            store = kv.store("default")
            await asyncio.sleep(1.0)
            await cluster.control("kill", "n3")
            load.begin("down")
            async with load.sending({"write": write}, WRITES_PER_S):
                await asyncio.sleep(down_s)
            load.begin("starting")
            before = await _repair_counters(cluster)
            await cluster.control("restart", "n3")
            store = kv.store(WATCHED.name)
            load.begin("healing")
            took_s = await cluster.until_equal()
            after = await _repair_counters(cluster)
            load.begin("after")
            await asyncio.sleep(quiet_s)
            load.begin("")
    phases = ("before", "down", "starting", "healing", "after")
    found = {
        "keys": keys,
        "down_s": down_s,
        "keys_written_while_down": len(written),
        "equal_after_s": round(took_s, 1),
        "keys_repaired_by_trees": after["repaired"] - before["repaired"],
        "failed_while_healing": load.failed("healing"),
        "busy_percent": {phase: round(load.busy[phase]) for phase in phases},
    }
    for kind in ("strong", "eventual"):
        p99 = {phase: quantile_ms(load.latencies_s(phase, kind), 0.99) for phase in phases}
        seconds = {phase: _p99_of_seconds_ms(load, phase, kind) for phase in phases}
        found[f"{kind}_p99_ms"] = {phase: round(ms, 1) for phase, ms in p99.items()}
        found[f"{kind}_p99_s_ms"] = {phase: round(ms, 1) for phase, ms in seconds.items()}
        found[f"{kind}_p99_rises"] = round(p99["healing"] / max(p99["before"], 0.001), 2)
    return found


async def measure_stale(keys: int, cluster: BenchCluster, value_bytes: int) -> Stats:
    """Measure how anti-entropy alone repairs a node on which 5% of the keys are stale or missing."""
    old, new, stale = b"o" * value_bytes, b"n" * value_bytes, keys // 20
    async with cluster.connect() as kv:
        await put_all(kv, range(keys), old, consistency="eventual", w=3)
        await cluster.until_equal()
        await cluster.control("kill", "n3")
        await asyncio.sleep(1.0)
        begin = keys - stale // 2  # half of these keys will be stale and half missing
        await put_all(kv, range(begin, begin + stale), new, consistency="eventual", w=2)
        before = await _repair_counters(cluster)
        began = time.perf_counter()
        await cluster.control("restart", "n3")
        start_s = time.perf_counter() - began
        took_s = await cluster.until_equal()
        after = await _repair_counters(cluster)
    spent = {name: after[name] - before[name] for name in before}
    differing_bytes = stale * (len("??default?key00000000") + ENTRY_OVERHEAD_BYTES + value_bytes)
    return {
        "keys": keys,
        "differing_keys": stale,
        "node_starts_s": round(start_s, 1),
        "equal_after_s": round(took_s, 1),
        "bytes_of_differing_keys": differing_bytes,
        "bytes_sent": spent["sent_bytes"],
        "ratio": round(spent["sent_bytes"] / differing_bytes, 2),
        "messages": spent["sent_messages"],
        "records_sent": spent["sent"],
        "records_that_changed_something": spent["repaired"],
    }


async def measure_idle(keys: int, cluster: BenchCluster, value_bytes: int) -> Stats:
    """Measure the CPU and network use of an idle cluster, and of one full anti-entropy pass."""
    async with cluster.connect() as kv:
        await put_all(kv, range(keys), b"v" * value_bytes, consistency="eventual")
    await cluster.until_equal()
    await asyncio.sleep(10.0)
    stats = await cluster.stats()
    idle = await _spent(stats, IDLE_S)
    before = await _repair_counters(cluster)
    cpu_s = _cpu_s(stats)
    for host, port in cluster.addresses:
        await probe.repair(host, port, "", 1, "")
    is_running = True
    while is_running:
        await asyncio.sleep(0.2)
        replies = [await probe.repair(host, port, "", 0, "") for host, port in cluster.addresses]
        is_running = any(one["running"] for one in replies)
    comparison_s = max(after - earlier for after, earlier in zip(_cpu_s(stats), cpu_s, strict=True))
    after = await _repair_counters(cluster)
    interval_s = configuration.Limits().repair_interval_s
    comparison_bytes = after["sent_bytes"] - before["sent_bytes"]
    rss_mib = max(stats["rss_bytes"] for stats in await cluster.stats()) / 2**20
    return {
        "keys": keys,
        "cpu_percent_of_a_core_per_node": round(idle["cpu_percent"] + comparison_s / interval_s * 100, 2),
        "bytes_per_s_of_all_nodes": round(idle["bytes_per_s"] + comparison_bytes / interval_s),
        "comparison_cpu_s": round(comparison_s, 3),
        "comparison_bytes": comparison_bytes,
        "rss_mib": round(rss_mib, 1),
    }


def _cpu_s(stats: list[NodeStatus]) -> list[float]:
    return [cpu_s(psutil.Process(one["pid"])) for one in stats]


def _written_bytes(stats: list[NodeStatus]) -> list[int]:
    return [psutil.Process(one["pid"]).io_counters().write_chars for one in stats]


async def _spent(stats: list[NodeStatus], seconds: float) -> dict[str, float]:
    """Return the busiest node's CPU percentage and the bytes per second that all nodes write to sockets and files.

    The figures come from the operating system, so measuring adds no load to the nodes.
    """
    cpu_s, written = _cpu_s(stats), _written_bytes(stats)
    await asyncio.sleep(seconds)
    more = sum(_written_bytes(stats)) - sum(written)
    busiest = max(after - before for after, before in zip(_cpu_s(stats), cpu_s, strict=True))
    return {"cpu_percent": busiest / seconds * 100, "bytes_per_s": more / seconds}


async def measure(arguments: argparse.Namespace) -> dict[str, Stats]:
    """Run the selected benchmarks, each on a new cluster."""
    scale, size = arguments.scale, arguments.value_bytes
    found: dict[str, Stats] = {}
    if "return" in arguments.measures:
        with running(3, MEASURED, WATCHED) as cluster:
            found["return"] = await measure_return(int(100_000 * scale), 60 * scale, cluster, size)
    if "stale" in arguments.measures:
        with running(3, MEASURED, WATCHED, limits=configuration.Limits(hint_bytes_max=0)) as cluster:
            found["stale"] = await measure_stale(int(200_000 * scale), cluster, size)
    if "idle" in arguments.measures:
        with running(3, MEASURED, WATCHED) as cluster:
            found["idle"] = await measure_idle(int(1_000_000 * scale), cluster, size)
    if "difference" in arguments.measures:
        keys = int(1_000_000 * scale)
        costs = merkle_cost.measure(keys, random.Random(1))
        found["difference"] = {f"of {keys:,} keys {count:,} differ": cost for count, cost in costs.items()}
    return found


def rows(found: dict[str, Stats]) -> list[tuple[str, str, str]]:
    """Return the rows of the result table."""
    lines = []
    for measure, stats in found.items():
        for name, value in stats.items():
            formatted = (
                ", ".join(f"{phase} {ms:,}" for phase, ms in value.items()) if isinstance(value, dict) else f"{value:,}"
            )
            lines.append((measure, name.replace("_", " "), formatted))
    return lines


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    found = uvloop.run(measure(arguments))
    return Report(found, ("measure", "what", "value"), rows(found))
