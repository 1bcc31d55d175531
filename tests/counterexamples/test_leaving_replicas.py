"""Calls with W = 1 or R = 1 while a key moves from one replica to another (R40-R42).

Three nodes replicate every key, and the node d replaces c. The search's family `changes` has the other schedules.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, put, read_local, settle, watch, write
from support.membership_changes import STREAMING, MembershipWorld, four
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


def _reaches_the_other_ring(world, a: int, *others: int) -> None:
    catch(world, m.Ring, optional=True)
    write(world, b"new", a)
    world.run()
    stored = [world.register(index, "k").latest.overlay.endswith(b"new") for index in others]
    claim(all(stored), "a strong write at another replica could hide the put until its hint arrives")


def a_write_of_the_old_ring_reaches_the_joint_one() -> None:
    world, a, b, c, d = four()
    world.exchange(c, d, b, c, d)
    _reaches_the_other_ring(world, a, b, c)


def a_write_of_the_joint_ring_reaches_the_old_one() -> None:
    world, a, b, c, d = four()
    world.exchange(c, d, a, d)
    _reaches_the_other_ring(world, a, b, c)


@pytest.mark.reaches("entry-from-adjacent-ring")
def a_write_of_the_joint_ring_reaches_the_next() -> None:
    world, a, b, _, d = joint()
    world.finish_change(b, d)
    _reaches_the_other_ring(world, a, b, d)


def a_write_of_the_next_ring_reaches_the_joint_one() -> None:
    world, a, b, _, d = joint()
    world.finish_change(a)
    _reaches_the_other_ring(world, a, b, d)


def _with_only_copy_on_the_leaving_replica():
    world, a, b, c, d = four(waits=True)
    catch(world, m.TreeRoots, m.Hints, optional=True)
    world.exchange(c, d, a, b, d)
    streams = catch(world, *STREAMING, source=c)
    catch(world, m.Entry, source=c)
    write(world, b"new", c)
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
    Case("R40", a_write_of_the_old_ring_reaches_the_joint_one, mutants.adjacent_ring_rejects_eventual_writes),
    Case("R40", a_write_of_the_joint_ring_reaches_the_old_one, mutants.adjacent_ring_rejects_eventual_writes),
    Case("R40", a_write_of_the_joint_ring_reaches_the_next, mutants.adjacent_ring_rejects_eventual_writes),
    Case("R40", a_write_of_the_next_ring_reaches_the_joint_one, mutants.adjacent_ring_rejects_eventual_writes),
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


def test_the_check_leaves_time_for_a_read_with_a_short_timeout() -> None:
    world, _, _, c, _ = joint(store=TO_ALL)
    catch(world, m.ReadBatch, source=c)
    for _ in range(5):  # at different moments between two ticks
        assert finished(world, world.get("k", c, strong=False, timeout_ms=20), 0.03).value == b"old"


@pytest.mark.parametrize("failure", ["cut off", "silent", "full"])
def test_a_leaving_replica_takes_a_write_for_any_node_without_the_new_ones(failure) -> None:
    world, a, b, c, d = joint()
    for index in (a, b, d):
        if failure == "cut off":
            world.cut(c, index)
        elif failure == "silent":
            world.hold(c, index)
        else:
            world.hosts[index].node.engine.writable = False
    stamp = finished(world, world.request(c, m.GetTimestamp, name_of("k"), 1000, b""), 0.5).reply.stamp
    assert finished(world, world.write("k", b"any", c, w=0, stamp=stamp, timeout_ms=1000), 0.5).kind is m.Applied
    assert finished(world, world.write("k", b"one", c, timeout_ms=1000)).kind is m.Failed


def test_a_write_for_any_node_first_waits_for_a_new_replica() -> None:
    world, _, _, c, _ = joint()
    catch(world, m.Entry, source=c)
    call = world.write("k", b"any", c, w=0)
    world.run(0.1)
    assert call.reply is None


def test_a_change_waits_for_streams_that_are_slow_but_go_on() -> None:
    world, _, _ = _with_only_copy_on_the_leaving_replica()
    for _ in range(4):
        for host in world.hosts:
            host.node.background.streaming._order.batches += 1
        world.run(5.0)
    assert world.membership.is_joint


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


def test_a_write_to_half_of_the_replicas_checks_the_ring_too() -> None:
    """Only a majority asks the other replicas for their versions (R178)."""
    world = MembershipWorld(4, store=StoreConfig("default", replicas=4, w=4))
    world.exchange(0, 4, *range(5))
    settle(world)
    world.finish_change(1, 2, 3, 4)
    put(world, b"earlier", 1, w=4)
    entries = watch(world, m.Entry)
    world.write("k", b"later", 0, w=2)
    world.run(0.1)
    assert not entries  # a version from the copy of node 0 would lose to the earlier put
