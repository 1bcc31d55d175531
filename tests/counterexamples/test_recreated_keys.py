"""A key that is written again during or after its purge loses no write (R7, R12, R35, R38, R80, C18, C19).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

import pytest
from support.fixed_schedules import (
    Case,
    applied,
    both_ways,
    catch,
    claim,
    finished,
    isolated,
    put,
    read_local,
    settle,
    write,
)
from support.purge_steps import GRACE_S, WINDOW_S, absent_everywhere, purge_world, purge_world_at_step, removed_at
from support.world import World, name_of

from kvclient.wire.values import body_version
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import purge
from scripts.harness.simulator.mutants import recreated_keys as mutants


def claim_everywhere(world: World, value: bytes) -> None:
    settle(world, 4.0)
    found = [read_local(world, at) for at in world.owners("k")] + [world.read("k", r=3)]
    claim(found == [value] * 4, f"the replicas and a strong read return {found}, not {value!r}")


def half_removed() -> tuple[World, int, int, int]:
    """Return a world in which the primary keeps the settled tombstone of "k", which the others have removed."""
    world, a, b, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    replies = catch(world, m.PurgeReply, target=a)
    removals.release()
    world.run()
    replies.stop()
    assert [removed_at(world, at) for at in (a, b, c)] == [False, True, True]
    return world, a, b, c


def test_a_create_survives_the_removal_at_its_coordinator() -> None:
    """C18."""
    world, _a, _b, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    prepares = catch(world, m.PrepareBatch, source=c)
    created = world.put("k", b"first", c)
    world.run()
    removals.release(target=c)
    world.run()
    assert not removed_at(world, c), "it has promised the create's ballot"
    prepares.release()
    applied(world, created)
    claim(read_local(world, c) == b"first", "the coordinator reads its own write as absent")
    write(world, b"second", c, token=created.reply.payload)
    claim_everywhere(world, b"second")


@pytest.mark.reaches("fetched-record-below-floor", "read-repeated-above-floor")
@pytest.mark.reaches("own-commit-below-floor")
def a_put_builds_on_a_record_below_the_floor() -> None:
    """C18, for a replica that missed the record, and whose floor has risen since by the purge of another key."""
    world, a, _b, c = purge_world(put_first=False, deleted=False)
    catch(world, m.Accept, m.Records, m.Commits, m.Hints, target=c)
    created = put(world, b"first", a)
    settle(world)
    world.register(c, "k").floor = world.register(a, "k").promise
    write(world, b"second", c, token=created.reply.payload)
    claim(world.read("k", c) == b"second", "an acknowledged write was lost")


@pytest.mark.reaches("write-builds-on-token")
def a_later_put_beats_one_on_the_settled_tombstone() -> None:
    """C19."""
    world, a, b, _c = half_removed()
    with isolated(world, a):
        first = write(world, b"first", a)
        write(world, b"second", b, token=first.reply.payload)
    claim_everywhere(world, b"second")


@pytest.mark.reaches("timestamp-confirmed")
def a_version_from_before_the_removal_stays_valid() -> None:
    """R25."""
    world, a, _b, _c, removals = purge_world_at_step(m.PURGE_REMOVE)
    issued = finished(world, world.request(a, m.GetTimestamp, name_of("k"), 5000, b""))
    removals.release()
    world.run()
    assert absent_everywhere(world)
    call = finished(world, world.write("k", b"new", a, stamp=issued.reply.stamp))
    claim(call.kind is m.Applied, str(call.reply))
    claim_everywhere(world, b"new")


def a_strong_read_finds_a_put_that_was_versioned_on_a_purged_default_delete() -> None:
    """R15: the key never had a strong write, so the entry has no base ballot, and it is not flagged `absent`."""
    world, a, _b, c = purge_world(put_first=False, deleted=False)
    write(world, b"old", a, w=3)
    write(world, None, a, w=3)
    settles = catch(world, m.PURGE_SETTLE, source=a)
    settles.wait()
    issued = finished(world, world.request(c, m.GetTimestamp, name_of("k"), 5000, b""))
    settles.release()
    world.run(0.1)
    assert absent_everywhere(world)
    write(world, b"new", c, stamp=issued.reply.stamp)
    claim_everywhere(world, b"new")


def a_fold_does_not_supersede_the_next_put() -> None:
    """R38: a strong read folds the first put over the settled tombstone, while a removed replica takes the second."""
    world, a, _b, c = half_removed()
    first = write(world, b"first", c, w=3)
    with isolated(world, c):
        assert world.read("k", a) == b"first"
        write(world, b"second", c, token=first.reply.payload)
    claim_everywhere(world, b"second")


def a_settled_replica_stores_a_put_on_the_recreated_key() -> None:
    """R8, R29: the put is based on a folded write that the settled replica has missed, and is below its tombstone."""
    world, a, b, c = half_removed()
    first = write(world, b"first", c, w=3)
    missed = catch(world, m.Accept, m.Records, m.Commits, m.Hints, target=a)
    assert world.read("k", c) == b"first"
    catch(world, m.Entry, target=b)
    write(world, b"second", c, w=2, token=first.reply.payload)
    world.crash(c)
    missed.stop()
    claim(world.read("k", b) == b"second", "a strong read misses a write that a quorum has acknowledged")


def a_proposal_does_not_revive_the_tombstone() -> None:
    """R38."""
    world, a, b, _c = half_removed()
    write(world, b"new", b, w=3)
    assert world.read("k", b, r=3) == b"new"
    claim(read_local(world, a) == b"new", "an existing key was read as absent")


@pytest.mark.reaches("settle-refused")
def a_tombstone_is_not_removed_during_a_round() -> None:
    """R35: the retry of a failed condition records its outcome in the tombstone that it found unsettled."""
    world, _a, b, c, settles = purge_world_at_step(m.PURGE_SETTLE)
    accepts = catch(world, m.Accept, source=b)
    removals = catch(world, m.PURGE_REMOVE, optional=True)
    promises = catch(world, m.Promise, m.BatchReply, target=b)
    world.put("k", b"v", b, etag="AAAA", attempt=2)
    world.run()
    promises.messages = [each for each in promises.messages if each[0] == c]  # the primary has already settled it
    settles.release()
    world.run()
    removals.release(target=c)
    world.run()
    promises.release()
    world.run()
    with isolated(world, c):
        write(world, b"new", c)
        accepts.release()
        world.run(0.1)
    claim_everywhere(world, b"new")


def a_late_commit_of_the_tombstone_is_rejected_beside_a_proposal() -> None:
    """R12."""
    world, a, b, c = half_removed()
    tombstone = world.register(a, "k").latest
    write(world, b"new", c, w=3)
    assert world.read("k", b, r=3) == b"new"
    epoch = world.hosts[a].node.view.epoch
    world.post(
        a, c, m.Records(0, epoch, [world.row_key("k"), tombstone.committed_ballot, tombstone.committed.body, b"", b""])
    )
    world.run()
    claim(read_local(world, c) == b"new", "an existing key was read as absent")


def a_reply_does_not_outrank_a_put_that_the_replica_lacks() -> None:
    """R38, R112: the client asks other replicas only if the reply's version is below that of its own write."""
    world, a, b, _c = half_removed()
    with isolated(world, a):
        written = write(world, b"new", b)
        reply = finished(world, world.get("k", a, strong=False)).reply
    claim(body_version(reply.body) < written.reply.payload, "the tombstone looks newer than the write")


