"""Measure a store that evicts, used as a cache on three local nodes (R130).

Workers get a key, and put a value of 4 KiB after a miss. The keys follow a Zipf distribution with exponent 0.99, and
their values would take ten times the budget. Once the cache is full, three phases follow: steady, with one node down,
and after its restart. Then strong puts of new keys alternate between the full cache and a store without a budget.

A Redis server with `allkeys-lru` and room for as many entries receives the same keys at the same pace, because its LRU
clock counts whole seconds. This needs the package `redis`, and `redis-server` on PATH. The exit status is 1 if a target
is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import statistics
import time
from bisect import bisect
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from typing import Any

import uvloop

import kvclient
from kvnode.config import StoreConfig
from kvnode.config.tables import GC_GRACE_MIN_S
from kvnode.local import plan
from kvnode.server.storage.log import files as log_files
from kvnode.tools.admin import output
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, UsageError, number, options
from scripts.benchmarks.common import machine, progress
from scripts.benchmarks.load import Operation, closed_loop
from scripts.benchmarks.other_stores import HOST, find, servers, when_ready

MB = 1_000_000
VALUE_BYTES = 4096
ENTRY_BYTES = len("cache\0key00000000") + VALUE_BYTES
ZIPF = 0.99
WORKERS = 32
PUT_WORKERS = 64
PUT_TURNS = 3
SAMPLE_S = 0.5
REPLAY_S = 0.05
FILL_S_MAX = 600.0
LEVEL = 1.2
"""Disk use is level if its median in the last quarter of the three phases is at most this many times the earlier one.

Peaks would be a poor measure, because they depend on when compactions happen to start.
"""
OPTIONS = options(
    mb=number(100, "the budget in MB"),
    seconds=number(60, "duration of each of the three phases", 2),
    consistency={"choices": ("strong", "eventual"), "default": "strong", "help": "of gets and puts (default: strong)"},
)


@dataclass
class Phase:
    """What happened in one part of the run."""

    name: str
    seconds: float = 0.0
    reads: int = 0
    hits: int = 0
    redis_hits: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    live_bytes: list[int] = field(default_factory=list)
    disk_bytes: list[int] = field(default_factory=list)
    keys: int = 0
    tombstones: int = 0
    redis_keys: int = 0


class Run:
    """One run of the benchmark on a running cluster and Redis server."""

    def __init__(self, cluster: BenchCluster, kv: kvclient.Kv, redis: Any, consistency: Any) -> None:
        self._cluster, self._kv, self._redis = cluster, kv, redis
        self._cache = kv.store("cache", consistency=consistency)
        self._entries = cluster.config.stores["cache"].bytes_max // ENTRY_BYTES
        self._weights = list(itertools.accumulate(rank**-ZIPF for rank in range(1, 10 * self._entries + 1)))
        self._rng = random.Random(1)
        self._unreplayed: list[str] = []
        self._touched: set[int] = set()
        self._new_keys = itertools.count()
        self.phases: list[Phase] = []

    async def limit_redis(self) -> None:
        """Set Redis's `maxmemory` to what it needs for as many entries as fit the budget."""
        for first in range(0, self._entries, 100):
            last = min(first + 100, self._entries)
            await self._redis.mset({f"key{number:08}": bytes(VALUE_BYTES) for number in range(first, last)})
        await self._redis.config_set("maxmemory", (await self._redis.info("memory"))["used_memory"])
        await self._redis.flushall()

    async def fill(self) -> None:
        """Use the cache until the keys that it has seen are 1.5 times what it can hold."""
        await self._use(Phase("fill"), FILL_S_MAX, lambda: len(self._touched) > 1.5 * self._entries)

    async def use(self, name: str, seconds: float) -> None:
        """Use the cache for `seconds`."""
        await self._use(Phase(name), seconds, lambda: False)

    async def put_rates(self, seconds: float) -> dict[str, float]:
        """Return the median rate of strong puts of new keys into each store, measured in alternating turns."""
        phase, rates = Phase("puts of new keys"), dict[str, list[float]](cache=[], plain=[])
        self.phases.append(phase)
        for name in [*rates] * PUT_TURNS:
            store, done = self._kv.store(name, consistency="strong"), itertools.count()

            async def put(*_: object, store: kvclient.Store = store, done: itertools.count[int] = done) -> None:
                await store.put(f"new{next(self._new_keys):08}", self._rng.randbytes(VALUE_BYTES))
                next(done)

            took_s = await self._loop(phase, put, PUT_WORKERS, seconds, lambda: False)
            rates[name].append(next(done) / took_s)
            await asyncio.sleep(seconds / 4)  # so that background work does not count against the other store
        phase.disk_bytes.clear()  # they include the store without a budget
        return {name: statistics.median(each) for name, each in rates.items()}

    async def _use(self, phase: Phase, seconds: float, is_done: Callable[[], bool]) -> None:
        async def request(*_: object) -> None:
            rank = bisect(self._weights, self._rng.random() * self._weights[-1])
            key = f"key{rank:08}"
            self._touched.add(rank)
            self._unreplayed.append(key)
            phase.reads += 1
            if await self._cache.get(key) is None:
                await self._cache.put(key, self._rng.randbytes(VALUE_BYTES))
            else:
                phase.hits += 1

        self.phases.append(phase)
        using = asyncio.ensure_future(self._loop(phase, request, WORKERS, seconds, is_done))
        while not using.done() or self._unreplayed:
            await asyncio.wait([using], timeout=REPLAY_S)
            keys, self._unreplayed = self._unreplayed, []
            pipeline = self._redis.pipeline(transaction=False)
            for key in keys:  # SET NX is a get and, after a miss, a put: a key that exists is marked as used
                pipeline.set(key, bytes(VALUE_BYTES), nx=True)
            phase.redis_hits += sum(not is_set for is_set in await pipeline.execute())
        using.result()
        phase.redis_keys = await self._redis.dbsize()

    async def _loop(
        self,
        phase: Phase,
        request: Operation,
        workers: int,
        seconds: float,
        is_done: Callable[[], bool],
    ) -> float:
        """Run `request` in a closed loop while sampling the sizes, and return the time that it took."""
        progress(phase.name)
        began_s = time.monotonic()
        sampling = asyncio.create_task(self._sample(phase))
        done = await closed_loop([request] * workers, seconds, tolerated=kvclient.KvError, warm_up=False, until=is_done)
        phase.failures += done.errors
        took_s = time.monotonic() - began_s
        sampling.cancel()
        with suppress(asyncio.CancelledError):
            await sampling
        phase.seconds += took_s
        return took_s

    async def _sample(self, phase: Phase) -> None:
        nodes = self._cluster.config.nodes
        while True:
            store = (await self._kv.usage("cache", timeout=10))["stores"]["cache"]
            phase.live_bytes.append(store["bytes"])
            phase.keys, phase.tombstones = store["keys"], store["tombstones"]
            phase.disk_bytes.append(max(self._cluster.disk_bytes(node.id, log_files.NAMES) for node in nodes))
            await asyncio.sleep(SAMPLE_S)


