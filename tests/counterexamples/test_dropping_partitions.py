"""Membership changes: a node drops the partitions that it no longer owns without losing data (R43).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, isolated, put, read_local, settle, write
from support.membership_changes import (
    STREAMING,
    MembershipWorld,
    four,
    neighbour,
    shows,
    stall_before_activation,
    step_disk,
)
from support.purge_steps import removed_at

from kvclient.wire import codes
from kvnode.config import Limits, StoreConfig
from kvnode.core import membership
from kvnode.core.model.dedup import latest_intent
from kvnode.core.model.operation import ACCEPT_AGAIN
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import membership as mutants

# -- Rows


def data_that_is_streamed_again_is_not_dropped() -> None:
    """A change is aborted and immediately repeated.

    The joining node receives all data again while it is still returning an eventual write from the first attempt.
    """
    world, a, b, c, d = four()
    catch(world, *STREAMING, m.Hints, target=b)
    with isolated(world, b):
        put(world, b"new", a)
        settle(world)
    world.exchange(c, d, a, b, c, d)
    write(world, b"v", a, neighbour(world))
    catch(world, m.TreeRoots, optional=True)
    digests, hints = catch(world, m.CheckRows, source=d), catch(world, m.Hints, source=d, optional=True)
    world.adopt(membership.abort_change(world.membership), a, b, c, d)
    world.exchange(c, d, a, b, c, d)
    digests.release()
    world.run(0.5)
    assert world.has_everything(d)
    hints.release()
    world.end()
    assert world.membership.number == 5
    with isolated(world, a):
        claim(shows(finished(world, world.get("k", b)), b"new"), "a write was lost")


def a_former_replica_stores_no_late_commit() -> None:
    """R43: a node coordinates a write, and the acknowledgements arrive after it has stopped being a replica."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    late = catch(world, m.Accepted, target=c)
    call = world.put("k", b"new", c)
    world.run()
    world.finish_change(a, b, c, d)
    settle(world)
    late.release()
    world.run(5.0)
    assert call.kind is m.Applied
    claim(removed_at(world, c), "the former replica kept a row that will never be removed")


def replacing_with_late_cleanup() -> tuple[MembershipWorld, int, int, int, int]:
    """Like `four`, but "k" has only an eventual write, and d is replacing c, whose cleanup will be delayed."""
    store = StoreConfig("default", replicas=3, gc_grace_s=60)
    world = MembershipWorld(store=store, limits=Limits(scan_pause_s=20.0))  # both settings make the purge come early
    (a, b, c), d = world.owners("k"), 3
    write(world, b"deleted", a)
    settle(world)
    world.exchange(c, d, a, b, c, d)
    catch(world, m.CheckRows, m.Hints, source=c)
    return world, a, b, c, d


def move_and_purge(world: MembershipWorld, a: int, b: int, c: int, d: int) -> None:
    """Complete the replacement of c, delete "k", and wait until its new replicas have purged it."""
    world.finish_change(a, b, c, d)
    assert finished(world, world.delete("k", a, timeout_ms=100)).kind is m.Applied
    world.run(300.0, until=lambda: all(removed_at(world, index) for index in (a, b, d)))
    assert [removed_at(world, index) for index in (a, b, c, d)] == [True, True, False, True]


@pytest.mark.reaches("coordinator-no-longer-replica")
def a_transaction_at_a_former_replica_restores_no_purged_value() -> None:
    """R40: a transaction only reads its primary key, which moves away and is purged before the transaction commits."""
    world, a, b, c, d = replacing_with_late_cleanup()
    secondary = next(key for key in map(str, range(99)) if world.owners(key)[0] == b)
    steps = {"k": [[m.KEEP, m.CHECK_NONE, "", b"", 0]], secondary: b"new"}
    operation = {"sequence": 1, "issued_at_ms": world.now_ms(), "timeout_ms": 600_000}
    prewrite = catch(world, m.Prewrite, source=c)
    first = world.transact(steps, c, **operation)
    move_and_purge(world, a, b, c, d)
    prewrite.release()
    finished(world, first)
    claim(world.read("k", a) is None, "the deleted value is back")
    assert first.refusal == (codes.QUORUM_UNREACHABLE, "not applied", 0)
    assert finished(world, world.transact(steps, a, attempt=2, **operation)).kind is m.Committed
    assert world.read(secondary) == b"new"


def a_background_round_at_a_former_replica_restores_no_purged_value() -> None:
    """R40: a node starts a round that it scheduled as a replica, such as one that decides an abandoned proposal."""
    world, a, b, c, d = replacing_with_late_cleanup()
    move_and_purge(world, a, b, c, d)
    node, key = world.hosts[c].node, world.row_key("k")
    assert node.strong.resolve(key, node.view.of_key(key), ACCEPT_AGAIN)
    world.run(1.0)
    claim(world.read("k", a) is None, "the deleted value is back")


