"""R40, R43: a request that waits while the ring changes continues with the new replicas, and never at a former one."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, finished, isolated, put, read_local, settle, write
from support.membership_changes import MembershipWorld, four, neighbour, shows
from support.world import name_of, put_over

from kvnode.config import Limits, StoreConfig
from kvnode.core import membership
from kvnode.core.model.dedup import has_txn_state
from kvnode.server import messages as m
from kvnode.server.replica.cached_register import MISSED


def joining(**options) -> tuple[MembershipWorld, str, int, list[int]]:
    """Return a world that node 3 joins, a key that moves to it, the replica that loses it, and those that keep it."""
    world = MembershipWorld(**options)
    world.adopt(membership.begin_join(world.membership, world.candidate(3)), *range(4))
    keys = {key: world.hosts[0].node.view.of(name_of(key)).voters for key in map(str, range(100))}
    key, voters = next((key, each) for key, each in keys.items() if each.joining_only)
    former = (voters.members & ~voters.joining).bit_length() - 1
    settle(world)
    return world, key, former, [index for index in world.owners(key) if index not in (former, 3)]


@pytest.mark.reaches("coordinator-no-longer-replica", "request-restarts")
def test_the_copy_of_a_former_replica_is_no_vote_in_a_strong_read() -> None:
    """The last read is still queued when its coordinator learns that the ring has changed."""
    world, key, former, (lagging, current) = joining()
    put(world, b"old", former, key)
    settle(world)
    world.finish_change(lagging, current, 3)
    with isolated(world, current, 3):
        put(world, b"new", current, key)
        reads = [world.get(key, former, r=r) for r in (1, 3, 1)]
        world.adopt(world.membership, former)
        for read in reads:
            assert shows(finished(world, read), b"new"), read.value


@pytest.mark.reaches("request-restarts", "read-from-other-epoch")
def test_an_eventual_quorum_read_is_repeated_in_the_new_ring() -> None:
    world, a, b, c, d = four()
    world.exchange(c, d, b, c, d)
    world.register(a, "k").needs_recovery = MISSED  # the read then asks for whole states
    read = world.get("k", a, strong=False, r=2)
    world.run(0.015)
    world.adopt(world.membership, a)
    assert finished(world, read).value == b"old"


@pytest.mark.reaches("quorum-read-unproved", "ring-changes-between-reads")
def test_a_strong_read_uses_a_round_if_the_ring_changes_before_its_second_try() -> None:
    world, a, b, c, d = four()
    accepts = catch(world, m.Accept, source=b)
    world.put("k", b"new", b)
    world.run()
    read = world.get("k", a, r=3)
    world.run()
    assert read.reply is None
    world.exchange(c, d, a, b, c, d)
    accepts.stop()
    assert finished(world, read).value == b"new"


@pytest.mark.reaches("repair-from-other-epoch")
def test_a_repair_from_the_previous_ring_changes_nothing() -> None:
    world, a, b, c, d = four()
    with isolated(world, b):
        put(world, b"new", a)
    repairs = catch(world, m.Records, target=b)
    assert world.read("k", a, r=3) == b"new"
    world.exchange(c, d, b)
    repairs.release()
    world.run()
    assert world.register(b, "k").latest.committed.body.endswith(b"old")


def test_a_hinted_write_is_redirected_although_the_hint_queues_are_full() -> None:
    """The hint is the only copy of the write, and its own place is the one that it needs."""
    world = MembershipWorld(store=StoreConfig("default", replicas=1), limits=Limits(hints_max=1))
    (owner,) = world.owners("k")
    holder = (owner + 1) % 3
    world.cut(owner, holder)
    write(world, b"v", holder, w=0)
    world.exchange(owner, 3, *range(4))
    world.finish_change(*range(4))
    world.run(2.0)
    assert read_local(world, 3) == b"v"


@pytest.mark.reaches("redirection-waits")
def test_a_hinted_write_that_is_redirected_to_its_holder_waits_for_disk_space() -> None:
    world = MembershipWorld(store=StoreConfig("default", replicas=1))
    (owner,) = world.owners("k")
    left = membership.begin_leave(world.membership, world.config.nodes[owner].id, is_dead=False)
    others = [index for index in range(3) if index != owner]
    preview = MembershipWorld(store=StoreConfig("default", replicas=1))
    preview.adopt(left, *range(3))
    (holder,) = set(preview.owners("k")) - {owner}
    world.cut(owner, holder)
    write(world, b"v", holder, w=0)
    world.adopt(left, *others)
    world.hosts[holder].engine.writable = False
    world.adopt(membership.finish_change(left, b""), *others)
    world.run(2.0)
    world.hosts[holder].engine.writable = True
    world.run(2.0)
    assert read_local(world, holder) == b"v"


def test_a_former_replica_gives_up_the_recovery_of_a_key_at_once() -> None:
    world, a, b, c, d = four()
    write(world, b"v", a, neighbour(world))  # the cleanup must hand this over before it drops "k"
    world.exchange(c, d, a, b, c, d)
    world.run(0.3)
    world.register(c, "k").needs_recovery = MISSED
    queries = catch(world, m.ReadBatch, source=c)
    call = world.write("k", b"mine", c)
    world.run()
    catch(world, m.CheckRows, m.Hints, source=c)
    world.finish_change(a, b, c, d)
    put(world, b"newer", a)
    queries.release()
    world.run(0.5)
    assert call.kind is m.Applied
    assert world.read("k", a) == b"mine"


def test_the_new_replica_removes_a_commit_record_that_was_written_while_it_joined() -> None:
    """The coordinator is the key's only old replica, and loses the key before its own cleanup is due."""
    world = MembershipWorld(store=StoreConfig("default", replicas=1))
    (old,), new = world.owners("k"), 3
    secondary = next(key for key in map(str, range(99)) if world.owners(key) != (old,))
    world.exchange(old, new, *range(4))
    world.run(3.0)
    assert finished(world, world.transact({"k": b"v", secondary: b"v"}, old)).kind is m.Committed
    world.run(1.5)
    world.finish_change(*range(4))
    assert has_txn_state(world.register(new, "k").latest.committed.dedup_table)
    world.run(15.0)
    assert not has_txn_state(world.register(new, "k").latest.committed.dedup_table)


