"""Restoring an old copy of one node's data directory would lose acknowledged writes, so peers reject it (R1, R44).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from simulation.small import put, read, run, start_world
from support.fixed_schedules import Case, both_ways, claim

from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import durability

Between = Callable[[SimWorld], Awaitable[None]]


def acknowledged_after_the_backup(between: Between) -> None:
    """n1 and n2 acknowledge a write while n3 is down. n1 is restored to an earlier state, and then n2 crashes."""
    world = start_world()

    async def main() -> None:
        await world.serving()
        await between(world)
        backup = world.hosts[0].backup()
        world.crash(2)
        await put(world, "k", "acknowledged")
        await asyncio.sleep(1.5)
        world.crash(0)
        world.hosts[0].restore(backup)
        world.start(0)
        await world.serving(0)
        if world.hosts[0].is_up:
            world.crash(1)
        world.start(2)
        await world.serving(2)
        await asyncio.sleep(3)
        claim(await read(world, "k") == "acknowledged", "an acknowledged write is lost")
        assert "restored from a backup" in str(world.hosts[0].death)

    run(world, main())


async def idle(world: SimWorld) -> None:
    """Take the backup a while after the last write."""
    await asyncio.sleep(3)


async def writes(world: SimWorld) -> None:
    """Take the backup during writes, just after the latest generation update."""
    for number in range(5):
        await put(world, "k", number)
        await asyncio.sleep(0.3)


def a_backup_taken_while_idle_is_rejected() -> None:
    acknowledged_after_the_backup(idle)


def a_backup_taken_during_writes_is_rejected() -> None:
    acknowledged_after_the_backup(writes)


CASES = [
    Case("R1, R44", a_backup_taken_while_idle_is_rejected, durability.stale_data_directory_is_not_detected),
    Case("R1, R44", a_backup_taken_during_writes_is_rejected, durability.stale_data_directory_is_not_detected),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
