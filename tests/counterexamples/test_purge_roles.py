"""R254: a node that gets a role in the purge learns its keys at once, and one that loses a role drops their entries.

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
from support.fixed_schedules import Case, applied, both_ways, claim, write
from support.membership_changes import MembershipWorld, step_disk
from support.purge_steps import WINDOW_S
from support.world import World

from kvclient.wire.values import NO_BALLOT
from kvnode.config import Limits, StoreConfig
from kvnode.core import membership
from kvnode.core.purge_plan import has_value
from kvnode.core.ring import RingRecord, get_ring
from kvnode.server.repair.due_index import DueIndex
from kvnode.server.repair.index_pruner import IndexPruner
from kvnode.server.repair.purge_queue import PurgeQueue
from kvnode.server.repair.purge_roles import PurgeRoles
from kvnode.server.replica.register_cache import Registers
from scripts.harness.simulator.mutants import purge as mutants

YEAR_MS = 365 * 86_400_000
NO_WALKS = Limits(scan_pause_s=86_400.0)
BUDGET = StoreConfig("default", replicas=3, bytes_max=1 << 20, gc_grace_s=4)


def index_of(world: World, at: int) -> list[str]:
    return [name for name, _ in world.hosts[at].engine.scan_meta("due/")]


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
    world.run(4.3)
    claim(not has_value(world.register(new, "k").latest), "the expired value is still stored")


def a_primary_learns_the_keys_of_a_ring_that_it_passed_through() -> None:
    # A node loses a partition and gets it back without a tick in between, as one does that waits to replace a dead
    # node. A session is written meanwhile, which it takes for another node's.
    world, old = walked()
    ring = world.membership.ring
    write(world, b"v", move_primary(world), ttl_ms=YEAR_MS)
    change_ring(world, ring)
    world.run(1.0)
    claim(index_of(world, old), "the primary does not know the session")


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
    write(world, b"v", old, ttl_ms=YEAR_MS)
    step_disk(world, new)
    assert world.hosts[new].node.view.epoch == final.number
    assert world.hosts[new].engine.load(world.row_key("k")) is None
    world.run(0.5)
    world.release_disk(new)
    world.run(1.0)
    claim(index_of(world, new), "the primary does not know the session")


def only_ticks_follow_the_ring(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PurgeRoles, "on_adopted", lambda roles: None)


def walk_does_not_wait_for_the_disk(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Registers, "when_written", lambda registers, callback: callback())


def a_former_primary_drops_its_entry(prepare: Callable[[World, int], object]) -> None:
    world, old = walked()
    prepare(world, old)
    world.run(1.5)
    assert index_of(world, old)
    new = move_primary(world)
    world.run(1.0)
    claim(not index_of(world, old), "the former primary keeps its entry")
    assert index_of(world, new)


def a_former_primary_drops_the_entry_of_a_value() -> None:
    a_former_primary_drops_its_entry(lambda world, at: write(world, b"v", at, ttl_ms=YEAR_MS))


def a_former_primary_drops_the_entry_of_a_tombstone() -> None:
    a_former_primary_drops_its_entry(lambda world, at: applied(world, world.write("k", None, at)))


def a_former_primary_does_not_index_a_key_from_its_memory() -> None:
    # The primary keeps a key in memory, because it expires soon. The ring changes, and the pruner finds nothing.
    # The key is renewed for a year, and the former primary then checks it at its old expiry time.
    world, old = walked()
    write(world, b"v", old, ttl_ms=2000)
    world.run(0.2)
    new = move_primary(world)
    world.run(0.5)
    write(world, b"v", new, ttl_ms=YEAR_MS)
    world.run(2.0)
    claim(not index_of(world, old), "the former primary has indexed the key")


@pytest.mark.reaches("pruning-removes-entry")
def a_replica_drops_its_entry_when_the_primary_returns() -> None:
    world = World(3, store=BUDGET, limits=NO_WALKS)
    a, b, _c = world.owners("k")
    world.crash(a)
    write(world, b"v", b, ttl_ms=YEAR_MS)
    world.run(0.5)
    assert index_of(world, b)
    world.restart(a)
    world.run(1.0)
    claim(not index_of(world, b), "the replica keeps its entry")


@pytest.mark.patches
def a_replica_drops_the_entry_of_a_key_that_a_degraded_primary_purges() -> None:
    world = World(3, store=BUDGET, limits=NO_WALKS)
    a, b, _c = world.owners("k")
    with pytest.MonkeyPatch.context() as patch:  # b takes the place of the primary, which goes on working
        roles = world.hosts[b].node.background.purge._roles
        patch.setattr(roles, "_replaces_primary", lambda placement: True)
        write(world, b"v", a, ttl_ms=YEAR_MS)
        world.run(0.5)
        assert index_of(world, b)
        applied(world, world.delete("k", a, timeout_ms=100))
        world.run(WINDOW_S + 6.0)
    assert world.hosts[a].node.background.purge.purged == 1
    claim(not index_of(world, b), "the replica keeps its entry")


def a_start_drops_the_entries_that_no_row_needs() -> None:
    """Release 0.12 left such entries, and a crash can leave an entry without its pointer."""
    world = World(1, limits=NO_WALKS)
    write(world, b"v", 0, ttl_ms=YEAR_MS)
    write(world, b"v", 0, "permanent")
    world.run(0.2)
    needed, host = index_of(world, 0), world.hosts[0]
    index = DueIndex(host.engine, host.node.view)
    for number in range(300):
        index.add(world.row_key(f"gone{number}"), world.now_ms() + YEAR_MS, holds_value=number % 2 == 0)
    index.add(world.row_key("permanent"), world.now_ms() + YEAR_MS, holds_value=True)
    index.add_anchored(world.row_key("gone"), world.now_ms())
    without_pointer = f"due/value/{world.now_ms() + 2 * YEAR_MS:019}{world.row_key('k').decode('latin-1')}"
    host.engine.put_meta(without_pointer, b"", sync=True, callback=None)
    world.run()
    world.crash(0, keep_unsynced=1000)
    world.restart(0)
    world.run(1.0)
    claim(index_of(world, 0) == needed, "the index has other entries than that of the expiring value")


def pruning_waits_for_the_entries_that_are_on_their_way_to_the_disk() -> None:
    world = World(3, store=BUDGET, limits=NO_WALKS)
    a, b, c = world.owners("k")
    world.run(0.2)
    world.cut(a, b)
    write(world, b"v", c, ttl_ms=YEAR_MS)
    world.hold_disk(b)
    world.run(0.2)
    assert world.hosts[b].node.background.purge._queue._index.unwritten
    world.reconnect(a, b)
    world.run(0.3)
    world.release_disk(b)
    world.run(1.0)
    claim(not index_of(world, b), "the replica keeps its entry")


def pruning_begins_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(IndexPruner, "request", lambda pruner: setattr(pruner, "_is_requested", True))


def roles_are_never_lost(patch: pytest.MonkeyPatch) -> None:
    wait, is_responsible = PurgeQueue.wait, PurgeRoles.is_responsible

    def mutated(*arguments: object) -> None:
        patch.setattr(PurgeRoles, "is_responsible", lambda roles, key, holds_value: True)
        wait(*arguments)
        patch.setattr(PurgeRoles, "is_responsible", is_responsible)

    patch.setattr(PurgeQueue, "wait", mutated)


def entries_outlast_the_anchor(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PurgeQueue, "drop_entry", lambda queue, key: None)


def a_short_grace_period_leaves_no_entry() -> None:
    """The tombstone waits in memory for all of its grace period, so it never moves to its store's lane."""
    world = World(1, store=StoreConfig("default", replicas=1, gc_grace_s=1), limits=NO_WALKS)
    write(world, b"v", 0, ttl_ms=YEAR_MS)
    world.run(0.2)
    applied(world, world.write("k", None))
    world.run(4.0)
    assert world.hosts[0].node.background.purge.purged == 1
    claim(not index_of(world, 0), "the entry has outlasted its key")


