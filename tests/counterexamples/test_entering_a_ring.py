"""A node that crashes, or has writes in flight, while it enters a ring loses nothing and keeps nothing stale (R42-R44).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import itertools
from unittest.mock import patch

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, isolated, read_local, settle, write
from support.membership_changes import MembershipWorld, four, stall_before_activation, step_disk

from kvnode.config import Limits, StoreConfig
from kvnode.core import membership
from kvnode.core.hint_queue import HintQueues
from kvnode.server import messages as m
from kvnode.server.cluster.identity import ProcessIdentity
from kvnode.server.coordinator.hints.store import HintStore
from kvnode.server.storage import group_commit
from scripts.harness.simulator.mutants import membership as mutants


def full_groups():
    """Give every row a group commit of its own. On a slow disk, a group can fill up between any two rows."""
    return patch.object(group_commit, "GROUP_ROWS_MAX", 1)


def leave_and_return(world: MembershipWorld, a: int, b: int, c: int, d: int) -> None:
    """Replace the isolated node `c` by `d`, and begin the opposite change."""
    world.exchange(c, d, a, b, d)
    settle(world)
    world.end()
    world.exchange(d, c, a, b, d)


@pytest.mark.patches
def the_only_copy_of_a_write_survives_the_removal_of_old_rows() -> None:
    """R42: the returning node is killed after each of its disk writes in turn."""
    for steps in itertools.count():
        world, a, b, c, d = four()
        with isolated(world, c), full_groups():
            write(world, b"new", c, w=1)
            leave_and_return(world, a, b, c, d)
            stall_before_activation(world, c, world.membership)
            for _ in range(steps):
                step_disk(world, c)
                world.run(0.005)  # the removal pauses while groups are queued
            has_entered = world.hosts[c].node.view.is_active
            world.crash(c, keep_unsynced=100)
            world.restart(c)
        world.run(3.0)
        claim(read_local(world, c) == b"new", "a write was lost")
        if has_entered:
            return


def an_old_delta_does_not_come_back() -> None:
    """R42, R95: the row holds only an eventual write, which is kept, so its delta would still match it."""
    world = MembershipWorld()
    a, b, c = world.owners("k")
    write(world, b"x" * 2000, c, w=3)
    accepts = catch(world, m.Accept, source=c)
    world.delete("k", c)
    world.run()
    accepts.stop()
    with isolated(world, c):
        world.crash(c)
        world.restart(c)
        assert world.hosts[c].node.registers.deltas.held
        leave_and_return(world, a, b, c, 3)
        world.adopt(world.membership, c)
        world.run(1.0, until=lambda: world.hosts[c].node.view.is_active)
        world.crash(c)
        world.restart(c)
        claim(not world.register(c, "k").latest.accepted_ballot, "a proposal of an earlier ring came back")


def an_old_row_that_is_still_queued_is_removed() -> None:
    """R42: the node skips the rings without it, and receives a key's first record while it stores the new ring."""
    world = MembershipWorld()
    a, b, c = world.owners("k")
    late = catch(world, m.Accept, m.PrepareBatch, target=c)
    world.put("k", b"old", a)
    world.run()
    late.stop()
    row = world.register(a, "k").latest
    with isolated(world, c):
        leave_and_return(world, a, b, c, 3)
        world.hold_disk(c)
        world.adopt(world.membership, c)
        step_disk(world, c)
        world.hosts[c].node.registers.commit(world.row_key("k"), row.committed_ballot, row.committed)
        step_disk(world, c)
        assert world.hosts[c].node.view.membership == world.membership
        world.run(0.5)
        world.release_disk(c)
        world.run(1.0)
        assert world.hosts[c].node.view.is_active
        claim(not world.register(c, "k").latest.committed_ballot, "a row of an earlier ring was kept")


def restarted_holder(*, is_full: bool) -> tuple[MembershipWorld, int]:
    """Return a world, and a node that has restarted as the new replica of "k" with a hint for the dead one."""
    world = MembershipWorld(2, store=StoreConfig("default", replicas=1))
    (owner,) = world.owners("k")
    holder = 1 - owner
    world.crash(owner)
    write(world, b"v", holder, w=0)
    ring = membership.begin_leave(world.membership, world.config.nodes[owner].id, is_dead=True, accepts_loss=True)
    stall_before_activation(world, holder, ring)
    world.crash(holder)
    world.restart(holder)
    world.hosts[holder].engine.writable = not is_full
    world.run(1.0)
    return world, holder


def a_stored_hint_waits_until_its_holder_has_entered(*, is_full: bool = False) -> None:
    """R43: the hint is the only copy of the write."""
    world, holder = restarted_holder(is_full=is_full)
    world.hosts[holder].engine.writable = True
    world.end()
    claim(world.read("k", holder) == b"v", "a write was lost")
    assert not list(world.hosts[holder].engine.scan_meta("hint/"))


def a_stored_hint_waits_for_disk_space() -> None:
    a_stored_hint_waits_until_its_holder_has_entered(is_full=True)


