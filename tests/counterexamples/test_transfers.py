"""Transfers between nodes: new rows without the cache, digests of batches, and records below a floor (R142-R145).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

from unittest.mock import patch

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, isolated, propose_and_die, put, settle, watch, write
from support.membership_changes import STREAMING, MembershipWorld, four, neighbour
from support.purge_steps import GRACE_S, WINDOW_S, delete_and_purge, purge_world, removed_at

from kvnode.config import Limits, StoreConfig
from kvnode.core import membership
from kvnode.core.paxos.register import visible_body
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from kvnode.server.replica import removals
from kvnode.server.replica.acceptor import make_repair_record
from scripts.harness.simulator.mutants import transfers as mutants


@pytest.mark.reaches("arriving-row-looked-up")
def a_write_does_not_replace_a_queued_row() -> None:
    """R142: an eventual write reaches the new replica while the key's streamed row waits for the disk."""
    world, a, b, c, d = four()
    records = catch(world, m.Records, target=d)
    world.exchange(c, d, a, b, c, d)
    world.hold_disk(d)
    world.hosts[d].engine.put_meta("slow", b"", sync=True, callback=None)
    world.run()
    records.release()
    write(world, b"later", a)
    world.release_disk(d)
    world.run()
    stored = world.hosts[d].engine.load(world.row_key("k"))
    claim(stored.committed_ballot and stored.overlay, "the streamed record was lost")


def a_late_record_does_not_replace_a_stored_one() -> None:
    """R142: the new replica has a later record, but only on disk."""
    world, a, b, c, d = four()
    records = catch(world, m.Records, target=d)
    world.exchange(c, d, a, b, c, d)
    put(world, b"new", a)
    settle(world)
    registers, key = world.hosts[d].node.registers, world.row_key("k")
    registers.flush()
    world.run()
    registers._forget(key, registers.get(key))
    records.release()
    world.run()
    claim(world.register(d, "k").latest.committed.body.endswith(b"new"), "a commit was undone")


def a_replica_that_missed_a_write_is_sent_it(*, is_strong: bool) -> None:
    world, a, b, c, d = four(limits=Limits(hint_bytes_max=0))
    lost = catch(world, target=b)
    (put if is_strong else write)(world, b"new", a)
    settle(world)
    lost.stop()
    assert not visible_body(world.register(b, "k").latest).endswith(b"new")
    catch(world, m.TreeRoots, optional=True)  # anti-entropy would repair the key too
    world.exchange(c, d, a, b, c, d)
    settle(world)
    assert world.has_everything(b)
    claim(visible_body(world.register(b, "k").latest).endswith(b"new"), "a replica counts as complete without a write")


def a_digest_covers_the_ballots() -> None:
    """R143."""
    a_replica_that_missed_a_write_is_sent_it(is_strong=True)


def a_digest_covers_the_entries() -> None:
    """R143."""
    a_replica_that_missed_a_write_is_sent_it(is_strong=False)


def a_node_that_dropped_a_batch_is_sent_it_again() -> None:
    """R143: a change is aborted after the transfer, and is then repeated."""
    world, a, b, c, d = four()
    world.exchange(c, d, a, b, c, d)
    settle(world)
    world.adopt(membership.abort_change(world.membership), a, b, c, d)
    settle(world)
    assert removed_at(world, d)
    world.exchange(c, d, a, b, c, d)
    assert world.has_everything(d)
    claim(not removed_at(world, d), "the new replica lacks a key")


@pytest.mark.reaches("partition-streamed-again")
def a_batch_that_a_power_cut_undoes_is_sent_again() -> None:
    """R143: the receiver acknowledges a batch and loses power while the sender waits for its repair budget."""
    world, a, b, c, d = four(limits=Limits(repair_operations_per_s=10))
    write(world, bytes(600_000), a, neighbour(world))  # it is a batch of its own, before that of "k"
    for source in (b, c):
        catch(world, *STREAMING, source=source, target=d)
    records = catch(world, m.Records, source=a, target=d)
    world.exchange(c, d, a, b, c, d)
    world.run(1.0)
    world.hosts[a].node.repair_budget.charge(0, 20)
    world.hold_disk(d)
    records.release()
    world.run(0.3)
    world.crash(d)
    world.restart(d)
    world.run(5.0)
    assert world.register(d, "k").latest.committed_ballot
    claim(world.register(d, neighbour(world)).latest.overlay, "an acknowledged batch was lost")


