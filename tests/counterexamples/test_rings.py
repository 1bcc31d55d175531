"""Membership changes: agreement on the next ring, epoch checks and joint quorums (R39-R41).

Three nodes replicate every key. In most scenarios a fourth node replaces the last replica.

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, isolated, put, read_local, settle, write
from support.membership_changes import (
    STREAMING,
    MembershipWorld,
    delay,
    four,
    shows,
    stall_before_activation,
    step_disk,
)
from support.world import Call, World, name_of

from kvclient.wire.handshake import VERSION
from kvnode.config import StoreConfig
from kvnode.core import membership
from kvnode.core.load import Load
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import hints
from scripts.harness.simulator.mutants import membership as mutants

# -- R39: each ring has exactly one successor, even if nodes are down


@pytest.mark.reaches("coordinator-no-longer-replica")
def two_rings_never_have_one_number() -> None:
    """R39: a change is aborted at a node that is not yet active. That node crashes, and the others
    finish the change.
    """
    world = MembershipWorld(store=StoreConfig("default", replicas=1))
    (a,) = world.owners("k")
    b, c = (a + 1) % 3, (a + 2) % 3
    left = membership.begin_leave(world.membership, world.config.nodes[c].id, is_dead=False)
    stall_before_activation(world, a, left)
    world.adopt(left, b, c)
    catch(world, m.Ring, m.Commits, source=a)
    call = finished(world, world.request(a, m.ChangeMembership, "abort", "", "", 0, b""))
    world.crash(a)
    world.restart(a)
    world.end()
    is_given_up = "refused" not in call.reply.stats
    claim(
        world.membership.number == 3 and is_given_up == (len(world.membership.ring.nodes) == 3),
        "two different rings have epoch 3",
    )


def a_joining_node_does_not_vote_on_the_change() -> None:
    """J9: an admitted node never starts, and the change is aborted without its vote."""
    world = MembershipWorld(1, store=StoreConfig("default", replicas=1))
    world.crash(1)
    world.adopt(membership.begin_join(world.membership, world.candidate(1)), 0)
    call = finished(world, world.request(0, m.ChangeMembership, "abort", "", "", 0, b""))
    claim("refused" not in call.reply.stats, call.reply.stats)


def test_a_joining_node_may_propose_the_next_ring() -> None:
    """R40: every other round needs a coordinator that is a replica of its key."""
    world = MembershipWorld()
    world.adopt(membership.begin_join(world.membership, world.candidate(3)), *range(4))
    call = finished(world, world.request(3, m.ChangeMembership, "abort", "", "", 0, b""))
    assert "refused" not in call.reply.stats
    assert not world.membership.is_joint


def the_first_change_names_no_empty_disk() -> None:
    """J17: the node that starts the first change has met one peer only after that peer lost its disk."""
    world = World(5)
    emptied, initiator, leaver = 2, 4, 3
    for host in world.hosts:
        host.node.identities.stop_waiting()
    known = world.hosts[emptied].node.identities
    known_id, version = known.own.node_id, {"version": VERSION}
    for index in (0, 1, leaver):
        world.hosts[index].node.identities.bind(known.handshake_fields() | version, lambda: None)
    known.own, known.is_new = known.own._replace(node_id=7), True
    world.hosts[initiator].node.identities.bind(known.handshake_fields() | version, lambda: None)
    catch(world, m.Ring)
    name = world.config.nodes[leaver].id
    finished(world, world.request(initiator, m.ChangeMembership, "leave", name, "", 0, b""))
    record = world.hosts[initiator].node.view.membership
    claim(record.ring.nodes[emptied].node_id == known_id, "the ring names the node id of an empty disk")


def a_dead_replica_can_be_removed_during_cleanup() -> None:
    """R43: both new replicas must acknowledge a former replica's eventual write, but one of them is
    permanently down.
    """
    world = MembershipWorld(store=StoreConfig("default", replicas=2))
    for index in range(3):
        world.hosts[index].node.identities.stop_waiting()
    world.adopt(membership.begin_join(world.membership, world.candidate(3)), *range(4))
    keys = {key: world.hosts[0].node.view.of(name_of(key)).voters for key in map(str, range(100))}
    key, voters = next((key, each) for key, each in keys.items() if each.joining_only and each.members & ~each.joining)
    former = (voters.members & ~voters.joining).bit_length() - 1
    stays = (voters.members & voters.joining).bit_length() - 1
    write(world, b"v", stays, key)
    settle(world)
    hints = catch(world, m.CheckRows, m.Hints, source=former)
    world.finish_change(*range(4))
    world.crash(stays)
    hints.stop()
    world.run(1.0)
    asked = next(index for index in range(3) if index != stays)
    name = world.config.nodes[stays].id
    call = finished(world, world.request(asked, m.ChangeMembership, "leave", name, "", m.CHANGE_DEAD, b""))
    claim("refused" not in call.reply.stats, call.reply.stats)


def a_change_that_needs_a_lost_node_does_not_start() -> None:
    """R39: two replicas of a key are lost, and the operator removes only one of them."""
    world = MembershipWorld(5)
    world.end()
    a, b, c = world.owners("k")
    world.crash(b)
    world.crash(c)
    name = world.config.nodes[b].id
    call = finished(world, world.request(a, m.ChangeMembership, "leave", name, "", m.CHANGE_DEAD, b""))
    claim("--also-dead" in call.reply.stats.get("refused", ""), call.reply.stats)


def a_stalled_node_does_not_block_a_change() -> None:
    """R39: the node that would normally drive the change cannot write the joint ring to its disk."""
    world = MembershipWorld()
    world.hold_disk(0)
    old = next(index for index in world.owners("k") if index)
    world.exchange(old, 3, 1, 2, 3)
    for index in (1, 2, 3):
        world.hosts[index].node.peers.on_heartbeat_reply(0, 1, Load(0, 0, 0))
    world.end()
    claim(world.membership.number == 3, "a change never ends")


def a_change_that_blocks_a_quorum_aborts_itself() -> None:
    """R39: a key's new replica is connected, but its disk is stalled."""
    world = MembershipWorld(store=StoreConfig("default", replicas=1))
    (owner,) = world.owners("k")
    joint = membership.begin_replace(world.membership, world.config.nodes[owner].id, world.candidate(3), is_dead=False)
    stall_before_activation(world, 3, joint)
    world.adopt(joint, 0, 1, 2)
    world.end()
    world.run(40.0)
    claim(finished(world, world.put("k", b"v", owner)).kind is m.Applied, "a key stays unavailable")