CASES = [
    Case("R254", a_new_primary_frees_a_value_on_time, mutants.new_primary_waits_for_the_full_walk),
    Case("R254", a_primary_learns_the_keys_of_a_ring_that_it_passed_through, only_ticks_follow_the_ring),
    Case("R254", a_new_primary_learns_a_key_whose_row_is_on_its_way_to_the_disk, walk_does_not_wait_for_the_disk),
    Case("R254", a_former_primary_drops_the_entry_of_a_value, mutants.index_is_never_pruned),
    Case("R254", a_former_primary_drops_the_entry_of_a_tombstone, mutants.index_is_never_pruned),
    Case("R254", a_former_primary_does_not_index_a_key_from_its_memory, roles_are_never_lost),
    Case("R254", a_replica_drops_its_entry_when_the_primary_returns, mutants.index_is_never_pruned),
    Case("R254", a_replica_drops_the_entry_of_a_key_that_a_degraded_primary_purges, entries_outlast_the_anchor),
    Case("R254", a_start_drops_the_entries_that_no_row_needs, mutants.index_is_never_pruned),
    Case("R254", pruning_waits_for_the_entries_that_are_on_their_way_to_the_disk, pruning_begins_at_once),
    Case("R254", a_short_grace_period_leaves_no_entry, entries_outlast_the_anchor),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