async def measure(cluster: BenchCluster, redis_port: int, arguments: argparse.Namespace) -> Report:
    """Run all phases."""
    from redis.asyncio import Redis

    async with Redis(host=HOST, port=redis_port) as redis, kvclient.connect(cluster.seeds) as kv:
        await when_ready(cluster.directory, redis.dbsize)
        cache, seconds = Run(cluster, kv, redis, arguments.consistency), arguments.seconds
        await cache.limit_redis()
        await cache.fill()
        await cache.use("steady", seconds)
        await asyncio.gather(cache.use("one node down", seconds), cluster.control("kill", "n2"))
        await asyncio.gather(cache.use("after its restart", seconds), cluster.control("restart", "n2"))
        return report(cache.phases, await cache.put_rates(seconds / 15), arguments.mb * MB)


def report(phases: list[Phase], rates: dict[str, float], budget: int) -> Report:
    """Return the phases, and the figures beside their targets."""
    headers = ("phase", "s", "reads/s", "hits", "Redis hits", "keys", "Redis keys", "tombstones", "live MB", "disk MB")
    steady, failures = phases[1], sum((phase.failures for phase in phases), Counter[str]())
    live = max(size for phase in phases for size in phase.live_bytes) / budget
    disk = [size / budget for phase in phases[1:] for size in phase.disk_bytes]
    quarter = max(1, len(disk) // 4)
    growth = statistics.median(disk[-quarter:]) / max(statistics.median(disk[:-quarter]), 1 / budget)
    lower = 100 * (steady.redis_hits - steady.hits) / steady.reads
    ratio = rates["cache"] / rates["plain"]
    puts = f"{ratio:.2f} ({rates['cache']:,.0f} and {rates['plain']:,.0f} per second)"
    rows = [
        ("failed requests, also with a node down", str(failures.total()), "0", not failures),
        ("peak live size / budget", f"{live:.2f}", "at most 1.1", live <= 1.1),
        ("peak disk use beyond the log / budget", f"{max(disk):.2f}", "at most 3", max(disk) <= 3),
        ("median disk use, last quarter / earlier", f"{growth:.2f}", f"at most {LEVEL}", growth <= LEVEL),
        ("steady hit rate below Redis's, in points", f"{lower:.1f}", "at most 3", lower <= 3),
        ("puts of new keys, full cache / no budget", puts, "at least 0.35", ratio >= 0.35),
    ]
    targets = output.table(
        ("measure", "result", "target", "met"), [(*row[:3], "yes" if row[3] else "NO") for row in rows]
    )
    errors = [
        f"{each.name}: {times:,} times {text:.160}" for each in phases for text, times in each.failures.most_common(3)
    ]
    document = {"machine": machine(), "phases": list(map(vars, phases)), "puts_per_s": rates}
    notes = ["", targets, *errors, str(document["machine"])]
    return Report(document, headers, [tuple(_cells(phase)) for phase in phases], notes, all(row[3] for row in rows))


def _cells(phase: Phase) -> list[str]:
    """Return a phase's row. Sizes are peaks, and numbers of keys are those at its end."""
    reads = phase.reads
    return [
        phase.name,
        f"{phase.seconds:.0f}",
        f"{reads / phase.seconds:,.0f}" if reads else "-",
        *(f"{hits / reads:.1%}" if reads else "-" for hits in (phase.hits, phase.redis_hits)),
        f"{phase.keys:,}",
        f"{phase.redis_keys:,}" if reads else "-",
        f"{phase.tombstones:,}",
        *(f"{max(sizes) / MB:.1f}" if sizes else "-" for sizes in (phase.live_bytes, phase.disk_bytes)),
    ]


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    if not (find_spec("redis") and find("redis-server")):
        raise UsageError("this benchmark needs `pip install redis`, and redis-server on PATH")
    store = StoreConfig("cache", bytes_max=arguments.mb * MB, when_full="evict", gc_grace_s=GC_GRACE_MIN_S)
    with running(3, store) as cluster:
        (port,) = plan.free_ports(1)
        redis = (
            find("redis-server"),
            "--bind",
            HOST,
            "--port",
            str(port),
            "--dir",
            str(cluster.directory),
            "--save",
            "",
        )
        with servers(cluster.directory, [(*redis, "--maxmemory-policy", "allkeys-lru")]):
            return uvloop.run(measure(cluster, port, arguments))
