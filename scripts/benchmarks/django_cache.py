"""`bench.py django`: `get` and `set` of Django's cache on kvnode, compared with Django's Redis backend.

One thread makes one call at a time, as a sync worker does. Redis is a single server without replicas: once without
persistence, as caches usually run, and once syncing every write. The backends alternate within each repetition.
It needs the packages `django` and `redis`, and `redis-server` on PATH.
"""

from __future__ import annotations

import argparse
import random
import statistics
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import uvloop

from kvnode.local import plan
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, options
from scripts.benchmarks.common import progress, quantile_ms
from scripts.benchmarks.load import blocking_loop
from scripts.benchmarks.other_stores import HOST, find, servers, when_ready

KEYS: Final = [f"page:{number}" for number in range(200)]
SAMPLE_S: Final = 1.0
REDIS_OPTIONS: Final = {
    "Redis, in memory": (),
    "Redis, synced": ("--appendonly", "yes", "--appendfsync", "always"),
}
HEADERS: Final = ("backend and call", "calls/s", "p50 ms", "p99 ms")
OPTIONS = options("nodes value-bytes repeat")


def measure(arguments: argparse.Namespace, cluster: BenchCluster) -> dict[str, list[float]]:
    """Return the median rate and latencies of each backend's calls."""
    if not (find_spec("django") and find_spec("redis") and find("redis-server")):
        raise SystemExit("this benchmark needs `pip install django redis`, and redis-server on PATH")
    from kvclient.integrations.django import KvnodeCache

    url = f"kvnode://{','.join(cluster.seeds)}"
    value = "v" * arguments.value_bytes
    samples: dict[str, list[tuple[float, ...]]] = {}
    with _redis_caches() as redis_caches:
        caches = {
            "kvnode, strong": KvnodeCache(f"{url}/strong", {}),
            "kvnode, eventual": KvnodeCache(f"{url}/eventual?consistency=eventual", {}),
            **redis_caches,
        }
        for cache in caches.values():
            cache.set_many(dict.fromkeys(KEYS, value))
        for repetition in range(arguments.repeat):
            progress(f"repetition {repetition + 1} of {arguments.repeat}")
            for name, cache in caches.items():
                samples.setdefault(f"{name}: set", []).append(_sample(partial(cache.set, value=value), None))
                samples.setdefault(f"{name}: get", []).append(_sample(cache.get, value))
    return {name: [statistics.median(each) for each in zip(*found, strict=True)] for name, found in samples.items()}


def _sample(call: Callable[[str], object], expected: object) -> tuple[float, ...]:
    def checked(rng: random.Random) -> None:
        if (returned := call(rng.choice(KEYS))) != expected:
            raise SystemExit(f"the cache returned {returned!r:.80} instead of {expected!r:.80}")

    times_s = blocking_loop(checked, SAMPLE_S, warm_up=False)
    return len(times_s) / sum(times_s), quantile_ms(times_s, 0.5), quantile_ms(times_s, 0.99)


@contextmanager
def _redis_caches() -> Iterator[dict[str, Any]]:
    from django.core.cache.backends.redis import RedisCache

    ports = dict(zip(REDIS_OPTIONS, plan.free_ports(len(REDIS_OPTIONS)), strict=True))
    caches = {name: RedisCache(f"redis://{HOST}:{port}", {}) for name, port in ports.items()}

    async def reach_all() -> None:
        for cache in caches.values():
            cache.get(KEYS[0])

    with tempfile.TemporaryDirectory(prefix="kvnode-bench-redis-") as directory:
        server = (find("redis-server"), "--bind", HOST, "--dir", directory, "--save", "")
        with servers(Path(directory), [(*server, "--port", str(ports[name]), *REDIS_OPTIONS[name]) for name in ports]):
            uvloop.run(when_ready(Path(directory), reach_all))
            yield caches


def rows(stats: dict[str, list[float]]) -> list[tuple[object, ...]]:
    """Return the rows of the result table."""
    return [(name, f"{rate:,.0f}", f"{p50:.2f}", f"{p99:.2f}") for name, (rate, p50, p99) in stats.items()]


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    with running(arguments.nodes) as cluster:
        stats = measure(arguments, cluster)
    return Report(stats, HEADERS, rows(stats))
