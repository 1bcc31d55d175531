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
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

import psutil  # type: ignore[import-untyped]

import kvclient
from kvclient.errors import KvError
from kvclient.wire.status import NodeStatus
from kvnode import config as configuration
from kvnode.config import Config, StoreConfig
from kvnode.local import daemon, plan, statefile
from kvnode.local.statefile import State
from kvnode.tools.admin import probe
from kvnode.tools.lab import merkle_cost
from scripts.benchmarks.common import cpu_s, fill, quantile_ms
from scripts.harness.quantiles import quantile

MEASURES = ("return", "stale", "idle", "difference")
STRONG_PER_S = 400
EVENTUAL_PER_S = 400
WRITES_PER_S = 2500
WARM_S = 5.0
EQUAL_TIMEOUT_S = 300.0
IDLE_S = 30.0
ENTRY_OVERHEAD_BYTES = 62
"""Size of an overlay entry without its value: flags, version, timestamps and tag."""

Stats = dict[str, Any]


class BenchCluster:
    """A running three-node cluster, with helpers to query and control its nodes."""

    def __init__(self, config: Config, state: State) -> None:
        self.directory = config.data_dir
        self.addresses = [(host, int(port)) for host, _, port in (n.address.rpartition(":") for n in state.nodes)]
        self.seeds = [node.address for node in state.nodes]

    async def stats(self) -> list[NodeStatus]:
        """Return the status of every node that responds."""
        statuses = await probe.statuses(self.addresses)
        return [status for status in statuses if isinstance(status, dict)]

    async def control(self, what: str, node: str) -> None:
        """Kill or restart a node."""
        await asyncio.to_thread(statefile.send_request, self.directory, 700.0, do=what, node=node)

    async def until_equal(self, timeout_s: float = EQUAL_TIMEOUT_S) -> float:
        """Wait until the Merkle roots of all nodes are equal, and return the seconds waited."""
        began = time.perf_counter()
        while time.perf_counter() - began < timeout_s:
            stats = await self.stats()
            trees = [one["anti_entropy"] for one in stats]
            is_ready = len(trees) == 3 and all(tree["trees"] == 1 for tree in trees)
            if is_ready and len({tree["roots"]["3"] for tree in trees}) == 1:
                return time.perf_counter() - began
            await asyncio.sleep(0.1)
        raise SystemExit(f"the replicas did not converge within {timeout_s:g} s")

    async def repair_counters(self) -> dict[str, int]:
        """Return the anti-entropy counters, summed over all nodes."""
        trees = [one["anti_entropy"] for one in await self.stats()]
        return {name: sum(tree[name] for tree in trees) for name in ("sent_bytes", "sent_messages", "sent", "repaired")}


@contextmanager
def running(**limits: Any) -> Iterator[BenchCluster]:
    """Run three nodes with two stores: "default" with three replicas and "watched" with two."""
    with tempfile.TemporaryDirectory(prefix="kvnode-bench-") as directory:
        config = plan.on_free_ports(configuration.local(3, Path(directory)))
        stores = {**config.stores, "watched": StoreConfig("watched", replicas=2)}
        config = replace(config, stores=stores, limits=replace(config.limits, **limits))
        with daemon.cluster(config) as state:
            yield BenchCluster(config, state)


async def put_all(kv: kvclient.Kv, numbers: range, value: bytes, **options: Any) -> None:
    """Write the numbered keys concurrently."""
    await fill((f"key{number:08}" for number in numbers), lambda key: kv.put(key, value, **options))


