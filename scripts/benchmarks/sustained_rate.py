"""Measure how many new keys a second one writer sustains, for `bench.py steady-state --rate-of`."""

from __future__ import annotations

import random
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from kvclient import KvError
from kvnode.config import StoreConfig
from scripts.benchmarks import other_stores
from scripts.benchmarks.cluster import running
from scripts.benchmarks.common import progress

STORES = ("rocksdb", "sqlite", "redis")
BATCH_KEYS = 100
PERIODS = 5
"""A run has this many equal periods. The first is not counted, because no tombstone is removed before `gc_grace`."""

PutMany = Callable[[dict[str, bytes]], Awaitable[int]]
"""Writes a batch, and returns how many of its keys were acknowledged."""


def new_key() -> str:
    """Return a key like that of a new session."""
    return f"session/{random.getrandbits(64):016x}"


@asynccontextmanager
async def kvnode_writer(engine: str, store: StoreConfig, ttl_s: int | None) -> AsyncIterator[PutMany]:
    """Run three nodes, and write with the default `put_many`."""

    async def put_many(values: dict[str, bytes]) -> int:
        results = await kv.put_many(values, ttl=ttl_s, raise_errors=False)
        return sum(not isinstance(result, KvError) for result in results.values())

    with running(3, store, storage_engine=engine) as cluster:
        async with cluster.connect() as kv:
            yield put_many
        # Nothing waits for a purge that lacks a replica, so the rate would be too high.
        if len(cluster.processes()) < len(cluster.config.nodes):
            raise RuntimeError("a node has stopped, so the run is invalid")


@asynccontextmanager
async def redis_writer(ttl_s: int | None) -> AsyncIterator[PutMany]:
    """Run a Redis primary and two replicas, and write with a pipeline that waits for one replica's sync."""

    async def put_many(values: dict[str, bytes]) -> int:
        pipeline = calls.client.pipeline(transaction=False)
        for key, value in values.items():
            pipeline.set(key, value, ex=ttl_s)
        *_, replicas = await pipeline.wait(num_replicas=1, timeout=5000).execute()
        return len(values) if replicas else 0

    with tempfile.TemporaryDirectory(prefix="kvnode-bench-") as directory:
        async with other_stores.redis(Path(directory)) as calls:
            yield put_many


async def measure(
    name: str, store: StoreConfig, ttl_s: int | None, value_bytes: int, seconds: float
) -> tuple[list[float], int]:
    """Return the keys per second that one of `STORES` acknowledges in each period, and how many it rejects in all."""
    value = random.randbytes(value_bytes)
    rates = []
    rejected = 0
    writer = redis_writer(ttl_s) if name == "redis" else kvnode_writer(name, store, ttl_s)
    async with writer as put_many:
        for _ in range(PERIODS):
            began_s = time.perf_counter()
            written = 0
            while time.perf_counter() - began_s < seconds / PERIODS:
                acknowledged = await put_many({new_key(): value for _ in range(BATCH_KEYS)})
                written += acknowledged
                rejected += BATCH_KEYS - acknowledged
            rates.append(written / (time.perf_counter() - began_s))
            progress(f"{name}: {rates[-1]:,.0f} keys/s")
    return rates, rejected
