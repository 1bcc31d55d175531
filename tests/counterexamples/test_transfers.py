"""Transfers between nodes: new rows without the cache, digests of batches, and records below a floor (R142-R145).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import pytest
from membership_changes import STREAMING, four, neighbour
from reaping import delete_and_purge, purge_world, removed_at
from schedule import Case, both_ways, catch, claim, put, settle, write

from kvnode.config import Limits
from kvnode.core import membership
from kvnode.core.paxos.register import visible_body
from kvnode.server import messages as m
from kvnode.server.replica.acceptor import make_repair_record
from scripts.harness.simulator.mutants import transfers as mutants

pytestmark = pytest.mark.slow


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
    world.exchange(c, d, a, b, c, d)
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
    world.hosts[a].node.budget.charge(0, 20)
    world.hold_disk(d)
    records.release()
    world.run(0.3)
    world.crash(d)
    world.restart(d)
    world.run(5.0)
    assert world.register(d, "k").latest.committed_ballot
    claim(world.register(d, neighbour(world)).latest.overlay, "an acknowledged batch was lost")


def a_record_that_was_read_before_a_purge_stays_below_the_floor() -> None:
    """R145: the record and its mark are delayed until the key has been deleted and purged."""
    world, a, b, _ = purge_world(deleted=False)
    key, mark = world.row_key("k"), world.hosts[b].node.registers.removals.mark
    record = make_repair_record(key, world.register(a, "k").durable)
    delete_and_purge(world, a)
    world.post(a, b, m.Records(1, 1, record, b"", mark))
    world.run()
    claim(removed_at(world, b), "a deleted value came back")


CASES = [
    Case("R142", a_write_does_not_replace_a_queued_row, mutants.arriving_rows_are_not_looked_up),
    Case("R142", a_late_record_does_not_replace_a_stored_one, mutants.stored_keys_count_as_new),
    Case("R143", a_digest_covers_the_ballots, mutants.fingerprints_omit_ballots),
    Case("R143", a_digest_covers_the_entries, mutants.fingerprints_omit_entries),
    Case("R143", a_node_that_dropped_a_batch_is_sent_it_again, mutants.digests_outlast_their_rows),
    Case("R143", a_batch_that_a_power_cut_undoes_is_sent_again, mutants.streaming_ignores_a_restart_of_the_receiver),
    Case("R145", a_record_that_was_read_before_a_purge_stays_below_the_floor, mutants.every_mark_lifts_the_floor),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
