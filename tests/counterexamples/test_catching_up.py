"""A restarted node checks its keys with the other replicas until its peers report an empty backlog (R113)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, isolated, read_local, settle, watch, write
from support.membership_changes import MembershipWorld
from support.world import World

from kvclient.wire.status import CATCHING_UP
from kvnode.config import Limits, StoreConfig
from kvnode.core import membership
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import behind, recovery


def missed_write(**limits) -> tuple[World, int, int]:
    """Return a world, the coordinator of a write, and a replica that is down and has missed that write."""
    world = World(3, limits=Limits(**limits))
    a, _, c = world.owners("k")
    write(world, b"old", a, w=3)
    world.crash(c)
    write(world, b"new", a)
    return world, a, c


def a_restarted_node_waits_however_long_its_hints_take() -> None:
    world, _, c = missed_write()
    catch(world, m.Hints, m.TreeRoots, m.BacklogOverdue)  # the notice is lost too
    world.restart(c)
    world.run(20.0)
    claim(read_local(world, c) == b"new", "a restarted node serves an old value")


def an_outage_does_not_shorten_the_wait_of_a_restart() -> None:
    world, _, c = missed_write()
    catch(world, m.Hints, m.TreeRoots, m.BacklogOverdue)  # the notice is lost too
    world.restart(c)
    settle(world)
    with isolated(world, c):
        settle(world)
    world.run(20.0)
    assert not world.hosts[c].node.peers.health.degraded
    claim(read_local(world, c) == b"new", "a restarted node serves an old value")


def catches_up_without_hints(world: World, returned: int) -> None:
    node = world.hosts[returned].node
    world.run(19.0)
    claim(read_local(world, returned) == b"new", "a node serves an old value because its hints are on a dead peer")
    assert node.peers.health.degraded == CATCHING_UP
    for host in world.hosts:
        if host.is_up:
            host.node.background.anti_entropy.start()
    world.run(19.0)
    assert not node.peers.health.degraded
    assert not node.registers.awaited


def a_restarted_node_awaits_anti_entropy_if_its_hints_are_on_a_dead_peer() -> None:
    world, a, c = missed_write()
    world.crash(a)
    world.restart(c)
    catches_up_without_hints(world, c)


def a_reconnected_node_awaits_anti_entropy_if_its_hints_are_on_a_dead_peer() -> None:
    world = World(3)
    a, b, c = world.owners("k")
    write(world, b"old", a, w=3)
    settle(world)
    world.cut(a, c)
    world.cut(b, c)
    write(world, b"new", a, w=2)
    settle(world)
    world.crash(a)
    world.reconnect(b, c)
    catches_up_without_hints(world, c)


FORGETS = behind.dead_peers_hints_are_forgotten
CASES = [
    Case("R113", a_restarted_node_awaits_anti_entropy_if_its_hints_are_on_a_dead_peer, FORGETS),
    Case("R113", a_reconnected_node_awaits_anti_entropy_if_its_hints_are_on_a_dead_peer, FORGETS),
    Case("R113", a_restarted_node_waits_however_long_its_hints_take, recovery.restart_awaits_no_backlog),
    Case("R113", an_outage_does_not_shorten_the_wait_of_a_restart, recovery.outage_ends_the_wait_of_a_restart),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)


@pytest.mark.parametrize("limits", [{}, {"hint_bytes_max": 0}])
def test_a_restarted_node_is_not_degraded_and_stops_asking_once_no_backlog_is_left(limits) -> None:
    world, _, c = missed_write(**limits)
    unasked = watch(world, m.TreeRoots)
    world.restart(c)
    node = world.hosts[c].node
    assert node.registers.awaited != 0
    assert not node.peers.health.degraded
    settle(world, 0.5)
    queries = watch(world, m.BacklogQuery)
    settle(world)
    assert not node.registers.awaited
    assert not queries
    assert not unasked


def test_a_node_that_restarts_cut_off_catches_up_when_it_first_gets_its_quorum() -> None:
    world, _, c = missed_write()
    hints = catch(world, m.Hints, m.TreeRoots)
    with isolated(world, c):
        world.restart(c)
        world.run(12.0)
        assert read_local(world, c) == b"old"
    settle(world)
    assert read_local(world, c) == b"new"
    hints.release()
    settle(world, 1.0)
    assert not world.hosts[c].node.registers.awaited
    assert not world.hosts[c].node.peers.health.degraded


def test_a_restarted_node_awaits_no_anti_entropy_with_a_peer_that_stops_sharing_a_range() -> None:
    world, restarted, peer = MembershipWorld(6, store=StoreConfig("default", replicas=2)), 0, 2
    everyone = range(len(world.hosts))
    world.adopt(membership.begin_join(world.membership, world.candidate(6)), *everyone)
    settle(world, 1.0)
    world.crash(restarted)
    world.hosts[peer].node.hints.queues.by_node[restarted].dropped += 1
    world.restart(restarted)
    settle(world)
    node = world.hosts[restarted].node
    assert node.registers.awaited == 1 << peer
    world.finish_change(*everyone)
    settle(world, 5.0)
    assert not node.background.anti_entropy._shared(peer)
    assert not node.registers.awaited
