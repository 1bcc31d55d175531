"""Calls with W = 1 or R = 1 while a key moves from one replica to another (R40-R42).

Three nodes replicate every key, and the node d replaces c. The search's family `changes` has the other schedules.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, isolated, read_local, settle, write
from support.membership_changes import STREAMING, four
from support.world import name_of

from kvnode.config import StoreConfig
from kvnode.server import messages as m
from kvnode.server.coordinator.ring_check import WAIT_S
from scripts.harness.simulator.mutants import membership as mutants

TO_ALL = StoreConfig("default", w=3)


def joint(**options):
    """Return the world and its nodes, once c has streamed in the joint ring."""
    world, a, b, c, d = four(**options)
    world.exchange(c, d, a, b, c, d)
    settle(world)
    return world, a, b, c, d


def a_leaving_replica_needs_a_new_one() -> None:
    world, a, b, c, d = joint()
    entries = catch(world, m.Entry, source=c)
    call = world.write("k", b"new", c)
    world.run(0.1)
    claim(call.reply is None, "the only copy of an acknowledged write is on a leaving replica")
    entries.release(target=d)
    assert finished(world, call).kind is m.Applied
    assert [read_local(world, index) for index in (a, b)] == [b"old", b"old"]


@pytest.mark.reaches("leaving-replica-checks-ring")
def a_leaving_replica_does_not_serve_an_outdated_copy() -> None:
    world, a, b, c, d = joint(store=TO_ALL)
    world.finish_change(a, b, d)
    write(world, b"new", a, w=3)
    read = world.get("k", c, strong=False)
    world.run(0.05)
    world.adopt(world.membership, c)
    claim(finished(world, read).value != b"old", "a read misses a write with W = N")


def a_replica_in_the_joint_ring_does_not_vote_in_the_next() -> None:
    """Otherwise d would confirm the joint ring to c after it has acknowledged a write that c lacks."""
    world, a, _, c, _ = joint(store=TO_ALL)
    stamp = finished(world, world.request(a, m.GetQuorumTimestamp, name_of("k"), 5000, b"", 3)).reply.stamp
    world.finish_change(a)
    catch(world, m.Ring, optional=True)
    call = world.write("k", b"new", a, w=3, stamp=stamp)
    world.run(0.1)
    is_acknowledged = call.kind is m.Applied
    value = finished(world, world.get("k", c, strong=False)).value
    claim(not is_acknowledged or value == b"new", "a read misses a write with W = N")


def _crosses_end_of_change(is_ahead: bool) -> None:
    world, a, b, _, d = joint()
    world.finish_change(*([a] if is_ahead else [b, d]))
    catch(world, m.Ring, optional=True)
    write(world, b"new", a)
    world.run()
    stored = [world.register(index, "k").latest.overlay.endswith(b"new") for index in (b, d)]
    claim(stored == [True, True], "a strong write at another replica could hide the put until its hint arrives")


@pytest.mark.reaches("entry-crosses-end-of-change")
def a_write_of_the_joint_ring_reaches_the_next() -> None:
    _crosses_end_of_change(is_ahead=False)


def a_write_of_the_next_ring_reaches_the_joint_one() -> None:
    _crosses_end_of_change(is_ahead=True)


def _with_only_copy_on_the_leaving_replica():
    world, a, b, c, d = four(waits=True)
    catch(world, m.TreeRoots, m.Hints, optional=True)
    world.exchange(c, d, a, b, d)
    streams = catch(world, *STREAMING, source=c)
    write(world, b"new", c)  # the others reject it, because they have the joint ring
    world.adopt(world.membership, c)
    world.end()
    return world, streams, d


def a_change_waits_for_the_streams_of_a_healthy_node() -> None:
    world, streams, d = _with_only_copy_on_the_leaving_replica()
    claim(world.membership.is_joint, "the change has ended without the only copy of a write")
    streams.release()
    world.run(1.0)
    assert not world.membership.is_joint
    assert read_local(world, d) == b"new"


def a_change_does_not_wait_for_stalled_streams() -> None:
    world, _, _ = _with_only_copy_on_the_leaving_replica()
    world.run(8.0)
    claim(not world.membership.is_joint, "a change never ends")


CASES = [
    Case("R41", a_leaving_replica_needs_a_new_one, mutants.leaving_replica_acknowledges_alone),
    Case("R41", a_leaving_replica_does_not_serve_an_outdated_copy, mutants.leaving_replica_skips_ring_check),
    Case("R40", a_replica_in_the_joint_ring_does_not_vote_in_the_next, mutants.joint_replica_votes_in_next_ring),
    Case("R40", a_write_of_the_joint_ring_reaches_the_next, mutants.end_of_change_rejects_eventual_writes),
    Case("R40", a_write_of_the_next_ring_reaches_the_joint_one, mutants.end_of_change_rejects_eventual_writes),
    Case("R42", a_change_waits_for_the_streams_of_a_healthy_node, mutants.change_does_not_wait_for_streams),
    Case("R42", a_change_does_not_wait_for_stalled_streams, mutants.change_waits_for_stalled_streams),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)


def test_a_replica_that_stays_acknowledges_alone() -> None:
    world, a, *_ = joint()
    catch(world, m.Entry, source=a)
    call = world.write("k", b"new", a)
    world.run()
    assert call.kind is m.Applied


@pytest.mark.parametrize("failure", ["silent", "dead"])
def test_a_leaving_replica_answers_promptly_without_the_new_ones(failure) -> None:
    world, a, b, c, d = joint(store=TO_ALL)
    if failure == "silent":
        catch(world, m.ReadBatch, source=c)
    else:
        for index in (a, b, d):
            world.crash(index)
    call = world.get("k", c, strong=False)
    world.run(WAIT_S + 0.1 if failure == "silent" else 0.0)
    assert call.value == b"old"


def test_a_leaving_replica_takes_a_write_for_any_node_without_the_new_ones() -> None:
    world, a, b, c, d = joint()
    with isolated(world, a, b, d):
        assert finished(world, world.write("k", b"one", c)).outcome == "not applied"
        assert finished(world, world.write("k", b"any", c, w=0)).kind is m.Applied
    world.run(2.0)
    assert read_local(world, a) == b"any"


def test_a_former_replica_stores_no_write_of_the_joint_ring() -> None:
    world, a, _, c, _ = joint()
    entries = catch(world, m.Entry, target=c)
    write(world, b"new", a)
    world.finish_change(c)
    entries.release()
    world.run()
    assert not world.register(c, "k").latest.overlay


def test_a_change_does_not_wait_for_a_node_that_is_down() -> None:
    world, a, b, c, d = four(waits=True)
    world.crash(c)
    world.exchange(c, d, a, b, d)
    world.end()
    assert not world.membership.is_joint
