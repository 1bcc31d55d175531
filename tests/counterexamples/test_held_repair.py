"""Hints and anti-entropy would each repair a replica that is meant to stay stale (R182)."""

from __future__ import annotations

from support.fixed_schedules import Case, both_ways, claim, read_local, write
from support.world import World

from scripts.harness.simulator.mutants import held_repair


def a_replica_stays_stale_while_repair_is_held() -> None:
    world = World(3, is_repair_held=True)
    a, _, c = world.owners("k")
    write(world, b"old", a, w=3)
    world.crash(c)
    write(world, b"new", a)
    world.restart(c)
    for host in world.hosts:
        host.node.background.anti_entropy.start()
    world.run(40.0)
    claim(read_local(world, c) == b"old", "a replica is repaired without a read")


CASES = [
    Case("R182", a_replica_stays_stale_while_repair_is_held, held_repair.hints_ignore_the_hold),
    Case("R182", a_replica_stays_stale_while_repair_is_held, held_repair.anti_entropy_ignores_the_hold),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
