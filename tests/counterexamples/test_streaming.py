"""Membership changes: the next ring takes effect only after its replicas have received all data (R42).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import itertools

import pytest
from support.fixed_schedules import (
    Case,
    applied,
    both_ways,
    catch,
    claim,
    finished,
    isolated,
    propose_and_die,
    put,
    read_local,
    settle,
    write,
)
from support.membership_changes import (
    STREAMING,
    MembershipWorld,
    four,
    hold_disk_when,
    neighbour,
    shows,
    shows_nothing,
    step_disk,
)
from support.purge_steps import removed_at

from kvclient.wire.frames import pack
from kvnode.config import Limits, StoreConfig
from kvnode.core import membership
from kvnode.core.eventual_write import is_past
from kvnode.core.quorum import Quorums
from kvnode.core.ring import get_ring
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import membership as mutants

# -- Data that the new replicas must have


def promises_of_the_old_ring_hold_in_the_new_one() -> None:
    """J1: a coordinator whose clock is ahead leaves a proposal at one replica, promised by a replica that leaves."""
    world, a, b, c, d = four(limits=Limits(max_offset_ms=2000))
    world.set_clock(c, 1500)
    with isolated(world, b):
        hold_disk_when(world, c, lambda source, target, message: source == c and type(message) is m.Accept)
        call = world.put("k", b"dead", c)
        world.run()
    assert call.reply is None, "the proposal was decided"
    world.crash(c)
    world.restart(c)
    with isolated(world, a):
        world.exchange(c, d, b, c, d)
        settle(world)
        world.finish_change(b, c, d)
        put(world, b"new", b)
    world.adopt(world.membership, a)
    with isolated(world, d):
        claim(shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def a_new_replica_streams_from_enough_old_replicas() -> None:
    """J12: only one old replica has streamed its data, and that replica missed the last write."""
    world, a, b, c, d = four()
    with isolated(world, b):
        put(world, b"new", a)
        settle(world)
    for source in (a, c):
        catch(world, *STREAMING, m.Hints, source=source)
    world.exchange(c, d, a, b, c, d)
    world.end()
    with isolated(world, a):
        claim(shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def a_replacement_receives_an_abandoned_value() -> None:
    """C12: a and b accept a value, and its coordinator crashes. Then d replaces a, and two quorums read the key."""
    world, a, b, c, d = four()
    with isolated(world, c):
        replies = catch(world, m.Accepted, target=a)
        call = world.put("k", b"new", a)
        world.run()
        assert call.reply is None, "the proposal was decided"
        world.crash(a)
        replies.stop()
        world.restart(a)
    for source in (a, b):
        catch(world, *STREAMING, m.Hints, source=source, optional=True)
    world.exchange(a, d, a, b, c, d)
    world.end()
    with isolated(world, a, b):
        claim(shows(finished(world, world.get("k", c)), b"new"), "a chosen value was lost")


def a_value_survives_the_replacement_of_every_replica() -> None:
    """C13: the three replicas are replaced in turn, and no client uses the key in between."""
    world, a, b, c, d = four()
    put(world, b"new", a)
    settle(world)
    catch(world, m.TreeRoots, optional=True)
    for old, new in ((c, d), (b, c), (a, b)):
        world.exchange(old, new, a, b, c, d)
        world.end()
    assert set(world.owners("k")) == {b, c, d}
    claim(world.read("k", d) == b"new", "a write was lost")


def no_read_quorum_is_left_in_the_old_ring() -> None:
    """R42: two of four replicas are not a Paxos quorum, but they are a read quorum."""
    world = MembershipWorld(5, store=StoreConfig("default", replicas=4))
    a, b, c, d = world.owners("k")
    (e,) = set(range(5)) - {a, b, c, d}
    put(world, b"old", a)
    settle(world)
    world.exchange(d, 5, a, b, e, 5)
    with isolated(world, c, d):
        world.end()
        call = world.put("k", b"new", a)
        world.run(1.0)
        claim(call.kind is not m.Applied or shows(finished(world, world.get("k", c)), b"new"), "a stale value was read")


def existing_replicas_receive_streamed_data_too() -> None:
    """J3: no node joins or leaves, but the read quorum shrinks to one replica."""
    world, a, b, c, _ = four()
    with isolated(world, c):
        put(world, b"new", a)
        settle(world)
    catch(world, *STREAMING, m.Hints, target=c)
    before = world.membership
    ring = before.ring._replace(stores={"default": Quorums(3, 1, 3)})
    world.adopt(membership.begin_change(before, ring, {}), a, b, c)
    world.end()
    claim(shows(finished(world, world.get("k", c)), b"new"), "a stale value was read")


def create_at_a_minority(world: MembershipWorld, value: bytes, *holders: int) -> None:
    """Leave a proposal to create "k" at `holders` only, and restart its coordinator."""
    others = set(world.owners("k")) - set(holders)
    lost = [catch(world, m.Accept, target=other, optional=True) for other in others]
    world.put("k", value, holders[0], create=True)
    world.run(0.05)
    world.crash(holders[0])
    world.restart(holders[0])
    assert all(world.register(holder, "k").latest.accepted.body.endswith(value) for holder in holders)
    for each in lost:
        each.stop()


def begin_quorums(world: MembershipWorld, quorums: Quorums) -> None:
    ring = world.membership.ring._replace(stores={"default": quorums})
    world.adopt(membership.begin_change(world.membership, ring, {}), *world.owners("k"))


def end_without_rounds(world: MembershipWorld) -> None:
    """Let the change end if it can, while no round decides "k"."""
    before, key = world.on_post, world.row_key("k")

    def post(source: int, target: int, message: m.Message) -> bool:
        is_lost = isinstance(message, m.PrepareBatch | m.PrepareInReserve) and key in pack(message)
        return not is_lost and before(source, target, message)

    world.on_post = post
    world.end()
    world.on_post = before


def old_votes_are_no_quorum_after_q2_falls() -> None:
    """J19: two clients create one key, and neither proposal is decided when Q2 falls from 4 to 2."""
    world = MembershipWorld(7, store=StoreConfig("default", replicas=7))
    a, b, c, d, *_ = world.owners("k")
    create_at_a_minority(world, b"x", a, b)
    with isolated(world, a, b):
        create_at_a_minority(world, b"y", c)
    with isolated(world, c):
        begin_quorums(world, Quorums(7, 6, 2))
        end_without_rounds(world)
        first = finished(world, world.get("k", d)).value
    world.adopt(world.membership, c)
    world.run(3.0)
    assert not world.membership.is_joint
    claim(finished(world, world.get("k", c)).value == first, "both clients have created the key")


def a_replica_decides_its_own_votes_before_q2_falls() -> None:
    """J19: each holder of a proposal has the streams of all replicas but the other holder."""
    world = MembershipWorld(5, store=StoreConfig("default", replicas=5))
    create_at_a_minority(world, b"x", *world.owners("k")[:2])
    begin_quorums(world, Quorums(5, 4, 2))
    end_without_rounds(world)
    claim(world.membership.is_joint, "two old votes have become a quorum")
    world.run(5.0)
    assert not world.membership.is_joint


def test_replicas_can_fall_while_one_that_stays_is_down() -> None:
    world = MembershipWorld(5, store=StoreConfig("default", replicas=5))
    with isolated(world, 4):
        begin_quorums(world, Quorums(3, 2, 2))
        world.end()
        assert not world.membership.is_joint


def an_undecided_proposal_is_resolved_before_streaming() -> None:
    """J14: the only replica that streams a chosen write does not know that it is chosen."""
    world, a, b, c, d = four()
    catch(world, m.Commits, source=c, optional=True)
    with isolated(world, b):
        put(world, b"new", c)
    world.crash(c)
    world.exchange(c, d, a, b, d)
    world.run(0.7)
    world.finish_change(a, b, d)
    with isolated(world, a):
        claim(shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def an_absent_key_is_streamed_with_its_ballot() -> None:
    """J2: a proposal was reported as not applied. A new replica without the ballot of that decision would revive it."""
    world = MembershipWorld()
    a, b, c = world.owners("k")
    d = 3
    issued_at_ms = world.now_ms(a)
    propose_and_die(world, a, lambda: world.put("k", b"dead", a, sequence=900, series=b"victim!!", create=True))
    with isolated(world, a):
        world.run(6.0)
        retry = world.put("k", b"dead", b, sequence=900, series=b"victim!!", attempt=2, issued_at_ms=issued_at_ms)
        assert finished(world, retry).outcome == "not applied"
        settle(world)
        world.exchange(c, d, b, c, d)
        settle(world)
        world.finish_change(b, c, d)
    with isolated(world, b):
        world.adopt(world.membership, a)
        claim(shows_nothing(finished(world, world.get("k", d))), "a write reported as not applied took effect")


def a_pending_disk_write_is_streamed() -> None:
    """J8: a replica accepts a write before it adopts the joint ring, and acknowledges it afterwards."""
    world, a, b, c, d = four()
    world.exchange(c, d, b, d)
    put(world, b"older", c)
    settle(world)
    world.hold_disk(a)
    world.adopt(world.membership, a)
    step_disk(world, a)
    call = world.put("k", b"new", c)
    world.run()
    step_disk(world, a)  # The ring is on disk, but the write is not.
    world.run(0.1)
    world.release_disk(a)
    world.run()
    assert call.kind is m.Applied, call.reply
    world.crash(c)
    world.run(0.7)
    world.finish_change(a, b, d)
    with isolated(world, a):
        claim(shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def streamed_data_counts_only_once_it_is_durable() -> None:
    """R42: the joining node receives all data, and loses power before the last of it is on disk."""
    world, a, b, c, d = four()
    last = world.config.partitions - 1
    key = next(key for key in map(str, itertools.count()) if world.row_key(key)[:2] == last.to_bytes(2, "big"))
    with isolated(world, b):
        put(world, b"new", a, key)
        settle(world)
    catch(world, *STREAMING, m.Hints, target=b)
    catch(world, *STREAMING, m.Hints, source=c)
    late = catch(world, *STREAMING, source=a, target=d)
    world.exchange(c, d, a, b, c, d)
    row = world.row_key(key)
    hold_disk_when(world, d, lambda source, target, message: type(message) is m.Records and row in message.fields)
    late.release()
    world.end()
    world.crash(d)
    world.restart(d)
    world.adopt(world.membership, d)
    with isolated(world, a):
        claim(shows(finished(world, world.get(key, b)), b"new"), "a write was lost")


# -- A node that regains a partition discards its old state


def an_old_row_does_not_come_back() -> None:
    """J5: the key was deleted and its tombstone purged while the returning node was not a replica."""
    world, a, b, c, d = four(store=StoreConfig("default", replicas=3, gc_grace_s=60))
    with isolated(world, c):
        world.exchange(c, d, a, b, d)
        settle(world)
        world.end()
        applied(world, world.delete("k", a))
        world.run(300.0)
        assert all(removed_at(world, index) for index in (a, b, d))
    world.exchange(d, c, a, b, c, d)
    world.run(3.0)
    assert world.membership.number == 5
    with isolated(world, a):
        claim(shows_nothing(finished(world, world.get("k", b))), "a deleted value came back")


@pytest.mark.reaches("regained-partition-is-empty")
def an_old_row_does_not_come_back_to_a_partition_that_was_once_emptied() -> None:
    """The node drops its partition the first time that it loses it, but is cut off the second time."""
    world = MembershipWorld(4, store=StoreConfig("default", replicas=3, gc_grace_s=60))
    a, b, c = world.owners("k")
    (d,) = set(range(4)) - {a, b, c}
    put(world, b"old", a)
    world.end()

    def weigh(weight, *indexes):
        ring = world.membership.ring
        nodes = [node._replace(weight=weight) if at == c else node for at, node in enumerate(ring.nodes)]
        world.adopt(membership.begin_change(world.membership, ring._replace(nodes=tuple(nodes)), {}), *indexes)
        world.run(10.0)
        assert not world.membership.is_joint

    weigh(0.01, a, b, c, d)
    weigh(1.0, a, b, c, d)
    with isolated(world, c):
        weigh(0.01, a, b, d)
        applied(world, world.delete("k", a))
        world.run(300.0)
        assert all(removed_at(world, index) for index in (a, b, d))
    weigh(1.0, a, b, c, d)
    with isolated(world, a):
        claim(shows_nothing(finished(world, world.get("k", b))), "a deleted value came back")


@pytest.mark.reaches("dropped-row-looked-up")
def a_late_commit_does_not_bring_back_a_dropped_row() -> None:
    """The coordinator loses the key, and learns that its proposal was chosen while the row's removal is still queued.

    The key is then deleted and purged, and the coordinator becomes its replica again.
    """
    world, a, b, c, d = four(store=StoreConfig("default", replicas=3, gc_grace_s=60))
    world.exchange(c, d, a, b, c, d)
    settle(world)
    votes = catch(world, m.Accepted, target=c)
    call = world.put("k", b"new", c)
    world.run()
    assert call.reply is None
    world.finish_change(a, b, d)
    registers = world.hosts[c].node.registers
    world.hold_disk(c)
    world.adopt(world.membership, c)
    while registers.peek(world.row_key("k")) is not None:
        step_disk(world, c)
    votes.release()
    world.run()
    world.release_disk(c)
    applied(world, call)
    applied(world, world.delete("k", a))
    world.run(300.0)
    assert all(removed_at(world, index) for index in (a, b, d))
    world.exchange(d, c, a, b, c, d)
    world.end()
    assert not world.membership.is_joint
    with isolated(world, a):
        claim(shows_nothing(finished(world, world.get("k", b))), "a deleted value came back")


def nothing_is_purged_while_a_ring_is_joint() -> None:
    """J7: the joining node has received the old value, and misses its deletion."""
    world, a, b, c, d = four(store=StoreConfig("default", replicas=3, gc_grace_s=60))
    world.exchange(c, d, a, b, c, d)
    settle(world)
    with isolated(world, d):
        world.end()
        applied(world, world.delete("k", a, timeout_ms=100))
        world.run(300.0)
    world.finish_change(a, b, c, d)
    with isolated(world, a):
        claim(shows_nothing(finished(world, world.get("k", b))), "a deleted value came back")


def an_old_floor_does_not_reject_streamed_data() -> None:
    """R42: a returning replica has purged another key of the partition since the write, so its floor is higher.

    One of the other replicas lacks the write and has not been repaired.
    """
    world, a, b, c, d = four(store=StoreConfig("default", replicas=3, gc_grace_s=60))
    other = neighbour(world)
    catch(world, *STREAMING, m.Hints, target=b)
    catch(world, m.BelowFloor, optional=True)
    with isolated(world, b):
        put(world, b"new", a)
        settle(world)
    put(world, b"v", a, other)
    applied(world, world.delete(other, a))
    world.run(300.0)
    assert all(removed_at(world, index, other) for index in (a, b, c))
    world.exchange(c, d, a, b, c, d)
    world.end()
    world.exchange(d, c, a, b, c, d)
    world.run(3.0)
    assert world.membership.number == 5
    with isolated(world, a):
        claim(shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def an_interrupted_purge_ends_in_the_new_ring(*, is_primary_new: bool, is_settled: bool = False) -> None:
    """R42: the ring changes after all replicas have settled a tombstone, and before any has removed it."""
    world, a, b, c, d = four(store=StoreConfig("default", replicas=3, gc_grace_s=60), limits=Limits(scan_pause_s=20.0))
    applied(world, world.delete("k", a, timeout_ms=100))
    removals = catch(world, m.PURGE_REMOVE)
    removals.wait()
    before = world.on_post

    def post(source: int, target: int, message: m.Message) -> bool:
        if isinstance(message, m.Records) and not is_settled:  # as a directory of release 0.4 can hold the tombstone
            message.settled = b""
        return before(source, target, message)

    world.on_post = post
    world.exchange(a if is_primary_new else c, d, a, b, c, d)
    removals.stop()
    world.run(1.0)
    assert not removed_at(world, d), "the tombstone was not streamed"
    world.end()
    assert d in world.owners("k")
    assert (world.owners("k")[0] == d) == is_primary_new
    world.run(250.0)
    claim(all(removed_at(world, index) for index in world.owners("k")), "the tombstone is never purged")


def test_a_new_replica_ends_a_purge() -> None:
    an_interrupted_purge_ends_in_the_new_ring(is_primary_new=False)


def a_new_primary_ends_a_purge() -> None:
    an_interrupted_purge_ends_in_the_new_ring(is_primary_new=True)


@pytest.mark.parametrize("is_primary_new", [False, True])
def test_the_purge_of_a_tombstone_that_was_streamed_as_settled_ends(is_primary_new: bool) -> None:
    an_interrupted_purge_ends_in_the_new_ring(is_primary_new=is_primary_new, is_settled=True)


def the_last_copy_of_a_tombstone_is_purged(bytes_max: int = 0) -> None:
    """R35: the primary leaves in step 3. Only the new replica then has the tombstone, and it is not the primary."""
    store = StoreConfig("default", replicas=3, gc_grace_s=60, bytes_max=bytes_max)
    world, a, b, c, d = four(store=store, limits=Limits(scan_pause_s=20.0))
    applied(world, world.delete("k", a, timeout_ms=100))
    removals = catch(world, m.PURGE_REMOVE)
    removals.wait()
    replies = catch(world, m.PurgeReply, target=a)
    removals.release()
    world.run()
    replies.stop()
    assert [removed_at(world, index) for index in (a, b, c)] == [False, True, True]
    epoch, new, partition = world.membership, world.candidate(d), int.from_bytes(world.row_key("k")[:2], "big")
    staying = [node for node in epoch.ring.nodes if node.id != world.config.nodes[a].id]
    rings = ((new.node._replace(place=f"p{number}"), *staying) for number in itertools.count())
    nodes = next(each for each in rings if get_ring(each, epoch.ring.partitions).preference[partition][0] != 0)
    joint = membership.begin_change(epoch, epoch.ring._replace(nodes=nodes), {new.node.id: new.address})
    world.adopt(joint, a, b, c, d)
    world.run(1.0)
    world.end()
    assert d in world.owners("k")[1:]
    assert not removed_at(world, d), "the tombstone was not streamed"
    world.run(60.0)
    claim(removed_at(world, d), "the tombstone is never purged")


def test_the_last_copy_of_a_tombstone_is_purged_in_a_store_with_a_budget() -> None:
    the_last_copy_of_a_tombstone_is_purged(bytes_max=10_000)


def a_write_after_a_partial_removal_survives(*, is_entry_first: bool) -> None:
    """R42: one replica has removed a tombstone and takes a write, which is below the tombstone's version."""
    world, a, b, c, d = four(store=StoreConfig("default", replicas=3, gc_grace_s=60), limits=Limits(scan_pause_s=20.0))
    applied(world, world.delete("k", a, timeout_ms=100))
    removals = catch(world, m.PURGE_REMOVE)
    removals.wait()
    removals.release(target=b)
    world.run()
    assert removed_at(world, b)
    late = catch(world, *STREAMING, target=d) if is_entry_first else catch(world, m.Entry, m.Hints, source=b)
    world.exchange(a, d, a, b, c, d)
    world.run(1.0)
    write(world, b"new", b)
    if is_entry_first:
        late.release()
        world.run(1.0)
        claim(world.register(d, "k").latest.overlay, "the new replica dropped the write")
    # The new primary checks the tombstone at once. Its round would find the write, and so repair any harm.
    catch(world, m.PrepareBatch, source=d, optional=True)
    world.end()
    late.release()
    world.run(5.0)
    claim(all(read_local(world, index) == b"new" for index in (b, c, d)), "a write was lost")