# -- R40: a replica rejects requests from another epoch


def a_stale_coordinator_reads_nothing() -> None:
    """J4: a coordinator missed the whole change, and queries a replica that is in both the old and the new ring."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, d)
    settle(world)
    world.finish_change(a, b, d)
    with isolated(world, a, c):
        put(world, b"new", b)
        claim(shows(finished(world, world.get("k", c)), b"new"), "a stale value was read")


def a_cached_promise_ends_with_its_ring() -> None:
    """R40: only the old replicas gave the promise, so the first round in a joint ring must prepare."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    catch(world, m.PrepareBatch, source=a, optional=True)
    call = world.put("k", b"new", a)
    world.run()
    claim(call.reply is None, "a round used a promise of the previous ring")


def _scan(world: World, at: int, store: str = "default") -> Call:
    partition = int.from_bytes(world.row_key("k")[:2], "big")
    return world.request(at, m.Scan, store, "", [partition], "", 10, m.SCAN_VALUES | m.SCAN_COMPLETE)


@pytest.mark.reaches("scan-ring-unconfirmed")
def a_complete_scan_fails_in_an_outdated_joint_ring() -> None:
    """J18: two replicas form a quorum of the old ring, but the others have finished the change without them."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    assert finished(world, _scan(world, c)).kind is m.Page
    with isolated(world, a, c):
        world.finish_change(b, d)
        put(world, b"new", b)
        kinds = {finished(world, _scan(world, at, store)).kind for at in (a, c) for store in ("default", "")}
        claim(kinds == {m.Failed}, "a backup lacks an acknowledged write")


def a_complete_scan_fails_after_a_missed_change() -> None:
    """J18: a client that also missed the change would count this replica together with a lagging new one."""
    world, a, b, c, d = four()
    catch(world, m.Ring, target=c, optional=True)
    world.exchange(c, d, a, b, d)
    settle(world)
    world.finish_change(a, b, d)
    with isolated(world, a, c):
        put(world, b"new", b)
        claim(finished(world, _scan(world, c)).kind is m.Failed, "a backup lacks an acknowledged write")


@pytest.mark.reaches("scan-waits-for-ring", "read-batch-from-other-epoch")
def test_a_complete_scan_waits_for_replicas_that_are_about_to_adopt_its_ring() -> None:
    world, a, b, c, d = four()
    catch(world, m.Ring, optional=True)
    world.exchange(c, d, a)
    call = _scan(world, a)
    world.run(0.1)
    assert call.kind is None
    world.adopt(world.hosts[a].node.view.membership, b)
    assert finished(world, call).kind is m.Page


def a_replica_rejects_accepts_from_an_earlier_epoch() -> None:
    """J4: a write is accepted by one replica in each of two epochs, and a quorum of the next ring includes neither."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, d)
    settle(world)
    with isolated(world, b, d):
        call = world.put("k", b"new", c)
        world.run(0.1)
    world.finish_change(a, b, d)
    world.crash(a)
    claim(call.kind is not m.Applied or shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def a_ring_is_durable_before_it_is_used() -> None:
    """J13: a replica streams its data, loses the joint ring in a crash, and continues in the previous ring."""
    world, a, b, c, d = four()
    world.hold_disk(a)
    world.exchange(c, d, a, b, d)
    settle(world)
    world.crash(a)
    world.restart(a)
    with isolated(world, b, d):
        put(world, b"new", c)
        settle(world)
    world.crash(c)
    catch(world, *STREAMING, m.Hints, source=a)
    world.adopt(world.membership, a)
    world.end()
    with isolated(world, a):
        claim(shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def a_stored_accept_is_not_reported_as_rejected() -> None:
    """J15: all replicas adopt the next ring before the record is on their disks, and then the
    coordinator is isolated.
    """
    world, a, b, c, d = four()
    put(world, b"older", c)
    settle(world)
    owners = (a, b, c)
    for index in owners:
        world.hold_disk(index)
    world.exchange(c, d, *owners)
    for index in owners:
        step_disk(world, index)
    call = world.put("k", b"new", c)
    world.run()
    for index in owners:
        step_disk(world, index)
    for index in owners:
        world.release_disk(index)
    world.run()
    with isolated(world, c):
        finished(world, call)
    world.adopt(world.membership, d)
    is_applied = finished(world, world.get("k", a)).value == b"new"
    claim(not is_applied or call.outcome != "not applied", "a write reported as not applied took effect")


@pytest.mark.reaches("read-batch-from-other-epoch")
def one_replica_in_another_epoch_blocks_no_request() -> None:
    """R40: a joining node stays inactive, and its rejection arrives before the replies of the slower replicas."""
    world, a, b, c, d = four()
    joint = membership.begin_replace(world.membership, world.config.nodes[c].id, world.candidate(d), is_dead=False)
    stall_before_activation(world, d, joint)
    world.adopt(joint, a, b, c)
    settle(world)
    delay(world, 0.02, b, c)
    calls = [world.write("k", b"new", a, w=2, timeout_ms=1000), world.get("k", a, strong=False, r=2, timeout_ms=1000)]
    world.run(1.0)
    claim([call.kind for call in calls] == [m.Applied, m.ItemReply], f"requests wait for the inactive replica: {calls}")


@pytest.mark.reaches("entry-refused-for-epoch")
def a_write_rejected_for_its_epoch_gets_a_hint() -> None:
    """R40: an eventual write goes to the only replica that missed both a change and its abort."""
    world, a, b, c, d = four()
    catch(world, m.TreeRoots)
    world.exchange(c, d, b, c, d)
    world.adopt(membership.abort_change(world.membership), b, c, d)
    write(world, b"new", a)
    world.adopt(world.membership, a)
    world.run(2.0)
    claim(read_local(world, b) == b"new", "a replica never received the write that it rejected")


def a_rejection_after_the_quorum_gets_a_hint() -> None:
    """R40."""
    world, a, b, c, d = four()
    catch(world, m.TreeRoots, optional=True)
    world.exchange(c, d, a, c, d)
    world.adopt(membership.abort_change(world.membership), a, c, d)
    entries = catch(world, m.Entry, target=b)
    write(world, b"new", a, w=2)
    entries.release()
    world.run()
    world.adopt(world.membership, b)
    world.run(2.0)
    claim(read_local(world, b) == b"new", "a replica never received the write that it rejected")


def a_commit_rejected_for_its_epoch_gets_a_hint() -> None:
    """R40: the replica lacks the proposal, and so has no reason to ask for its outcome."""
    world, a, b, c, d = four()
    catch(world, m.Accept, target=b)
    catch(world, m.TreeRoots, optional=True)
    commits = catch(world, m.Commits, target=b)
    put(world, b"new", a)
    world.run(0.1)
    world.exchange(c, d, d)
    world.adopt(membership.abort_change(world.membership), a, b, c, d)
    commits.release()
    world.run(2.0)
    claim(read_local(world, b) == b"new", "a replica never received a chosen record")


@pytest.mark.reaches("replication-follows-new-ring")
def test_an_inactive_node_coordinates_writes_during_a_join() -> None:
    """The coordinator is itself a new replica of some keys, and is not connected to the joining node."""
    world = MembershipWorld(store=StoreConfig("default", replicas=2))
    before = world.membership
    ring = before.ring._replace(
        nodes=(*before.ring.nodes, world.candidate(3).node), stores={"default": Quorums(3, 2, 2)}
    )
    joint = membership.begin_change(before, ring, {world.candidate(3).node.id: world.candidate(3).address})
    world.cut(0, 3)
    stall_before_activation(world, 0, joint)
    world.adopt(joint, 1, 2, 3)
    keys = [key for key in map(str, range(20)) if world.hosts[0].node.view.of(name_of(key)).is_local]
    assert keys
    for key in keys:
        write(world, b"v", 0, key)


# -- R41: every quorum must be met among both the old and the new replicas


def a_read_in_a_joint_ring_queries_both_sets() -> None:
    """J10: two old replicas do not know that the change has finished."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    world.finish_change(b, d)
    put(world, b"new", b)
    claim(shows(finished(world, world.get("k", a)), b"new"), "a stale value was read")


@pytest.mark.reaches("round-waits-for-joining-node")
def a_write_of_a_joint_ring_is_held_by_both_sets() -> None:
    """J11: the new replicas have received all streamed data, and then miss a write."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    with isolated(world, b, d):
        call = world.put("k", b"new", a)
        world.run()
    world.finish_change(b, d)
    world.crash(a)
    claim(call.kind is not m.Applied or shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def no_quorum_waits_for_a_dead_node() -> None:
    """J16: one of two disks is lost, and the change that would replace it is aborted."""
    world = MembershipWorld(2, store=StoreConfig("default", replicas=2, q1=2, q2=1))
    a, b = world.owners("k")
    world.crash(b)
    world.exchange(b, 2, a, 2, is_dead=True)
    world.adopt(membership.abort_change(world.membership), a, 2)
    calls = [world.put("k", b"v", a), world.write("l", b"v", a, w=2), world.get("m", a)]
    world.run(1.0)
    kinds = [call.kind for call in calls]
    claim(kinds == [m.Applied, m.Applied, m.ItemReply], f"requests wait for a dead node: {calls}")


CASES = [
    Case("R40", a_rejection_after_the_quorum_gets_a_hint, hints.only_unnumbered_requests_get_epoch_hints),
    Case("R40", a_commit_rejected_for_its_epoch_gets_a_hint, hints.commits_of_other_epochs_are_dropped_silently),
    Case("R39", two_rings_never_have_one_number, mutants.non_participant_proposes_under_wrong_epoch),
    Case("R39", a_joining_node_does_not_vote_on_the_change, mutants.joining_nodes_vote_on_next_ring),
    Case("R39", the_first_change_names_no_empty_disk, mutants.node_serves_without_identity_check),
    Case("R39", a_dead_replica_can_be_removed_during_cleanup, mutants.ring_change_waits_for_all_cleanup),
    Case("R39", a_change_that_needs_a_lost_node_does_not_start, mutants.change_starts_without_its_sources),
    Case("R39", a_stalled_node_does_not_block_a_change, mutants.lagging_node_can_lead_ring_change),
    Case("R39", a_change_that_blocks_a_quorum_aborts_itself, mutants.connected_nodes_count_as_serving),
    Case("R40", a_stale_coordinator_reads_nothing, mutants.replicas_accept_any_epoch),
    Case("R40", a_replica_rejects_accepts_from_an_earlier_epoch, mutants.replicas_accept_any_epoch),
    Case("R40", a_cached_promise_ends_with_its_ring, mutants.promise_cache_survives_ring_change),
    Case("R40", a_ring_is_durable_before_it_is_used, mutants.ring_is_used_before_sync),
    Case("R40", a_stored_accept_is_not_reported_as_rejected, mutants.stored_write_is_rejected_after_ring_change),
    Case("R40", one_replica_in_another_epoch_blocks_no_request, mutants.quorum_requires_all_replicas),
    Case("R40", a_write_rejected_for_its_epoch_gets_a_hint, mutants.stale_epoch_rejection_counts_as_delivery),
    Case("R41", a_read_in_a_joint_ring_queries_both_sets, mutants.joint_read_queries_old_replicas_only),
    Case("R41", a_write_of_a_joint_ring_is_held_by_both_sets, mutants.joint_quorum_ignores_new_replicas),
    Case("R41", no_quorum_waits_for_a_dead_node, mutants.quorums_include_dead_nodes),
    Case("R71", a_complete_scan_fails_in_an_outdated_joint_ring, mutants.scan_skips_coverage_check),
    Case("R71", a_complete_scan_fails_after_a_missed_change, mutants.scan_skips_coverage_check),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