@pytest.mark.reaches("watch-ahead-of-replica")
def a_watch_ends_when_its_tombstone_is_purged() -> None:
    """R80."""
    world, a, _b, _c = purge_world()
    seen = body_version(finished(world, world.get("k", a)).reply.body)
    world.run(WINDOW_S + 2 * GRACE_S)
    assert absent_everywhere(world)
    watch = world.request(a, m.Watch, name_of("k"), seen, 30_000)
    write(world, b"new", a)
    world.run(0.5)
    claim(watch.reply is not None, "the watch is late")


CASES = [
    Case(
        "R15",
        a_strong_read_finds_a_put_that_was_versioned_on_a_purged_default_delete,
        mutants.absent_key_folds_only_flagged_entries,
    ),
    Case("R12", a_put_builds_on_a_record_below_the_floor, mutants.own_commit_ignores_floor),
    Case("R7", a_later_put_beats_one_on_the_settled_tombstone, mutants.purged_base_is_rejected),
    Case("R7, R25", a_version_from_before_the_removal_stays_valid, mutants.purged_base_is_rejected),
    Case("R38", a_fold_does_not_supersede_the_next_put, mutants.fold_inherits_settled_ballot),
    Case("R8", a_settled_replica_stores_a_put_on_the_recreated_key, mutants.settled_tombstone_supersedes_entries),
    Case("R38", a_proposal_does_not_revive_the_tombstone, mutants.accept_unsettles_tombstone),
    Case("R35", a_tombstone_is_not_removed_during_a_round, purge.purge_ignores_later_promises),
    Case("R12", a_late_commit_of_the_tombstone_is_rejected_beside_a_proposal, mutants.proposal_lifts_the_floor),
    Case("R38", a_reply_does_not_outrank_a_put_that_the_replica_lacks, mutants.settled_tombstone_is_exposed),
    Case("R80", a_watch_ends_when_its_tombstone_is_purged, mutants.watch_waits_for_a_greater_version),
]

test_the_scenario_holds, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