def a_former_replica_hands_over_a_write_that_only_it_has() -> None:
    """R43, R143: the change has not waited for the streams of c, and the other replicas' fingerprints lack it."""
    world, a, b, c, d = four(limits=Limits(hint_bytes_max=0))
    lost = catch(world, m.Entry, source=c)
    write(world, b"only here", c)
    lost.stop()
    world.exchange(c, d, a, b, d)
    settle(world)
    world.finish_change(a, b, c, d)
    world.end()
    assert removed_at(world, c)
    claim(world.read("k", a) == b"only here", "an acknowledged write was dropped")


def a_batch_that_was_read_for_another_sender_is_still_decided() -> None:
    """R143, J14: a sender has summarized the batch, as for another sender's digest, before it streams it."""
    world, a, b, c, d = four()
    propose_and_die(world, a, lambda: world.put("k", b"proposed", a))
    proposed = world.register(a, "k").durable.accepted_ballot
    world.cut(a, d)
    rounds = catch(world, m.PrepareBatch, source=a, optional=True)
    world.exchange(c, d, a, b, c, d)
    batches, partition = world.hosts[a].node.background.streaming._batches, world.row_key("k")[:2]
    batches.remember(partition, None, batches.read(partition, None))
    ends = watch(world, m.PartitionStreamed)
    world.reconnect(a, d)
    world.run(1.0)
    rounds.stop()
    assert world.register(a, "k").durable.accepted_ballot == proposed
    is_ended = any(each[:2] == (a, d) and each[2].partition == int.from_bytes(partition, "big") for each in ends)
    claim(not is_ended, "a partition was streamed with an undecided proposal")


def a_record_that_was_read_before_a_purge_stays_below_the_floor() -> None:
    """R145: the record and its removal count are delayed until the key has been deleted and purged."""
    world, a, b, _ = purge_world(deleted=False)
    key, count = world.row_key("k"), world.hosts[b].node.registers.removals.count
    record = make_repair_record(key, world.register(a, "k").durable)
    delete_and_purge(world, a)
    world.post(a, b, m.Records(1, 1, record, b"", count))
    world.run()
    claim(removed_at(world, b), "a deleted value came back")


def a_mark_proves_nothing_after_a_restart() -> None:
    """R145: the new process knows nothing of the removal."""
    world, a, b, _ = purge_world(deleted=False)
    key, count = world.row_key("k"), world.hosts[b].node.registers.removals.count
    record = make_repair_record(key, world.register(a, "k").durable)
    delete_and_purge(world, a)
    world.crash(b)
    world.restart(b)
    world.post(a, b, m.Records(1, 1, record, b"", count))
    world.run()
    claim(removed_at(world, b), "a deleted value came back")


@pytest.mark.patches
def a_mark_proves_nothing_once_removals_are_forgotten() -> None:
    """R145."""
    world, a, b, _ = purge_world(deleted=False)
    key, removed = world.row_key("k"), world.hosts[b].node.registers.removals
    record, count = make_repair_record(key, world.register(a, "k").durable), removed.count
    delete_and_purge(world, a)
    with patch.object(removals, "KEYS_MAX", 1):
        removed.note(world.row_key("other"))
    world.post(a, b, m.Records(1, 1, record, b"", count))
    world.run()
    claim(removed_at(world, b), "a deleted value came back")


def purging(members: int = 3) -> MembershipWorld:
    limits = Limits(scan_pause_s=20.0, hint_bytes_max=0)
    return MembershipWorld(members, store=StoreConfig(gc_grace_s=GRACE_S), limits=limits)


