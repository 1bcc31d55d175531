"""A purge in batches takes the same steps for each key as a purge of that key alone (R35)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, put, settle, watch, write
from support.purge_steps import GRACE_S, WINDOW_S, absent_everywhere, purge_world, purge_world_at_step, removed_at
from support.world import World

from kvnode.server import messages as m
from scripts.harness.simulator.mutants import purge


def deleted_together(count: int) -> tuple[World, list[str]]:
    """Return a world with `count` deleted keys that have the replicas of "k", in the same order."""
    world, a, _, _ = purge_world(deleted=False, put_first=False)
    keys = [key for number in range(200 * count) if world.owners(key := f"k{number}") == world.owners("k")][:count]
    for key in keys:
        world.delete(key, a, timeout_ms=100)
    settle(world)
    return world, keys


@pytest.mark.reaches("purge-finds-other-row")
def a_batch_finds_the_write_that_its_primary_missed() -> None:
    world, a, b, _ = purge_world()
    for host in world.hosts:
        host.node.hints.is_on = False
    missed = catch(world, m.PrepareBatch, m.Accept, m.Commits, m.Records, source=b, target=a)
    put(world, b"new", b)
    settle(world)
    assert world.register(a, "k").latest.committed.is_tombstone
    world.run(GRACE_S + 10.0)
    missed.stop()
    claim(world.read("k", b) == b"new", "an acknowledged write was lost")


def one_key_stops_and_the_others_of_its_batch_go_on() -> None:
    world, keys = deleted_together(3)
    a, b, c = world.owners("k")
    settles = catch(world, m.PURGE_SETTLE, source=a)
    settles.wait()
    batch = [key for key, _ in settles.messages[0][2].items]
    first, written, last = sorted(keys, key=lambda key: batch.index(world.row_key(key)))
    catch(world, m.Entry, source=c)
    write(world, b"new", c, written)
    settles.release()
    world.run(1.0)
    claim(not removed_at(world, b, written), "a tombstone was removed although a replica has not settled it")
    assert absent_everywhere(world, first)
    assert absent_everywhere(world, last)
    assert world.read(written, a, r=3) == b"new"


CASES = [
    Case("R35", a_batch_finds_the_write_that_its_primary_missed, purge.purge_ignores_committed_ballots),
    Case("R35", one_key_stops_and_the_others_of_its_batch_go_on, purge.purge_batch_shares_its_first_outcome),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)


def test_keys_that_are_due_together_share_every_message() -> None:
    world, keys = deleted_together(20)
    sent = watch(world, *m.BETWEEN_NODES)
    world.run(WINDOW_S + GRACE_S + 5.0)
    assert all(absent_everywhere(world, key) for key in keys)
    assert m.Commits not in {type(message) for *_, message in sent}
    steps = [message for *_, message in sent if isinstance(message, m.PurgeStep)]
    assert sum(len(step.items) for step in steps) >= 3 * len(steps)


def test_a_write_does_not_wait_for_a_purge_that_lacks_a_replica() -> None:
    world, a, _, c = purge_world()
    promises = catch(world, m.PURGE_PROMISE, source=a, target=c)
    promises.wait()
    call = world.put("k", b"new", a)
    world.run(0.01)
    assert call.reply is not None
    assert world.read("k", a) == b"new"


@pytest.mark.parametrize("step", [-1, len(m.PURGE_STEPS)])
def test_a_batch_with_an_unknown_step_is_rejected(step: int) -> None:
    world, a, b, _ = purge_world()
    ballot = world.register(b, "k").latest.committed_ballot
    world.post(a, b, m.PurgeStep(1, 1, step, ballot, [(world.row_key("k"), ballot)]))
    with pytest.raises(m.MessageError, match="unknown step"):
        world.run()


def test_a_delete_during_a_purge_does_not_wait_for_the_former_grace_period() -> None:
    world, a, _, _, promises = purge_world_at_step(m.PURGE_PROMISE)
    replies = catch(world, m.PurgeReply, target=a)
    promises.release()
    world.run()
    write(world, None, a)  # all replicas have promised, but the primary has not counted their replies
    replies.release()
    world.run(4.5)  # a row walk would find the key too, but later
    assert not world.register(a, "k").latest.overlay


def test_a_delete_just_after_the_removal_of_a_tombstone_is_purged_too() -> None:
    world, a, _, _, removals = purge_world_at_step(m.PURGE_REMOVE)
    world.hold_disk(a)
    removals.release()
    world.run()
    world.write("k", None, a)  # the primary has removed its row last, and waits for its disk
    world.run()
    assert world.register(a, "k").latest.overlay
    world.release_disk(a)
    world.run(2.5)  # a row walk would find the key too, but later
    assert not world.register(a, "k").latest.overlay
