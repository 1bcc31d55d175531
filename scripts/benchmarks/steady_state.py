"""Check that a cluster levels off under ever-new expiring keys, as sessions and rate limiters write them.

Writers put new keys with a TTL as fast as the cluster accepts them, in a store with the shortest `gc_grace`.
Beside them, another client reads 200 fixed keys a second, and passes 20 jobs a second through a queue. The run is
divided into up to 90 samples. The disk and the memory are those of the largest node, and the latency is that of
the other client.

The run fails if that client had an error, or if a measure rises over the last third: a least-squares line must then
gain more than 5% of the mean, and more than twice its standard error, which allows for the sawtooth of compactions.
A run of less than ten minutes is still warming up.

With --rate-of, it measures only the rate of one writer with batches of 100, on each named store in turn. The first
fifth of the run is not counted, so `--seconds 300` gives the rate of minutes two to five. Every store has three
replicas, and acknowledges a write once two have synced it.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
import statistics
import time
from collections.abc import Sequence
from functools import partial
from itertools import count
from typing import Any

import uvloop

import kvclient
from kvclient import Kv, KvError
from kvnode.config import StoreConfig
from scripts.benchmarks import load, other_stores, steady_state_chart, sustained_rate
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, UsageError, number, options, path, saved, some_of
from scripts.benchmarks.common import machine, progress, quantile_ms

STORE = StoreConfig("default", replicas=3, gc_grace_s=60)
SAMPLES = 90
READS_PER_S = 200
JOBS_PER_S = 20
RISE_MAX = 0.05
MUST_NOT_RISE = ("tombstones", "disk_mib", "memory_mib", "p99_ms")
_SAMPLES_MIN = 9
"""The standard error of a trend needs three samples in the last third."""
_FIXED_KEYS = list(load.key_names(100))

OPTIONS = options(
    "concurrency value-bytes",
    seconds=number(1800.0, "length of the run", least=0.5),
    ttl=number(5, "seconds after which a key expires, or 0 for never", least=0),
    rate_of=some_of(sustained_rate.STORES) | {"default": ()},
    chart=path("write an SVG chart"),
    beside=saved("the --json output of another release, to show in the chart"),
)


def trend(values: Sequence[float]) -> tuple[float, bool]:
    """Return by which part of their mean evenly spaced values rise, and whether that counts as an upward trend."""
    times = [at / (len(values) - 1) for at in range(len(values))]
    gain, first = statistics.linear_regression(times, values)
    squares = sum((value - first - gain * at) ** 2 for at, value in zip(times, values, strict=True))
    error = math.sqrt(squares / (len(values) - 2) / (len(values) * statistics.pvariance(times)))
    rise = gain / (statistics.fmean(values) or 1.0)
    return rise, rise > RISE_MAX and gain > 2 * error


class _Workload:
    """The calls of the benchmark, and their results since the last sample."""

    def __init__(self, value_bytes: int, ttl_s: int | None) -> None:
        self._ttl_s = ttl_s
        self.value = random.randbytes(value_bytes)
        self.written = self.rejected = 0
        self.others = load.OpenLoop(KvError, tick_s=0.002)
        self.is_over = False
        self._numbers = count()

    async def write(self, kv: Kv) -> None:
        """Write expiring keys until the run is over."""
        while not self.is_over:
            try:
                await kv.put(sustained_rate.new_key(), self.value, ttl=self._ttl_s)
                self.written += 1
            except KvError:
                self.rejected += 1
                await asyncio.sleep(0.01)

    async def use(self, kv: Kv, seconds: float) -> None:
        """Read keys and use the queue for `seconds`."""
        self.written = self.rejected = 0
        self.others = load.OpenLoop(KvError, tick_s=0.002)
        await asyncio.gather(
            self.others.send({"get": lambda: kv.get(random.choice(_FIXED_KEYS))}, READS_PER_S, seconds),
            self.others.send({"job": partial(self._pass_job, kv)}, JOBS_PER_S, seconds),
        )

    async def _pass_job(self, kv: Kv) -> None:
        key = f"job/{next(self._numbers):012}"
        await kv.put(key, self.value)
        async for _ in kv.scan("job/", limit=10):
            pass
        await kv.delete(key)


async def _sample(cluster: BenchCluster, kv: Kv, workload: _Workload, seconds: float) -> dict[str, float]:
    began_s = time.perf_counter()
    await workload.use(kv, seconds)
    statuses, processes = await cluster.stats(), cluster.processes()
    if stopped := [node.id for node in cluster.config.nodes if node.id not in processes]:
        raise RuntimeError(f"{stopped[0]} has stopped, so the run is invalid")
    return {
        "writes_per_s": workload.written / (time.perf_counter() - began_s),
        # An expired value that the purge has not reached yet still counts as a key.
        "tombstones": max((each["tombstones"]["count"] or 0) + (each["keys"] or 0) for each in statuses),
        "disk_mib": max(map(cluster.disk_bytes, processes)) / 2**20,
        "memory_mib": max(process.memory_info().rss for process in processes.values()) / 2**20,
        "p99_ms": quantile_ms((span.took_s for span in workload.others.spans()), 0.99),
        "rejected": workload.rejected,
        "failed": workload.others.failed(),
    }


async def measure(arguments: argparse.Namespace, cluster: BenchCluster) -> list[dict[str, float]]:
    """Return the samples of one run."""
    workload = _Workload(arguments.value_bytes, arguments.ttl or None)
    samples: list[dict[str, float]] = []
    async with cluster.connect() as writer, cluster.connect() as other, asyncio.TaskGroup() as group:
        await other.put_many(dict.fromkeys(_FIXED_KEYS, workload.value), raise_errors=True)
        for _ in range(arguments.concurrency):
            group.create_task(workload.write(writer))
        began_s = time.perf_counter()
        # A sample waits for its last call, so a cluster that is overloaded gets fewer.
        while len(samples) < _SAMPLES_MIN or time.perf_counter() - began_s < arguments.seconds:
            sample = await _sample(cluster, other, workload, arguments.seconds / SAMPLES)
            samples.append({"time_s": time.perf_counter() - began_s, **sample})
            progress(", ".join(f"{name} {figure:,.0f}" for name, figure in samples[-1].items()))
        workload.is_over = True
    return samples


def _compare_rates(arguments: argparse.Namespace) -> Report:
    if arguments.chart or arguments.beside:
        raise UsageError("--rate-of draws no chart; leave out --chart and --beside")
    if "redis" in arguments.rate_of and (missing := other_stores.PEERS["redis"].missing()):
        raise UsageError(missing)
    stores = {}
    rows = []
    for name in arguments.rate_of:
        rates, rejected = uvloop.run(
            sustained_rate.measure(name, STORE, arguments.ttl or None, arguments.value_bytes, arguments.seconds)
        )
        sustained = statistics.fmean(rates[1:])
        stores[name] = {"keys_per_s": sustained, "periods": rates, "rejected": rejected}
        rows.append((name, f"{sustained:,.0f}", " ".join(f"{rate:,.0f}" for rate in rates), f"{rejected:,}"))
    document = {"version": kvclient.__version__, "machine": machine(), "ttl_s": arguments.ttl, "stores": stores}
    return Report(document, ("store", "sustained keys/s", "in each fifth", "rejected"), rows)


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    if arguments.rate_of:
        return _compare_rates(arguments)
    with running(3, STORE) as cluster:
        samples = uvloop.run(measure(arguments, cluster))
    last_third, rows = {}, []
    for name in ("writes_per_s", *MUST_NOT_RISE):
        values = [sample[name] for sample in samples[-len(samples) // 3 :]]
        mean, (rise, is_rising) = statistics.fmean(values), trend(values)
        last_third[name] = {"mean": mean, "rise": rise, "is_rising": is_rising}
        rows.append((name, f"{mean:,.0f}", f"{rise:+.0%}", "yes" if is_rising else "no"))
    document: dict[str, Any] = {"version": kvclient.__version__, "machine": machine()}
    document |= {"last_third": last_third, "samples": samples}
    if arguments.chart:
        runs = [document, arguments.beside] if arguments.beside else [document]
        arguments.chart.write_text(steady_state_chart.draw(runs), encoding="utf-8")
    rejected, failed = (sum(sample[name] for sample in samples) for name in ("rejected", "failed"))
    return Report(
        document,
        ("last third", "mean", "change", "upward trend"),
        rows,
        [f"{rejected:,} expiring writes were rejected, and {failed:,} other calls failed."],
        not failed and not any(last_third[name]["is_rising"] for name in MUST_NOT_RISE),
    )