def test_a_former_primary_does_not_purge_its_tombstone() -> None:
    world = MembershipWorld(store=StoreConfig("default", replicas=3, gc_grace_s=60))
    (former, other, _), new = world.owners("k"), 3
    write(world, b"v", other, neighbour(world))  # the cleanup must hand this over before it drops "k"
    put(world, b"old", former, timeout_ms=100)
    finished(world, world.delete("k", former, timeout_ms=100))
    world.exchange(former, new, *range(4))
    world.run(0.5)
    catch(world, m.CheckRows, m.Hints, source=former)
    world.finish_change(*range(4))
    prepares = catch(world, m.PrepareBatch, source=former, optional=True)
    world.run(90.0)
    assert world.register(former, "k").latest.committed_ballot
    assert not prepares.messages


def test_a_commit_in_flight_at_a_former_replica_is_found_by_the_retry() -> None:
    world, a, b, c, d = four()
    secondary = next(key for key in map(str, range(99)) if world.owners(key)[0] == b)
    world.exchange(c, d, a, b, c, d)
    world.run(0.3)
    steps = {"k": put_over(finished(world, world.get("k", a)).etag, b"new"), secondary: b"new"}
    operation = {"sequence": 10**6, "issued_at_ms": world.now_ms()}
    prewrite = catch(world, m.ForwardReply, target=c)
    first = world.transact(steps, c, **operation)
    world.run()
    for source in (a, b, d):
        world.hold(source, c)
    prewrite.release()
    for _ in range(10):  # c gets the promises, but no acknowledgement of its proposal
        if not world.register(a, "k").latest.accepted_ballot:
            for source in (a, b, d):
                world.deliver(source, c)
            world.run()
    assert world.register(a, "k").latest.accepted_ballot
    world.finish_change(a, b, c, d)
    for source in (a, b, d):
        world.cut(source, c)
        world.release(source, c)
        world.reconnect(source, c)
    assert finished(world, first).outcome == "unknown"
    assert finished(world, world.transact(steps, c, attempt=2, **operation)).kind is m.Committed
    assert world.read("k") == world.read(secondary) == b"new"