class LatencyRecorder:
    """Records request latencies by benchmark phase, request kind and second."""

    def __init__(self) -> None:
        self.phases: dict[tuple[str, str], dict[int, list[float]]] = {}
        self.errors: dict[str, int] = {}
        self.busy: dict[str, float] = {}
        self.phase = ""

    def begin(self, phase: str) -> None:
        """Start a new phase with the given name."""
        self.busy[self.phase] = psutil.cpu_percent()
        self.phase = phase
        self.errors[phase] = 0

    def note(self, phase: str, kind: str, due_s: float) -> None:
        """Record the latency of a request that was scheduled for `due_s` and has just completed."""
        now_s = time.perf_counter()
        self.phases.setdefault((phase, kind), {}).setdefault(int(now_s), []).append(now_s - due_s)

    def p99_ms(self, phase: str, kind: str) -> float:
        """Return the p99 latency of a phase, in milliseconds."""
        return quantile_ms(chain(*self.phases.get((phase, kind), {}).values()), 0.99)

    def p99_of_seconds_ms(self, phase: str, kind: str) -> float:
        """Return the 90th percentile of a phase's per-second p99 latencies, in milliseconds."""
        return (
            quantile(sorted(quantile_ms(one, 0.99) for one in self.phases.get((phase, kind), {}).values()), 0.9) or 0.0
        )


class OpenLoad:
    """An open-loop load generator for strong gets, strong puts and eventual writes."""

    def __init__(self, kv: kvclient.Kv, keys: int, value: bytes) -> None:
        self.recorder = LatencyRecorder()
        self.written: set[int] = set()
        """Keys of the measured data set that were written while the node was down."""
        self.is_node_down = False
        self._kv = kv
        self._watched = kv.store("watched")
        self._keys = keys
        self._value = value
        self._rng = random.Random(1)

    async def strong(self) -> None:
        """Send one strong get or put."""
        store = self._kv if self.is_node_down else self._watched
        key = f"w{self._rng.randrange(2000)}"
        if self._rng.random() < 0.5:
            await store.get(key, consistency="strong")
        else:
            await store.put(key, self._value, consistency="strong")

    async def eventual(self) -> None:
        """Send one eventual write."""
        store = self._kv if self.is_node_down else self._watched
        await store.put(f"w{self._rng.randrange(2000, 10_000)}", self._value, consistency="eventual")

    async def write(self) -> None:
        """Write one random key of the measured data set."""
        number = self._rng.randrange(self._keys)
        self.written.add(number)
        await self._kv.put(f"key{number:08}", self._value, consistency="eventual")

    async def offer(self, kind: str, request: Callable[[], Awaitable[None]], per_s: int) -> None:
        """Start `per_s` requests per second until cancelled, then wait for those still in flight."""
        open_: set[asyncio.Task[None]] = set()
        due_s = time.perf_counter()
        try:
            while True:
                while due_s <= time.perf_counter():
                    task = asyncio.create_task(self._one(kind, request, due_s))
                    open_.add(task)
                    task.add_done_callback(open_.discard)
                    due_s += 1 / per_s
                await asyncio.sleep(max(0.0, due_s - time.perf_counter()))
        finally:
            await asyncio.gather(*open_)

    async def _one(self, kind: str, request: Callable[[], Awaitable[None]], due_s: float) -> None:
        phase = self.recorder.phase
        try:
            await request()
        except KvError:
            self.recorder.errors[phase] += 1
        else:
            self.recorder.note(phase, kind, due_s)


@asynccontextmanager
async def loaded(kv: kvclient.Kv, keys: int, value: bytes) -> AsyncIterator[OpenLoad]:
    """Run the strong and eventual load for the duration of the block."""
    load = OpenLoad(kv, keys, value)
    load.recorder.begin("warm")
    async with (
        offered(load, "strong", load.strong, STRONG_PER_S),
        offered(load, "eventual", load.eventual, EVENTUAL_PER_S),
    ):
        yield load


