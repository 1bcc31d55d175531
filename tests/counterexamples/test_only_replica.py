"""R40: a node that becomes a key's only replica shows the writes that another node has acknowledged."""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, put, settle
from support.membership_changes import MembershipWorld, step_disk

from kvnode.config import StoreConfig
from kvnode.core import membership
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import behind

OLD, NEW = 0, 1


def moving() -> MembershipWorld:
    """Return a world in which the only replica of "k" is being replaced. The new one gets no further commit."""
    world = MembershipWorld(1, store=StoreConfig("default", replicas=1))
    put(world, b"old", OLD)
    world.exchange(OLD, NEW, OLD, NEW)
    settle(world)
    catch(world, m.Commits, target=NEW, optional=True)
    return world


def the_first_read_includes_a_write_of_the_joint_ring() -> None:
    world = moving()
    assert put(world, b"new", OLD).kind is m.Applied
    world.finish_change(OLD, NEW)
    claim_that_the_put_is_read(world)


def read_while_a_put_is_written(world, earlier, *, is_catching_up=False):
    """Let the new replica accept a put while it is writing the final ring, and serve a read before that put is on disk.

    The old replica is still in the joint ring, and then acknowledges the put.
    """
    node = world.hosts[NEW].node
    accepts = catch(world, m.Accept, m.AcceptBatch, target=NEW)
    call = world.put("k", b"new", OLD)
    accepts.wait(1.0)
    catch(world, m.Ring)
    world.hold_disk(NEW)
    node.epochs.take(membership.finish_change(world.membership, node.background.streaming.promised))
    step_disk(world, NEW)
    accepts.release()
    world.run()
    while node.view.membership.is_joint:
        step_disk(world, NEW)
    if is_catching_up:
        node.registers.await_backlog(1 << OLD)
    assert world.read("k", NEW, strong=False) == earlier
    world.release_disk(NEW)
    world.run()
    assert call.kind is m.Applied


def claim_that_the_put_is_read(world):
    claim(world.read("k", NEW, strong=False) == b"new", "the only replica missed an acknowledged write")


def a_read_includes_a_write_that_reached_the_disk_after_the_ring() -> None:
    world = moving()
    read_while_a_put_is_written(world, b"old")
    claim_that_the_put_is_read(world)


def after_two_puts():
    """Return a world in which a strong read has committed the first put while the second was being written."""
    world = moving()
    assert put(world, b"first", OLD).kind is m.Applied
    world.run(0.1)
    read_while_a_put_is_written(world, b"first")
    return world


@pytest.mark.reaches("recovery-precedes-its-proposal")
def test_a_read_includes_such_a_write_although_the_previous_one_was_recovered():
    claim_that_the_put_is_read(after_two_puts())


def test_such_a_write_is_decided_without_a_read_although_the_previous_one_was_committed_after_it():
    world = after_two_puts()
    assert world.register(NEW, "k").latest.accepted_ballot
    world.run(1.0)
    assert not world.register(NEW, "k").latest.accepted_ballot


def test_a_read_includes_such_a_write_although_the_replica_was_catching_up():
    world = moving()
    read_while_a_put_is_written(world, b"old", is_catching_up=True)
    claim_that_the_put_is_read(world)


CASES = [
    Case("R40", scenario, behind.only_replica_ignores_inherited_proposals)
    for scenario in (
        the_first_read_includes_a_write_of_the_joint_ring,
        a_read_includes_a_write_that_reached_the_disk_after_the_ring,
    )
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
