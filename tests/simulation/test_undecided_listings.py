"""A quorum scan reads a key again if a proposal may hide an acknowledged write, and only then (R71)."""

from __future__ import annotations

import asyncio

from simulation.test_confirmed_scans import filled, items
from simulation.test_hash_tags import PLAIN, client, scenario
from support.fixed_schedules import Case, both_ways, claim

from kvnode.server import messages as m
from scripts.harness.simulator.mutants import listings as mutants


@scenario(PLAIN)
async def the_coordinator_dies_before_its_commit(world, kv):
    # All replicas accept the new value, and the put is acknowledged.
    # Its coordinator dies, so the other two show the old value and agree on it.
    # Only their proposals tell another client's scan to read the key.
    await filled(kv, {"key": b"old"})
    async with client(world) as other:
        for host in world.hosts:
            host.node._table[m.Commits] = lambda link, commits: None
        await kv.put("key", b"new")
        world.crash(world.owners(b"default\0key")[0].index)
        await asyncio.sleep(0.01)
        listed = await items(other.store("default", consistency="quorum"))
    claim(listed == [("key", b"new")], f"a quorum scan gave {listed!r}")


test_rule_holds, test_mutant_breaks_it = both_ways(
    [Case("R71", the_coordinator_dies_before_its_commit, mutants.any_overwrite_counts_as_a_repeat)]
)