def a_mark_does_not_help_a_node_that_is_no_replica() -> None:
    """R145: a coordinator has kept a record as a hint during the purge, and sends it with a new removal count."""
    world = purging(4)
    a, b, c = world.owners("k")
    put(world, b"old", a, timeout_ms=100)
    settle(world)
    record = make_repair_record(world.row_key("k"), world.register(a, "k").durable)
    delete_and_purge(world, a)
    (other,) = set(range(4)) - {a, b, c}
    catch(world, m.BelowFloor, source=b, optional=True)
    world.post(other, b, m.Hints(1, 1, record, world.hosts[b].node.registers.removals.count))
    world.run()
    claim(removed_at(world, b), "a deleted value came back")


def the_only_remaining_replica_gets_a_record_below_its_floor() -> None:
    """R42, R145: it has missed a write, and another key's purge has raised its floor. No round repairs it in time."""
    world = purging()
    a, b, c = world.owners("k")
    with isolated(world, a):
        put(world, b"kept", b)
        settle(world)
    world.delete(neighbour(world), b, timeout_ms=100)
    world.run(WINDOW_S + 2 * GRACE_S)
    assert removed_at(world, a)
    assert world.register(a, "k").floor > world.register(b, "k").latest.committed_ballot
    catch(world, m.BelowFloor, source=a, optional=True)
    before = world.membership
    world.adopt(
        membership.begin_change(before, before.ring._replace(stores={"default": Quorums(1, 1, 1)}), {}), a, b, c
    )
    world.end()
    assert world.owners("k") == (a,)
    claim(world.read("k", a) == b"kept", "an acknowledged write was lost")


def a_streamed_tombstone_does_not_undo_its_removal() -> None:
    """R38, R145: one replica has missed the last step of the purge, and streams its settled tombstone to the others."""
    world = purging()
    a, b, c = world.owners("k")
    put(world, b"old", a, timeout_ms=100)
    catch(world, m.PURGE_REMOVE, target=b)
    # Its row walk skips a key that is busy. Otherwise it would finish the purge itself (R35).
    world.hosts[b].node.background.purge._busy.add(world.row_key("k"))
    delete_and_purge(world, a)
    assert removed_at(world, c)
    state = world.register(b, "k").durable
    assert state.settled
    world.exchange(a, 3, a, b, c, 3)
    settle(world)
    claim(removed_at(world, c), "a purged tombstone came back as unsettled")


CASES = [
    Case("R142", a_write_does_not_replace_a_queued_row, mutants.arriving_rows_are_not_looked_up),
    Case("R142", a_late_record_does_not_replace_a_stored_one, mutants.stored_keys_count_as_new),
    Case("R143", a_digest_covers_the_ballots, mutants.fingerprints_omit_ballots),
    Case("R143", a_digest_covers_the_entries, mutants.fingerprints_omit_entries),
    Case("R143", a_node_that_dropped_a_batch_is_sent_it_again, mutants.digests_outlast_their_rows),
    Case("R143", a_batch_that_a_power_cut_undoes_is_sent_again, mutants.streaming_ignores_a_restart_of_the_receiver),
    Case("R143", a_former_replica_hands_over_a_write_that_only_it_has, mutants.handover_takes_any_reply_for_a_copy),
    Case("R143", a_batch_that_was_read_for_another_sender_is_still_decided, mutants.summaries_hide_undecided_proposals),
    Case("R145", a_record_that_was_read_before_a_purge_stays_below_the_floor, mutants.every_mark_lifts_the_floor),
    Case("R145", a_mark_proves_nothing_after_a_restart, mutants.marks_outlast_a_restart),
    Case("R145", a_mark_proves_nothing_once_removals_are_forgotten, mutants.marks_outlast_forgotten_removals),
    Case("R145", a_mark_does_not_help_a_node_that_is_no_replica, mutants.marks_of_any_sender_lift_the_floor),
    Case(
        "R42, R145", the_only_remaining_replica_gets_a_record_below_its_floor, mutants.old_floors_stay_in_a_joint_ring
    ),
    Case("R38, R145", a_streamed_tombstone_does_not_undo_its_removal, mutants.every_streamed_record_lifts_the_floor),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