@asynccontextmanager
async def offered(load: OpenLoad, kind: str, request: Callable[[], Awaitable[None]], per_s: int) -> AsyncIterator[None]:
    """Send `per_s` requests of one kind per second for the duration of the block."""
    task = asyncio.create_task(load.offer(kind, request, per_s))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def measure_return(keys: int, down_s: float, cluster: BenchCluster, value_bytes: int) -> Stats:
    """Measure convergence time and client latency when a node returns after missing writes."""
    value, quiet_s = b"v" * value_bytes, min(10.0, down_s)
    async with kvclient.connect(cluster.seeds, timeout=30) as kv:
        await put_all(kv, range(keys), value, consistency="eventual")
        await cluster.until_equal()
        async with loaded(kv, keys, value) as load:
            recorder = load.recorder
            await asyncio.sleep(WARM_S)
            recorder.begin("before")
            await asyncio.sleep(quiet_s)
            load.is_node_down = True
            await asyncio.sleep(1.0)
            await cluster.control("kill", "n3")
            recorder.begin("down")
            async with offered(load, "write", load.write, WRITES_PER_S):
                await asyncio.sleep(down_s)
            recorder.begin("starting")
            before = await cluster.repair_counters()
            await cluster.control("restart", "n3")
            load.is_node_down = False
            recorder.begin("healing")
            took_s = await cluster.until_equal()
            after = await cluster.repair_counters()
            recorder.begin("after")
            await asyncio.sleep(quiet_s)
            recorder.begin("")
    phases = ("before", "down", "starting", "healing", "after")
    found = {
        "keys": keys,
        "down_s": down_s,
        "keys_written_while_down": len(load.written),
        "equal_after_s": round(took_s, 1),
        "keys_repaired_by_trees": after["repaired"] - before["repaired"],
        "failed_while_healing": recorder.errors["healing"],
        "busy_percent": {phase: round(recorder.busy[phase]) for phase in phases},
    }
    for kind in ("strong", "eventual"):
        p99 = {phase: recorder.p99_ms(phase, kind) for phase in phases}
        seconds = {phase: recorder.p99_of_seconds_ms(phase, kind) for phase in phases}
        found[f"{kind}_p99_ms"] = {phase: round(ms, 1) for phase, ms in p99.items()}
        found[f"{kind}_p99_s_ms"] = {phase: round(ms, 1) for phase, ms in seconds.items()}
        found[f"{kind}_p99_rises"] = round(p99["healing"] / max(p99["before"], 0.001), 2)
    return found


async def measure_stale(keys: int, cluster: BenchCluster, value_bytes: int) -> Stats:
    """Measure how anti-entropy alone repairs a node on which 5% of the keys are stale or missing."""
    old, new, stale = b"o" * value_bytes, b"n" * value_bytes, keys // 20
    async with kvclient.connect(cluster.seeds, timeout=30) as kv:
        await put_all(kv, range(keys), old, consistency="eventual", w=3)
        await cluster.until_equal()
        await cluster.control("kill", "n3")
        await asyncio.sleep(1.0)
        begin = keys - stale // 2  # half of these keys will be stale and half missing
        await put_all(kv, range(begin, begin + stale), new, consistency="eventual", w=2)
        before = await cluster.repair_counters()
        began = time.perf_counter()
        await cluster.control("restart", "n3")
        start_s = time.perf_counter() - began
        took_s = await cluster.until_equal()
        after = await cluster.repair_counters()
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
    async with kvclient.connect(cluster.seeds, timeout=30) as kv:
        await put_all(kv, range(keys), b"v" * value_bytes, consistency="eventual")
    await cluster.until_equal()
    await asyncio.sleep(10.0)
    stats = await cluster.stats()
    idle = await _spent(stats, IDLE_S)
    before = await cluster.repair_counters()
    cpu_s = _cpu_s(stats)
    for host, port in cluster.addresses:
        await probe.repair(host, port, "", 1, "")
    is_running = True
    while is_running:
        await asyncio.sleep(0.2)
        replies = [await probe.repair(host, port, "", 0, "") for host, port in cluster.addresses]
        is_running = any(one["running"] for one in replies)
    comparison_s = max(after - earlier for after, earlier in zip(_cpu_s(stats), cpu_s, strict=True))
    after = await cluster.repair_counters()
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
        with running() as cluster:
            found["return"] = await measure_return(int(100_000 * scale), 60 * scale, cluster, size)
    if "stale" in arguments.measures:
        with running(hint_bytes_max=0) as cluster:
            found["stale"] = await measure_stale(int(200_000 * scale), cluster, size)
    if "idle" in arguments.measures:
        with running() as cluster:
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
