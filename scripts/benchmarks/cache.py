#!/usr/bin/env python3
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
import sys
import tempfile
import time
from bisect import bisect
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2]))  # `scripts` is imported from the clone; it is not installed

import uvloop

import kvclient
from kvnode.config import Config, StoreConfig, local
from kvnode.config.cluster import GC_GRACE_MIN_S
from kvnode.local import daemon, plan, statefile
from kvnode.server.storage import log_files
from scripts.benchmarks.common import machine, markdown, progress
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

    def __init__(self, config: Config, kv: kvclient.Kv, redis: Any, consistency: Any) -> None:
        self._config, self._kv, self._redis = config, kv, redis
        self._cache = kv.store("cache", consistency=consistency)
        self._entries = config.stores["cache"].bytes_max // ENTRY_BYTES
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

    async def control(self, what: str, node: str) -> None:
        """Have the supervisor kill or restart a node."""
        await asyncio.to_thread(statefile.send_request, self._config.data_dir, 60, do=what, node=node)

    async def put_rates(self, seconds: float) -> dict[str, float]:
        """Return the median rate of strong puts of new keys into each store, measured in alternating turns."""
        phase, rates = Phase("puts of new keys"), dict[str, list[float]](cache=[], plain=[])
        self.phases.append(phase)
        for name in [*rates] * PUT_TURNS:
            store, done = self._kv.store(name, consistency="strong"), itertools.count()

            async def put(store: kvclient.Store = store, done: itertools.count[int] = done) -> None:
                await store.put(f"new{next(self._new_keys):08}", self._rng.randbytes(VALUE_BYTES))
                next(done)

            took_s = await self._loop(phase, put, PUT_WORKERS, seconds, lambda: False)
            rates[name].append(next(done) / took_s)
            await asyncio.sleep(seconds / 4)  # so that background work does not count against the other store
        phase.disk_bytes.clear()  # they include the store without a budget
        return {name: statistics.median(each) for name, each in rates.items()}

    async def _use(self, phase: Phase, seconds: float, is_done: Callable[[], bool]) -> None:
        async def request() -> None:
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
        request: Callable[[], Awaitable[None]],
        workers: int,
        seconds: float,
        is_done: Callable[[], bool],
    ) -> float:
        """Run `request` in a closed loop while sampling the sizes, and return the time that it took."""

        async def work() -> None:
            while time.monotonic() < began_s + seconds and not is_done():
                try:
                    await request()
                except kvclient.KvError as error:
                    phase.failures[f"{type(error).__name__}: {error}"[:160]] += 1

        progress(phase.name)
        began_s = time.monotonic()
        sampling = asyncio.create_task(self._sample(phase))
        await asyncio.gather(*(work() for _ in range(workers)))
        took_s = time.monotonic() - began_s
        sampling.cancel()
        with suppress(asyncio.CancelledError):
            await sampling
        phase.seconds += took_s
        return took_s

    async def _sample(self, phase: Phase) -> None:
        while True:
            store = (await self._kv.usage("cache", timeout=10))["stores"]["cache"]
            phase.live_bytes.append(store["bytes"])
            phase.keys, phase.tombstones = store["keys"], store["tombstones"]
            phase.disk_bytes.append(max(_disk_bytes(self._config.data_dir / node.id) for node in self._config.nodes))
            await asyncio.sleep(SAMPLE_S)


def _disk_bytes(directory: Path) -> int:
    """Return the size of a node's files without its write-ahead log."""
    total = 0
    for file in directory.rglob("*"):
        with suppress(FileNotFoundError):  # a compaction has removed it
            total += file.stat().st_size if file.name not in log_files.NAMES else 0
    return total


async def measure(
    config: Config, directory: Path, redis_port: int, options: argparse.Namespace
) -> tuple[list[Phase], dict[str, float]]:
    """Return the phases and the put rates."""
    from redis.asyncio import Redis

    async with (
        Redis(host=HOST, port=redis_port) as redis,
        kvclient.connect([node.address for node in config.nodes]) as kv,
    ):
        await when_ready(directory, redis.dbsize)
        run, seconds = Run(config, kv, redis, options.consistency), options.seconds
        await run.limit_redis()
        await run.fill()
        await run.use("steady", seconds)
        await asyncio.gather(run.use("one node down", seconds), run.control("kill", "n2"))
        await asyncio.gather(run.use("after its restart", seconds), run.control("restart", "n2"))
        return run.phases, await run.put_rates(seconds / 15)


def report(phases: list[Phase], rates: dict[str, float], budget: int) -> bool:
    """Print the phases, and the figures beside their targets. Return whether all targets are met."""
    headers = ("phase", "s", "reads/s", "hits", "Redis hits", "keys", "Redis keys", "tombstones", "live MB", "disk MB")
    print(markdown(headers, map(_cells, phases)))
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
    print()
    print(markdown(("measure", "result", "target", "met"), [(*row[:3], "yes" if row[3] else "NO") for row in rows]))
    for phase in phases:
        for text, count in phase.failures.most_common(3):
            print(f"{phase.name}: {count:,} times {text}")
    print(f"\n{machine()}")
    return all(row[3] for row in rows)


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


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mb", type=int, default=100, help="the budget in MB (default: 100)")
    parser.add_argument("--seconds", type=int, default=60, help="duration of each of the three phases (default: 60)")
    parser.add_argument(
        "--consistency", choices=("strong", "eventual"), default="strong", help="of gets and puts (default: strong)"
    )
    options = parser.parse_args()
    if options.mb < 1 or options.seconds < 2:
        parser.error("--mb must be at least 1, and --seconds at least 2")
    if not (find_spec("redis") and find("redis-server")):
        parser.error("this benchmark needs `pip install redis`, and redis-server on PATH")
    budget = options.mb * MB
    with tempfile.TemporaryDirectory(prefix="kvnode-cache-") as name:
        directory = Path(name)
        config = local(3, directory / "cluster")
        cache = StoreConfig("cache", bytes_max=budget, when_full="evict", gc_grace_s=GC_GRACE_MIN_S)
        config = plan.on_free_ports(replace(config, stores={**config.stores, "cache": cache}))
        with daemon.cluster(config):
            (port,) = plan.free_ports(1)
            redis = (find("redis-server"), "--bind", HOST, "--port", str(port), "--dir", name, "--save", "")
            with servers(directory, [(*redis, "--maxmemory-policy", "allkeys-lru")]):
                phases, rates = uvloop.run(measure(config, directory, port, options))
    sys.exit(not report(phases, rates, budget))


if __name__ == "__main__":
    main()