def a_former_replica_does_not_wait_for_its_outdated_intent() -> None:
    """R40: a node coordinates a transaction on a key that it has lost, and still has another transaction's intent."""
    world, a, b, c, d = four()
    write(world, b"v", a, neighbour(world))  # the cleanup must hand this over before it drops "k"
    secondary, primary = [key for key in map(str, range(99)) if world.owners(key)[0] == b][:2]
    world.exchange(c, d, a, b, c, d)
    other_reply = catch(world, m.ForwardReply, target=b)
    world.transact({primary: b"other", "k": b"other"}, b)
    world.run(0.01)
    own_reply = catch(world, m.ForwardReply, target=c)
    own = world.transact({"k": b"own", secondary: b"own"}, c)
    world.run(0.01)
    catch(world, m.CheckRows, m.Hints, source=c)  # delays the cleanup
    world.finish_change(a, b, c, d)
    other_reply.release()
    world.run(0.2)
    assert latest_intent(world.register(c, "k").latest)
    assert not latest_intent(world.register(a, "k").latest)
    own_reply.release()
    world.run(1.0)
    claim(own.reply is not None, "the transaction waits for an intent that nothing will resolve")
    assert own.refusal == (codes.QUORUM_UNREACHABLE, "not applied", 0)


@pytest.mark.reaches("scan-at-former-replica")
def a_former_replica_serves_no_scan() -> None:
    """R43: a client with an outdated ring scans a former replica. An empty page would wrongly mean that there are no
    keys.
    """
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    world.finish_change(a, b, c, d)
    settle(world)
    call = world.request(c, m.Scan, "default", "", [*range(world.config.partitions)], "", 10, 0)
    world.run()
    claim(type(call.reply) is m.Failed or call.reply.rows, f"keys are missing: {call.reply}")


# -- Eventual writes that only the leaving node has


def write_at_leaving_replica() -> tuple[MembershipWorld, int, int, int]:
    """Return a world in which the leaving replica has the only copy of an eventual write, and the three
    old replicas.
    """
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, d)
    catch(world, m.Entry)
    write(world, b"v", c)  # c has not learned of the change
    world.finish_change(a, b, d)
    return world, a, b, c


def the_removal_of_rows_leaves_room_in_the_log() -> None:
    """R94."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    world.hosts[c].node.engine.groups.is_crowded = True
    world.end()
    claim(world.hosts[c].node.background.streaming.leaving, "the removal of rows fills the log")
    world.hosts[c].node.engine.groups.is_crowded = False
    world.run(1.0)
    assert not world.hosts[c].node.background.streaming.leaving


def a_leaving_replica_transfers_its_eventual_writes() -> None:
    """J6: an eventual write was acknowledged only by the replica that leaves."""
    world, a, b, c = write_at_leaving_replica()
    world.adopt(world.membership, c)
    world.run(1.0)
    claim(b"v" in (read_local(world, a), read_local(world, b)), "a write was lost")


def a_leaving_replica_transfers_its_writes_after_a_crash() -> None:
    """J6: the leaving replica loses power as soon as the new ring is on disk."""
    world, a, b, c = write_at_leaving_replica()
    hints = catch(world, m.Hints, source=c, optional=True)
    world.hold_disk(c)
    world.adopt(world.membership, c)
    while world.hosts[c].node.view.membership != world.membership:
        step_disk(world, c)
    world.crash(c)
    hints.stop()
    world.restart(c)
    world.run(1.0)
    claim(b"v" in (read_local(world, a), read_local(world, b)), "a write was lost")


def test_a_restart_resumes_the_cleanup_of_a_later_change_too() -> None:
    world, a, b, c = write_at_leaving_replica()
    world.hosts[c].node.engine.put_meta("left", (1).to_bytes(8, "big"), sync=True, callback=None)  # an earlier cleanup
    hints = catch(world, m.Hints, source=c)
    world.adopt(world.membership, c)
    world.run(0.1)
    world.crash(c)
    hints.stop()
    world.restart(c)
    world.run(1.0)
    assert not world.register(c, "k").latest.overlay
    assert b"v" in (read_local(world, a), read_local(world, b))


def a_leaving_replica_waits_for_its_disk() -> None:
    """J6: the new ring reaches the disk before the write does, and the write is acknowledged afterwards."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, d)
    catch(world, m.Entry)
    world.finish_change(a, b, d)
    world.hold_disk(c)
    world.adopt(world.membership, c)
    step_disk(world, c)
    call = world.write("other", b"v", c)
    while world.hosts[c].node.view.membership != world.membership:
        step_disk(world, c)
    world.run(0.09)  # the sync is not overdue yet, so no replica stands in (R29)
    world.release_disk(c)
    world.run(1.0)
    assert call.kind is m.Applied
    claim(b"v" in (read_local(world, a, "other"), read_local(world, b, "other")), "a write was lost")


