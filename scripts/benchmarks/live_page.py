"""Measure the CPU time of the gateway's live page, as a share of that of three nodes at full load.

The difference between two runs is smaller than their noise, so the page's work is measured by itself. The load bypasses
the gateway, whose whole CPU time therefore counts. The nodes' cost of a status request is measured after the load.
"""

from __future__ import annotations

import argparse
import asyncio
import random

import httpx
import psutil
import uvloop

from kvnode.local import statefile
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, listed, number, options
from scripts.benchmarks.common import cpu_s
from scripts.benchmarks.load import closed_loop

WORKERS = 64
STATUS_REQUESTS = 200
OPTIONS = options(
    seconds=number(30.0, "seconds of load", 0.5), pages=number(1, "number of open pages") | {"choices": range(1, 17)}
)


async def measure(cluster: BenchCluster, seconds: float, pages: int) -> dict[str, float]:
    """Return the milliseconds of CPU time per second of each part, and the page's share."""
    state, updates = statefile.running(cluster.directory), 0
    assert state.gateway is not None
    gateway = psutil.Process(state.gateway.pid)

    async def watch() -> None:
        nonlocal updates
        while True:
            async with http.stream("GET", f"{cluster.config.gateway.url}/live/events") as stream:
                async for line in stream.raise_for_status().aiter_lines():
                    updates += line == "event: state"

    async def request(rng: random.Random, key: str) -> None:
        await kv.put(key, bytes(100))
        await kv.get(key)

    async with cluster.connect() as kv, httpx.AsyncClient(timeout=30, trust_env=False) as http:
        async with asyncio.TaskGroup() as group:
            watching = [group.create_task(watch()) for _ in range(pages)]
            await closed_loop([request] * WORKERS, 0.5, keys=10_000)  # the pages connect meanwhile
            updates, gateway_s, nodes_s = 0, cpu_s(gateway), cluster.cpu_s()
            await closed_loop([request] * WORKERS, seconds, keys=10_000, warm_up=False)
            gateway_s, nodes_s = cpu_s(gateway) - gateway_s, cluster.cpu_s() - nodes_s
            for task in watching:
                task.cancel()
        before_s = cluster.cpu_s()
        for _ in range(STATUS_REQUESTS):
            await kv.status()
        status_s = (cluster.cpu_s() - before_s) / STATUS_REQUESTS * updates / pages
    used_s = {"nodes": nodes_s, "nodes_for_page": status_s, "gateway": gateway_s}
    figures = {f"{name}_ms_per_s": each_s / seconds * 1e3 for name, each_s in used_s.items()}
    return figures | {"page_percent": (gateway_s + status_s) / nodes_s * 100}


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    with running(with_gateway=True) as cluster:
        return listed(uvloop.run(measure(cluster, arguments.seconds, arguments.pages)))
