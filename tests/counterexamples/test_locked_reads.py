"""A lock's holder reads what the previous holder has written, also if its client reads one replica (R261)."""

from __future__ import annotations

import asyncio

from simulation.small import CONFIG, inside
from support.fixed_schedules import Case, both_ways, claim

import kvclient
from kvnode.testing.simulation.world import SimWorld
from scripts.harness.simulator.mutants import locks


def without_repair() -> SimWorld:
    world = SimWorld(1, CONFIG)
    world.is_repair_held = True
    for host in world.hosts:
        world.start(host.index)
    world.run(world.serving())
    return world


async def set_isolated(world: SimWorld, name: str, *, is_isolated: bool) -> None:
    for other in (host.name for host in world.hosts if host.name != name):
        world.network.wire(other, name).is_refused = is_isolated
        world.network.wire(name, other).is_refused = is_isolated
        world.network.reset(other, name)
    await asyncio.sleep(3)


@inside(without_repair)
async def the_next_holder_reads_a_write_that_one_replica_has_missed(world: SimWorld) -> None:
    # The first holder writes while the key's first replica is cut off, so only the other two have the value.
    # Then that replica returns, but no hint or repair reaches it.
    # The next holder is another client, whose `w=1` would let a read ask only that replica.
    lagging = world.owners(b"default\0stock")[0].name
    await set_isolated(world, lagging, is_isolated=True)
    async with kvclient.connect(world.addresses) as first, first.lock("locks/stock", ttl=60):
        await first.put("stock", 9)
    await set_isolated(world, lagging, is_isolated=False)
    async with kvclient.connect(world.addresses, w=1) as second, second.lock("locks/stock", ttl=60):
        item = await second.get("stock")
    claim(item and item.value == 9, "the holder's read is stale")


test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(
    [Case("R261", the_next_holder_reads_a_write_that_one_replica_has_missed, locks.holder_reads_one_replica)]
)
