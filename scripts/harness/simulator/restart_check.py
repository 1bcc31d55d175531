"""The last check of a run: kill nodes after a write, and query them as soon as they serve again (R65).

All faults have ended, and each write has time to reach every replica, so even an eventual call must follow it.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

import kvclient
from kvnode.testing.checker.guarantees import violations
from kvnode.testing.checker.rules import ExtraRule, Setup
from kvnode.testing.simulation.clocks import WALL_EPOCH_MS
from kvnode.testing.simulation.loop import EPOCH_S
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.promise_workload import PromiseWorkload, Step
from scripts.harness.simulator.nemesis import Nemesis
from scripts.harness.simulator.violation import fail_check

TIMEOUT_S: Final = 10.0
PROPAGATION_S: Final = 1.0
"""Time within which all replicas learn of a write when there are no faults."""
_KEYS: Final = ("r-new", "r-old", "r-gone")
_RULE: Final = ExtraRule("restart", "A call through a restarted node follows earlier writes.", lambda a, b: True)


async def check_restart(world: SimWorld, nemesis: Nemesis) -> None:
    """Write, kill and restart one node or all, and read and write again. Raises Violation."""
    rng = world.stream("revival")
    workload = PromiseWorkload(world.loop.time, WALL_EPOCH_MS / 1000 - EPOCH_S, rng, len(world.members))

    async def call(steps: list[Step], kv: kvclient.Kv, keys: tuple[str, ...] = _KEYS) -> None:
        for key, step in zip(keys, steps, strict=True):
            if error := (await workload.call(kv, "", key, step, TIMEOUT_S)).error:
                fail_check("request fails after a restart", error)

    killed = world.members if rng.random() < 0.5 else [rng.choice(world.members)]
    await world.run_client("first writer", partial(call, [Step("put"), Step("put", "default")], keys=_KEYS[1:]))
    await asyncio.sleep(rng.choice((0.0, 3.0)))  # after a few seconds, commit notifications are on disk
    await world.run_client("writer before the kill", partial(call, [Step("put"), Step("put"), Step("delete")]))
    await asyncio.sleep(PROPAGATION_S)
    for host in killed:
        world.crash(host.index, keep_unsynced=rng.choice((None, 0)))
    for host in killed:
        nemesis.start(host.index)
    await world.serving()
    for host in killed:
        await world.run_client_at(host, f"reader at restarted {host.name}", partial(call, [Step("get", "default")] * 3))
    await world.run_client_at(killed[0], "writer after the kill", partial(call, [Step("put", "default")] * 3))
    await asyncio.sleep(PROPAGATION_S)
    await world.run_client("reader after the kill", partial(call, [Step("get")] * 3))
    for finding in violations(workload.log.operations, Setup(extra_rules=(_RULE,))):
        fail_check(finding.checker, f"key '{finding.key}': {finding.message}", map(str, finding.evidence))
