"""What the live page costs: its processor time as a part of that of three nodes at full load.

The difference between two runs would drown in their noise, so the page's work is measured by itself.  The load goes
straight to the nodes: all that the gateway uses meanwhile counts as the page's.  What a node spends on a look is
measured right after the load, over many looks, and includes whatever else it does in that time.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
from pathlib import Path

import httpx
import psutil  # type: ignore[import-untyped]

import kvclient
from kvnode import config as configuration
from kvnode.local import daemon, plan, statefile

sys.path.insert(0, str(Path(__file__).parents[1]))

from scripts.measuring import cpu_s

WORKERS = 64
LOOKS = 200


async def measure(url: str, state: statefile.State, seconds: float, pages: int) -> None:
    """Load the cluster while so many pages are open, and print who has used what."""
    assert state.gateway is not None
    gateway, nodes = psutil.Process(state.gateway.pid), [psutil.Process(node.pid) for node in state.nodes]
    states = 0

    async def watch() -> None:
        nonlocal states
        while True:
            async with http.stream("GET", f"{url}/live/events") as stream:
                async for line in stream.raise_for_status().aiter_lines():
                    states += line == "event: state"

    async def work() -> None:
        while True:
            await kv.put(key := f"k{random.randrange(10_000)}", bytes(100))
            await kv.get(key)

    async with kvclient.connect([node.address for node in state.nodes]) as kv, httpx.AsyncClient(timeout=30) as http:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(job()) for job in [watch] * pages + [work] * WORKERS]
            await asyncio.sleep(3)
            states, gateway_s, nodes_s = 0, cpu_s(gateway), sum(map(cpu_s, nodes))
            await asyncio.sleep(seconds)
            gateway_s, nodes_s = cpu_s(gateway) - gateway_s, sum(map(cpu_s, nodes)) - nodes_s
            for task in tasks:
                task.cancel()
        before_s = sum(map(cpu_s, nodes))
        for _ in range(LOOKS):
            await kv.status()
        looks_s = (sum(map(cpu_s, nodes)) - before_s) / LOOKS * states / pages
    for what, used_s in (("nodes at full load", nodes_s), ("the gateway", gateway_s), ("looks, in nodes", looks_s)):
        print(f"{what:20}{used_s / seconds * 1e3:8.1f} ms of CPU a second")
    print(f"{'the page costs':20}{(gateway_s + looks_s) / nodes_s:8.2%}")


def main() -> None:
    """Measure on a cluster of its own."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=30, help="of load (default: 30)")
    parser.add_argument("--pages", type=int, choices=range(1, 17), default=1, metavar="1..16", help="that are open")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        config = plan.on_free_ports(configuration.local(3, Path(directory) / "cluster"))
        with daemon.cluster(config, with_gateway=True) as state:
            asyncio.run(measure(config.gateway.url, state, options.seconds, options.pages))


if __name__ == "__main__":
    main()
