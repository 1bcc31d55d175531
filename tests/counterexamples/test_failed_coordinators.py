"""A write reaches every healthy replica within ten seconds, even if its coordinator loses power (R185).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

from support.fixed_schedules import Case, both_ways, catch, claim, put, read_local, trio
from support.purge_steps import start_anti_entropy

from kvnode.server import messages as m
from scripts.harness.simulator.mutants import behind as mutants


def a_replica_that_learns_of_a_commit_passes_it_on() -> None:
    world, a, b, _c = trio(old=b"old")
    accepts = catch(world, m.Accept, target=b)
    put(world, b"new", a)
    accepts.stop()
    world.crash(a)
    world.restart(a)
    world.run(10.0)
    claim(read_local(world, b) == b"new", "a healthy replica lacks an acknowledged write")


def the_other_replicas_compare_after_a_quick_restart() -> None:
    world, a, b, c = trio(old=b"old")
    start_anti_entropy(world)
    world.hold_disk(a)
    catch(world, m.Entry, target=b)
    world.write("k", b"new", a)
    world.run()
    assert read_local(world, c) == b"new"
    world.crash(a)
    world.restart(a)
    world.run(10.0)
    claim(read_local(world, b) == b"new", "a healthy replica lacks a write that another has served")


CASES = [
    Case("R185", a_replica_that_learns_of_a_commit_passes_it_on, mutants.recovery_notifies_no_replica),
    Case("R185", the_other_replicas_compare_after_a_quick_restart, mutants.a_quick_restart_is_no_failure),
]

test_the_scenario_holds, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
