"""Measure the cost of health monitoring, and then count the degraded reports of a healthy cluster at full load.

Monitoring costs the same at any load, so the whole CPU time of a node that serves a trickle of requests, and therefore
probes at the full rate, is an upper bound.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
from contextlib import suppress
from time import perf_counter as now

import uvloop

import kvclient
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, listed, number, options
from scripts.benchmarks.degraded import capacity
from scripts.benchmarks.impaired import kvnode_requests
from scripts.benchmarks.load import WARM_UP_S

OPTIONS = options() | {"degraded_soak": number(None, "duration of the full load", 0.5) | {"metavar": "SECONDS"}}
_IDLE_S = 10.0


async def _measure(cluster: BenchCluster, seconds: float) -> dict[str, float]:
    async with kvclient.connect(cluster.seeds) as kv:
        await asyncio.sleep(WARM_UP_S)
        before, began_s = await kv.status(), now()
        for turn in itertools.takewhile(lambda _: now() < began_s + _IDLE_S, itertools.count()):
            await asyncio.gather(*(kv.get(f"key{turn}-{at}") for at in range(2 * len(before))))
            await asyncio.sleep(0.2)
        after = await kv.status()
        idle = max(after[name]["cpu_s"] - before[name]["cpu_s"] for name in after) / (now() - began_s)
        delays_ms = [0.0]
        loading = asyncio.create_task(capacity(kvnode_requests(kv), seconds))
        while not loading.done():
            await asyncio.wait([loading], timeout=1.0)
            with suppress(KeyError):  # a node did not reply in time
                delays_ms += [max(node["delays_ms"].values()) for node in (await kv.status()).values()]
        reports = sum(node["times_degraded"] for node in (await kv.status()).values())
    return {
        "cpu_percent_at_most": 100 * idle,
        "seconds_at_full_load": seconds,
        "requests_per_s": loading.result(),
        "longest_delay_ms": max(delays_ms),
        "degraded_reports": reports,
    }


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    with running() as cluster:
        return listed(uvloop.run(_measure(cluster, arguments.degraded_soak)))