@pytest.mark.reaches("settled-tombstone-streamed")
def a_streamed_tombstone_does_not_supersede_a_late_write() -> None:
    a_write_after_a_partial_removal_survives(is_entry_first=False)


def a_streamed_tombstone_does_not_drop_an_earlier_write() -> None:
    a_write_after_a_partial_removal_survives(is_entry_first=True)


def a_purged_base_is_past_on_a_new_replica() -> None:
    """R7, R42: only the floors still cover the purged change, because the old replicas have no promise in memory."""
    world, a, b, c, d = four(store=StoreConfig("default", replicas=3, gc_grace_s=60))
    seen = applied(world, world.delete("k", a, timeout_ms=100)).reply.version
    world.run(300.0)
    for index in (a, b, c):
        assert removed_at(world, index)
        world.hosts[index].node.registers.drop(world.row_key("k"))
    world.exchange(c, d, a, b, c, d)
    world.end()
    claim(is_past(seen, world.register(d, "k")), "a client's version would be rejected")


CASES = [
    Case("R42", promises_of_the_old_ring_hold_in_the_new_one, mutants.old_ring_promises_are_lost),
    Case("R42", promises_of_the_old_ring_hold_in_the_new_one, mutants.ring_change_does_not_raise_promises),
    Case("R42", a_new_replica_streams_from_enough_old_replicas, mutants.streaming_completes_with_too_few_sources),
    Case("R42", a_replacement_receives_an_abandoned_value, mutants.streaming_completes_with_too_few_sources),
    Case("R42", a_value_survives_the_replacement_of_every_replica, mutants.streaming_sends_no_records),
    Case("R42", no_read_quorum_is_left_in_the_old_ring, mutants.streaming_completes_with_too_few_sources),
    Case("R42", existing_replicas_receive_streamed_data_too, mutants.only_joining_nodes_must_finish_streaming),
    Case("R42", old_votes_are_no_quorum_after_q2_falls, mutants.old_votes_count_towards_a_lower_q2),
    Case("R42", a_replica_decides_its_own_votes_before_q2_falls, mutants.old_votes_count_towards_a_lower_q2),
    Case("R42", an_undecided_proposal_is_resolved_before_streaming, mutants.streaming_skips_undecided_proposals),
    Case("R42", an_absent_key_is_streamed_with_its_ballot, mutants.streaming_skips_records_without_value),
    Case("R42", a_pending_disk_write_is_streamed, mutants.streaming_skips_pending_writes),
    Case("R42", streamed_data_counts_only_once_it_is_durable, mutants.streamed_data_counts_before_sync),
    Case("R42", an_old_row_does_not_come_back, mutants.returning_replica_keeps_old_rows),
    Case("R42", an_old_row_does_not_come_back_to_a_partition_that_was_once_emptied, mutants.emptied_stays_empty),
    Case("R42", a_late_commit_does_not_bring_back_a_dropped_row, mutants.dropped_row_is_read_until_its_removal),
    Case("R42", nothing_is_purged_while_a_ring_is_joint, mutants.purge_runs_during_joint_ring),
    Case("R35", the_last_copy_of_a_tombstone_is_purged, mutants.only_the_primary_finishes_a_purge),
    Case("R42", a_new_primary_ends_a_purge, mutants.settled_tombstones_are_never_replaced),
    Case(
        "R42",
        a_streamed_tombstone_does_not_supersede_a_late_write,
        mutants.settled_tombstones_are_streamed_as_unsettled,
    ),
    Case(
        "R42", a_streamed_tombstone_does_not_drop_an_earlier_write, mutants.settled_tombstones_are_streamed_as_unsettled
    ),
    Case("R42", a_purged_base_is_past_on_a_new_replica, mutants.streamed_bound_omits_floors),
    Case("R42", an_old_floor_does_not_reject_streamed_data, mutants.old_floors_reject_streamed_records),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