# -- Hints for replicas that are unreachable


def hint_for_leaving_replica() -> tuple[MembershipWorld, int, int]:
    """Return a world in which the only replica of "k" leaves while another node holds a hint for it.

    Also return the replacement node and the node with the hint.
    """
    world = MembershipWorld(store=StoreConfig("default", replicas=1))
    (owner,) = world.owners("k")
    holder = (owner + 1) % 3
    world.cut(owner, holder)
    write(world, b"v", holder, w=0)
    world.exchange(owner, 3, *range(4))
    return world, 3, holder


@pytest.mark.reaches("hinted-write-redirected")
def a_hint_for_a_leaving_node_reaches_its_replacement() -> None:
    """J6: the hint is the only copy of the write."""
    world, owner, _ = hint_for_leaving_replica()
    world.finish_change(*range(4))
    world.run(2.0)
    claim(read_local(world, owner) == b"v", "a write was lost")


def a_hint_for_a_former_member_survives_a_crash() -> None:
    """J6: the node with the hint restarts after the hint's target has left the cluster."""
    world, owner, holder = hint_for_leaving_replica()
    with isolated(world, owner):
        world.finish_change(*range(4))
    world.crash(holder)
    world.restart(holder)
    world.run(2.0)
    claim(read_local(world, owner) == b"v", "a write was lost")


def a_hint_is_kept_while_its_holder_is_inactive() -> None:
    """R42: the target returns while the node with the hint is inactive, clearing its old rows of other keys.

    With one replica, the hint is the only copy of the write. With two, it refers to the holder's own copy.
    """
    for replicas in (1, 2):
        world = MembershipWorld(store=StoreConfig("default", replicas=replicas))
        owner, holder, leaver = dict.fromkeys((*world.owners("k"), 0, 1, 2))
        world.cut(owner, holder)
        write(world, b"v", holder, w=0)
        left = membership.begin_leave(world.membership, world.config.nodes[leaver].id, is_dead=False)
        stall_before_activation(world, holder, left)
        world.reconnect(owner, holder)
        world.run(1.0)
        claim(world.hosts[holder].node.hints.has_pending_for(owner), "a hint was dropped")
        world.release_disk(holder)
        world.adopt(left, owner, leaver)
        world.run(2.0)
        claim(read_local(world, owner) == b"v", "a write was lost")


CASES = [
    Case("R94", the_removal_of_rows_leaves_room_in_the_log, mutants.removal_of_rows_never_pauses),
    Case("R43", data_that_is_streamed_again_is_not_dropped, mutants.cleanup_ignores_epoch_change),
    Case("R43", a_former_replica_stores_no_late_commit, mutants.former_replica_accepts_key),
    Case("R40", a_transaction_at_a_former_replica_restores_no_purged_value, mutants.former_replica_runs_rounds),
    Case("R40", a_background_round_at_a_former_replica_restores_no_purged_value, mutants.former_replica_runs_rounds),
    Case("R40", a_former_replica_does_not_wait_for_its_outdated_intent, mutants.former_replica_trusts_its_intent),
    Case("R43", a_former_replica_serves_no_scan, mutants.former_replicas_serve_scans),
    Case("R43", a_leaving_replica_transfers_its_eventual_writes, mutants.leaving_node_drops_eventual_writes),
    Case("R43", a_leaving_replica_transfers_its_writes_after_a_crash, mutants.restart_skips_cleanup),
    Case("R43", a_leaving_replica_waits_for_its_disk, mutants.streaming_skips_pending_writes),
    Case("R43", a_hint_for_a_leaving_node_reaches_its_replacement, mutants.hints_for_former_replica_are_dropped),
    Case("R43", a_hint_for_a_former_member_survives_a_crash, mutants.hints_for_former_replica_are_dropped),
    Case("R42", a_hint_is_kept_while_its_holder_is_inactive, mutants.non_participant_keeps_participating),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)


def test_a_new_replica_keeps_a_hint_while_no_old_replica_is_reachable() -> None:
    """R41: its own copy is not enough until the change completes, and it needs no hint for itself."""
    world = MembershipWorld(store=StoreConfig("default", replicas=1))
    (owner,) = world.owners("k")
    world.exchange(owner, 3, *range(4))
    world.cut(owner, 3)
    write(world, b"v", 3, w=0)
    world.reconnect(owner, 3)
    world.run(2.0)
    assert read_local(world, owner) == b"v"
    world.finish_change(*range(4))
    world.run(2.0)
    assert read_local(world, 3) == b"v"
