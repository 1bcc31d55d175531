"""Measure each mechanism that hides a slow node, by running its fault with and without it.

Three simulated nodes have the default settings, round trips of 0.8 ms and syncs of 0.5 ms. Two callers share one
client, and each makes one call after another. After a warm-up, one node has the fault for `--seconds`. The figures are
medians over the seeds. Time is simulated, so they do not depend on the machine, and they omit the cost in CPU time.

The mechanisms are patched out, which needs the pure Python build.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import product
from statistics import median
from typing import NamedTuple

from kvclient import Kv, KvError
from kvnode import is_compiled
from kvnode.config import StoreConfig, local
from kvnode.testing.simulation.loop import STEP_S
from kvnode.testing.simulation.network import SOCKET_BYTES
from kvnode.testing.simulation.world import SimWorld
from scripts.benchmarks.command import Report, UsageError, number, options, some_of
from scripts.benchmarks.common import progress, quantile_ms
from scripts.harness.simulator.patching import Patcher

CALLERS = 2
KEYS = 200
WARM_UP_S = 3.0
"""Long enough for each node to have measured the hedge delay of its strong reads."""
CLIENT, SICK = "client", "n3"


async def _hang_disk(world: SimWorld) -> None:
    world.host(SICK).disk.is_stalled = True


async def _throttle(world: SimWorld) -> None:
    """Let the node run for 30 ms in about 100, as a CPU quota does."""
    rng, index = world.stream("pauses"), world.host(SICK).index
    while True:
        world.pause(index)
        await asyncio.sleep(0.07 * rng.uniform(0.5, 1.5))
        world.resume(index)
        await asyncio.sleep(0.03)


async def _lose_packets(world: SimWorld) -> None:
    for peer in ("n1", "n2"):
        world.network.wire(SICK, peer).loss = world.network.wire(peer, SICK).loss = 0.01


async def _delay_replies(world: SimWorld) -> None:
    world.network.wire(SICK, CLIENT).latency_s += 0.1


class Case(NamedTuple):
    """The function that triggers a mechanism, and the fault and the call that the mechanism is for."""

    trigger: str
    fault: Callable[[SimWorld], Coroutine[None, None, None]]
    call: Callable[[Kv, str], Awaitable[object]]


CASES = {
    "stand-ins": Case(
        "kvnode.server.coordinator.eventual.replication.Replication.tick",
        _hang_disk,
        lambda kv, key: kv.store("counters").add(key, 1),
    ),
    "busy": Case(
        "kvnode.server.cluster.peers.busy_nodes",
        _throttle,
        lambda kv, key: kv.put(key, 1, consistency="quorum"),
    ),
    "missed-reads": Case(
        "kvnode.core.health_table.HealthTable.on_missed_reads",
        _lose_packets,
        lambda kv, key: kv.get(key, consistency="strong"),
    ),
    "ejection": Case("kvclient.net.connections.hedging.Outlier.strike", _delay_replies, lambda kv, key: kv.get(key)),
}
OPTIONS = options(
    mechanisms=some_of(CASES), seconds=number(10.0, "duration of the fault", 0.5), seeds=number(3, "number of seeds")
)


async def _load(world: SimWorld, kv: Kv, case: Case, seconds: float) -> dict[str, float]:
    rng, now = world.stream("callers"), world.loop.time
    times_s: list[float] = []
    failed = 0

    async def caller(until_s: float) -> None:
        nonlocal failed
        while (began_s := now()) < until_s:
            try:
                await case.call(kv, f"k{rng.randrange(KEYS)}")
            except KvError:
                failed += 1
            times_s.append(now() - began_s)

    await asyncio.gather(*[caller(now() + seconds) for _ in range(CALLERS)])
    per_s = (len(times_s) - failed) / seconds
    return {"calls/s": per_s, "p99 ms": quantile_ms(times_s, 0.99), "max ms": 1e3 * max(times_s), "failed": failed}


def simulate(case: Case, seconds: float, seed: int) -> dict[str, float]:
    """Run one case on a new cluster, and return the figures of the calls that began during the fault."""
    # The stand-ins and the busy nodes are mechanisms of the eventual write, which needs a number for `w`.
    stores = {"default": StoreConfig(w=1), "counters": StoreConfig(type="counter", w=1)}
    world = SimWorld(seed, replace(local(3), stores=stores), fifo=True)
    world.loop.step_s, world.network.socket_bytes = STEP_S, SOCKET_BYTES  # the seed would otherwise choose them
    figures: dict[str, float] = {}

    async def work(kv: Kv) -> None:
        await _load(world, kv, case, WARM_UP_S * world.rng.uniform(1, 1.3))  # varies the time since a heartbeat
        world.spawn("fault", partial(case.fault, world))
        figures.update(await _load(world, kv, case, seconds))

    with closing(world):
        for host in world.hosts:
            world.start(host.index)
        world.run(world.serving())
        world.run(world.run_client(CLIENT, work))
    return figures


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    if is_compiled():
        raise UsageError("compiled code cannot be patched: run this benchmark with the pure Python build in .venv-dev")
    rows: list[dict[str, object]] = []
    for name, state in product(arguments.mechanisms, ("on", "off")):
        with Patcher() as patch:
            if state == "off":
                patch.setattr(CASES[name].trigger, lambda *_, **__: 0)
            runs = [simulate(CASES[name], arguments.seconds, seed) for seed in range(arguments.seeds)]
        progress(f"{name} {state}: {[round(each['calls/s']) for each in runs]} calls/s")
        medians = {figure: round(median(each[figure] for each in runs)) for figure in runs[0]}
        rows.append({"mechanism": name, "state": state, **medians})
    return Report(rows, list(rows[0]), [tuple(row.values()) for row in rows])
