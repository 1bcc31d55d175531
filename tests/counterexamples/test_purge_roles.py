"""R254: a node that gets a role in the purge learns its keys at once, and one that loses a role drops their entries.

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
from support.fixed_schedules import Case, applied, both_ways, claim, write
from support.membership_changes import MembershipWorld, step_disk
from support.purge_steps import has_value, indexed
from support.world import World

from kvclient.wire.values import NO_BALLOT
from kvnode.config import Limits, StoreConfig
from kvnode.core import membership
from kvnode.core.ring import RingRecord, get_ring
from kvnode.server.repair.purge.reminders import Reminders
from scripts.harness.simulator.mutants import purge as mutants

DAY_MS = 86_400_000
NO_WALKS = Limits(scan_pause_s=86_400.0)
BUDGET = StoreConfig("default", replicas=3, bytes_max=1 << 20, gc_grace_s=4)
REBUILD_S = 3.0


def walked() -> tuple[MembershipWorld, int]:
    """Return a world whose nodes have finished their first walk, and the primary of "k"."""
    world = MembershipWorld(limits=NO_WALKS)
    world.run(4.5)
    return world, world.owners("k")[0]


def change_ring(world: MembershipWorld, ring: RingRecord) -> None:
    """Pass through the joint ring at once, which is possible because each of the three nodes has all keys."""
    joint = membership.begin_change(world.membership, ring, {})
    world.adopt(joint, 0, 1, 2)
    world.adopt(membership.finish_change(joint, NO_BALLOT), 0, 1, 2)


def move_primary(world: MembershipWorld) -> int:
    """Change the ring so that another of the three nodes is the primary of "k", and return that node."""
    epoch, partition = world.membership, int.from_bytes(world.row_key("k")[:2], "big")
    first = get_ring(epoch.ring.nodes, epoch.ring.partitions).preference[partition][0]
    rings = (tuple(node._replace(place=f"{node.id}/{n}") for node in epoch.ring.nodes) for n in itertools.count())
    nodes = next(each for each in rings if get_ring(each, epoch.ring.partitions).preference[partition][0] != first)
    change_ring(world, epoch.ring._replace(nodes=nodes))
    return world.hosts[0].node.view.of_key(world.row_key("k")).owners[0]


def a_new_primary_frees_a_value_on_time() -> None:
    world, old = walked()
    write(world, b"v", old, ttl_ms=4000)
    world.run(0.2)
    new = move_primary(world)
    world.run(5.0)
    claim(not has_value(world, new), "the expired value is still stored")


def a_primary_learns_the_keys_of_a_ring_that_it_passed_through() -> None:
    # A node loses a partition and gets it back without a tick in between, as one does that waits to replace a dead
    # node. A session is written meanwhile, which it takes for another node's.
    world, old = walked()
    ring = world.membership.ring
    write(world, b"v", move_primary(world), ttl_ms=DAY_MS)
    change_ring(world, ring)
    world.run(REBUILD_S)
    claim(indexed(world, old), "the primary does not know the session")


def a_new_primary_learns_a_key_whose_row_is_on_its_way_to_the_disk() -> None:
    # The final ring is being synced when a session arrives, so its row joins the next group commit. That one is slow.
    world, old = walked()
    first = world.membership.ring
    new = move_primary(world)
    second = world.membership.ring
    change_ring(world, first)
    world.run(11.0)
    joint = membership.begin_change(world.membership, second, {})
    world.adopt(joint, 0, 1, 2)
    world.hold_disk(new)
    world.adopt(final := membership.finish_change(joint, NO_BALLOT), new)
    step_disk(world, new)
    write(world, b"v", old, ttl_ms=DAY_MS)
    step_disk(world, new)
    assert world.hosts[new].node.view.epoch == final.number
    assert world.hosts[new].engine.load(world.row_key("k")) is None
    world.run(0.5)
    world.release_disk(new)
    world.run(REBUILD_S)
    claim(indexed(world, new), "the primary does not know the session")


def a_former_primary_drops_its_entry(prepare: Callable[[World, int], object]) -> None:
    world, old = walked()
    prepare(world, old)
    world.run(2.5)
    assert indexed(world, old)
    new = move_primary(world)
    world.run(REBUILD_S)
    claim(not indexed(world, old), "the former primary keeps its entry")
    assert indexed(world, new)


def a_former_primary_drops_the_entry_of_a_value() -> None:
    a_former_primary_drops_its_entry(lambda world, at: write(world, b"v", at, ttl_ms=DAY_MS))


def a_former_primary_drops_the_entry_of_a_tombstone() -> None:
    a_former_primary_drops_its_entry(lambda world, at: applied(world, world.write("k", None, at)))


def a_former_primary_does_not_index_a_key_from_its_memory() -> None:
    # The primary keeps a key in memory, because it expires soon. The ring changes, and the disk has no entry to remove.
    # The key is renewed for a year, and the former primary then checks it at its old expiry time.
    world, old = walked()
    write(world, b"v", old, ttl_ms=2000)
    world.run(0.2)
    new = move_primary(world)
    world.run(0.5)
    write(world, b"v", new, ttl_ms=DAY_MS)
    world.run(5.0)
    claim(not indexed(world, old), "the former primary has indexed the key")


@pytest.mark.reaches("due-index-rebuilt")
def a_replica_drops_its_entry_when_the_primary_returns() -> None:
    world = World(3, store=BUDGET, limits=NO_WALKS)
    a, b, _c = world.owners("k")
    world.crash(a)
    write(world, b"v", b, ttl_ms=DAY_MS)
    world.run(6.0)
    assert indexed(world, b)
    world.restart(a)
    world.run(REBUILD_S)
    claim(not indexed(world, b), "the replica keeps its entry")


def a_start_drops_the_entries_that_no_row_needs() -> None:
    """Release 0.13 had other lanes and pointers, and a restart adds every key again."""
    world = World(1, limits=NO_WALKS)
    write(world, b"v", 0, ttl_ms=DAY_MS)
    host, gone, due = world.hosts[0], world.row_key("gone"), f"{world.now_ms() + DAY_MS:019}"
    host.node.background.purge.index.add(gone, world.now_ms() + DAY_MS)
    former = {
        f"due/value/{due}{gone.decode('latin-1')}": b"",
        f"due/key/{gone.decode('latin-1')}": f"due/value/{due}".encode(),
        f"due/grace/default\0{due}3": len(gone).to_bytes(2) + gone,
        f"due/grace/\0{due}3": len(gone).to_bytes(2) + gone,
    }
    for name, value in former.items():
        host.engine.put_meta(name, value, sync=True, callback=None)
    world.run(1.5)
    world.crash(0, keep_unsynced=1000)
    world.restart(0)
    world.run(6.0)
    entries = [packed for _, packed in world.hosts[0].engine.scan_meta("due/")]
    claim([packed[2:] for packed in entries] == [world.row_key("k")], "the index has more than the expiring value")


def every_replica_is_a_purger(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Reminders, "is_purger", lambda reminders, placement: placement.is_local)


CASES = [
    Case("R254", a_new_primary_frees_a_value_on_time, mutants.new_primary_waits_for_the_full_walk),
    Case(
        "R254", a_primary_learns_the_keys_of_a_ring_that_it_passed_through, mutants.new_primary_waits_for_the_full_walk
    ),
    Case(
        "R254",
        a_new_primary_learns_a_key_whose_row_is_on_its_way_to_the_disk,
        mutants.new_primary_waits_for_the_full_walk,
    ),
    Case("R254", a_former_primary_drops_the_entry_of_a_value, mutants.index_is_never_pruned),
    Case("R254", a_former_primary_drops_the_entry_of_a_tombstone, mutants.index_is_never_pruned),
    Case("R254", a_former_primary_does_not_index_a_key_from_its_memory, every_replica_is_a_purger),
    Case("R254", a_replica_drops_its_entry_when_the_primary_returns, mutants.index_is_never_pruned),
    Case("R254", a_start_drops_the_entries_that_no_row_needs, mutants.index_is_never_pruned),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