def a_hint_waits_for_room_in_the_queue_of_the_new_replica(*, restarts: bool = False) -> None:
    """R43: the new replica is down, and its queue is at `hint_bytes_max`."""
    world = MembershipWorld(store=StoreConfig("default", replicas=1), limits=Limits(hint_bytes_max=4000))
    dead, holder, down = range(3)
    keys = []
    for owner in (dead, down):
        world.crash(owner)
        keys += [key for key in map(str, range(90)) if world.owners(key) == (owner,)][:10]
    for key in keys:
        write(world, b"v" * 260, holder, key, w=0)
    ring = membership.begin_leave(world.membership, world.config.nodes[dead].id, is_dead=True, accepts_loss=True)
    stall_before_activation(world, holder, ring)
    if restarts:
        world.crash(holder)
        world.restart(holder)
    world.release_disk(holder)
    world.run(1.0)
    world.restart(down)
    world.adopt(ring, down)
    world.end()
    world.run(5.0)
    claim(all(world.read(key, holder) for key in keys), "a write was lost")


def a_stored_hint_waits_for_room_in_the_queue_of_the_new_replica() -> None:
    a_hint_waits_for_room_in_the_queue_of_the_new_replica(restarts=True)


def test_a_waiting_hint_is_counted_and_expires() -> None:
    world, holder = restarted_holder(is_full=True)
    assert world.hosts[holder].node.hints.stats()["hints"] == 1
    world.set_clock(holder, 4 * 3_600_000)
    world.run(1.0)
    assert not world.hosts[holder].node.hints.has_pending


def test_a_stored_hint_keeps_its_write_although_new_hints_have_filled_the_queues() -> None:
    world = MembershipWorld(2, store=StoreConfig("default", replicas=1))
    (owner,) = world.owners("k")
    world.crash(owner)
    write(world, b"v", 1 - owner, w=0)
    host, queues = world.hosts[1 - owner], HintQueues([owner], 10_000, 1)
    queues.enqueue(owner, world.row_key("new"), 0)
    rows = HintStore(host.node.view.names, host.engine)
    rows.begin_loading()
    rows.load(queues, lambda key: True)
    assert queues.by_node[owner].contains(world.row_key("k"))


def test_waiting_hints_do_not_hold_up_those_behind_them() -> None:
    world, holder = restarted_holder(is_full=True)
    rows, redirected = world.hosts[holder].node.hints._rows, []
    ((key, hint),) = rows.orphans.values()
    rows.orphans = {str(number): (b"waits", hint) for number in range(300)} | rows.orphans
    for _ in range(2):
        rows.redirect_orphans(lambda each, hint: each == key, lambda each, entry: redirected.append(each))
    assert redirected == [key]


def test_a_waiting_hint_outlives_a_hint_for_a_new_node_of_the_same_name() -> None:
    world, holder = restarted_holder(is_full=True)
    node = world.hosts[holder].node
    namesake = node.view.index_of(world.config.nodes[1 - holder].id)
    node.hints._rows.put(namesake, world.row_key("k"), world.now_ms(holder))
    node.hints._rows.remove(namesake, world.row_key("k"))
    world.hosts[holder].engine.writable = True
    world.end()
    assert world.read("k", holder) == b"v"


@pytest.mark.patches
@pytest.mark.parametrize("steps", range(6))
def test_a_replacement_is_not_held_to_the_generation_of_the_lost_directory(steps: int) -> None:
    """R44: a peer crashes while it records the new directory's id."""
    world, a, _, c, _ = four()
    name, identities = world.config.nodes[c].id, world.hosts[a].node.identities
    identities.on_generation(name, identities._bindings[name].process, 500)
    identities.tick(1e9)
    world.crash(c)
    world.run()
    old = world.candidate(c)
    new = membership.Candidate(old.node._replace(node_id=777), old.address)
    with full_groups():
        stall_before_activation(world, a, membership.begin_replace(world.membership, name, new, is_dead=True))
        for _ in range(steps):
            step_disk(world, a)
        world.crash(a)
    world.restart(a)
    check = world.hosts[a].node.identities._check_generation
    assert check(ProcessIdentity(name, 777, 1, 5), {"age": 0, "found": 0}, is_welcome=False) is None


CASES = [
    Case(
        "R42",
        the_only_copy_of_a_write_survives_the_removal_of_old_rows,
        mutants.kept_write_is_removed_and_written_again,
    ),
    Case("R42", an_old_delta_does_not_come_back, mutants.superseded_deltas_stay_on_disk),
    Case("R42", an_old_row_that_is_still_queued_is_removed, mutants.streaming_skips_pending_writes),
    Case("R43", a_stored_hint_waits_until_its_holder_has_entered, mutants.redirection_never_waits),
    Case("R43", a_stored_hint_waits_for_disk_space, mutants.redirection_never_waits),
    Case("R43", a_hint_waits_for_room_in_the_queue_of_the_new_replica, mutants.redirection_never_waits),
    Case("R43", a_stored_hint_waits_for_room_in_the_queue_of_the_new_replica, mutants.redirection_never_waits),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
