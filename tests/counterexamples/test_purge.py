"""Purging tombstones must not revive deleted data, lose writes or forget promises (R34-R38, C11, R23).

Each scenario runs twice: it must pass on the real code, and fail with the mutant that disables its rule.
"""

from __future__ import annotations

from support.fixed_schedules import (
    Case,
    Caught,
    both_ways,
    catch,
    claim,
    finished,
    isolated,
    read_local,
    restart_all,
    settle,
    write,
)
from support.purge_steps import (
    GRACE_S,
    absent_everywhere,
    delete_and_purge,
    purge_world,
    purge_world_at_step,
    removed_at,
)
from support.world import World, name_of

from kvnode.server import messages as m
from kvnode.server.repair.anti_entropy.transfer import Delivery
from scripts.harness.simulator.mutants import hints, purge, repair, rounds


def a_purge_keeps_the_promise() -> None:
    """C11, R36: replica A promises ballot 9, then purges the tombstone.

    If its floor were below 9, a create at ballot 7 and the delayed Accept at ballot 9 would both succeed.
    """
    world, a, b, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    catch(world, m.PrepareBatch, source=c, target=b)
    promises = catch(world, m.Promise, m.BatchReply, source=a, target=c)
    nine = world.put("k", b"nine", c, create=True)
    world.run()
    assert promises.messages, "A has not promised"
    removals.release()
    world.run()
    assert removed_at(world, b)
    accepts = catch(world, m.Accept, source=c)
    promises.release()
    world.run()
    world.hosts[b].clock.offset_ms = -400
    world.hold(b, c)
    seven = world.put("k", b"seven", b, create=True)
    world.run(0.1)
    accepts.release(target=a)
    world.run()
    world.release(b, c)
    world.run(2.0)
    claim([nine.kind, seven.kind].count(m.Applied) <= 1, "two creates of one key succeeded")


def a_purge_needs_all_replicas() -> None:
    """R35: a replica with the old value is unreachable during the purge, and would bring the value back."""
    world, a, b, c = purge_world(deleted=False)
    with isolated(world, c):
        world.delete("k", a)
        world.run(300.0)
        stats = world.hosts[a].node.background.stats()["tombstones"]
    settle(world)
    for at in (c, b):
        claim(world.read("k", at) is None, "a deleted value came back")
    claim(read_local(world, c) is None, "an eventual read returned a deleted value")
    claim(stats["waits_for"] == {world.config.nodes[c].id: 1}, f"the unreachable node is not reported: {stats}")
    world.run(300.0)
    claim(absent_everywhere(world), "the tombstone was never purged")


def all_settle_before_one_removes() -> None:
    """R35: one replica has removed the tombstone, while another would still let it supersede a new eventual write."""
    world, a, b, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    removals.release(target=c)
    world.run()
    assert removed_at(world, c), "the tombstone is still there"
    call = world.write("k", b"new", c)
    world.run(1.0)
    assert call.kind is m.Applied
    for at in (b, a, c):
        claim(world.read("k", at) == b"new", "an acknowledged write was lost")


def stays_deleted(world: World, a: int, b: int) -> None:
    """Check that neither an eventual read nor a strong read finds the key."""
    claim(read_local(world, a) is None, "a deleted value came back")
    claim(world.read("k", b) is None, "a deleted value came back")


def late_write(*, is_purged: bool) -> tuple[World, int, int, int, Caught]:
    """Return a world with an eventual write delayed on its way to the primary, optionally until after a purge."""
    world, a, b, c = purge_world(deleted=False)
    entries = catch(world, m.Entry, source=c, target=a)
    write(world, b"late", c)
    if is_purged:
        delete_and_purge(world, a)
        assert removed_at(world, a), "the tombstone is still there"
    return world, a, b, c, entries


def late_writes_are_refused() -> None:
    """R37: an eventual write that was delayed for longer than gc_grace arrives at an absent key."""
    world, a, b, _c, entries = late_write(is_purged=True)
    entries.release()
    world.run()
    stays_deleted(world, a, b)
    claim(world.hosts[a].node.acceptor.stale == 1, "the stale write was not counted")


def a_hint_does_not_outlive_a_purge() -> None:
    """R32, R37: a node that is no replica keeps a write with w="any" while the key is deleted and purged."""
    world, a, b, c = purge_world(deleted=False, put_first=False, nodes=4)
    (fallback,) = {0, 1, 2, 3} - {a, b, c}
    with isolated(world, fallback):
        write(world, b"late", fallback, w=0)
        delete_and_purge(world, a)
        assert absent_everywhere(world), "the tombstone is still there"
    world.run(3.0)
    stays_deleted(world, a, b)


def tombstones_wait_for_late_writes() -> None:
    """R35: a write delayed for less than gc_grace must still find the tombstone that supersedes it."""
    world, a, b, _c, entries = late_write(is_purged=False)
    world.delete("k", a, timeout_ms=100)
    world.run(80.0)
    entries.release()
    world.run()
    stays_deleted(world, a, b)


def a_late_write_is_rejected_despite_a_neutral_record() -> None:
    """R37: a write delayed past a purge finds a record that does not supersede it.

    That record is either the deduplication table of a rejected retry (R23), or an undecided proposal.
    """
    for is_proposal in (False, True):
        world, a, b, c, entries = late_write(is_purged=True)
        if is_proposal:
            lost = catch(world, m.Accept, source=b, target=c), catch(world, m.Accepted, source=a, target=b)
            world.put("k", b"proposed", b)
            world.run()
            assert all(each.messages for each in lost)
        else:
            refused = finished(world, world.put("k", b"v", b, etag="AAAA", attempt=2))
            assert refused.kind is m.Conflict
        settle(world, 0.05)  # too short for the replicas to find out that the proposal is chosen
        entries.release()
        world.run()
        claim(read_local(world, a) is None, "a deleted value came back")


def a_refusal_deletes_nothing() -> None:
    """R17, R23, R38: one replica has removed the tombstone and stored an eventual write since.

    If the others recorded a rejected retry in their tombstone, it would be indistinguishable from a later delete.
    """
    world, _a, b, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    removals.release(target=c)
    world.run()
    assert removed_at(world, c), "the tombstone is still there"
    entries = catch(world, m.Entry, source=c)
    write(world, b"new", c)
    prepares = catch(world, m.PrepareBatch, target=c)
    retry = finished(world, world.put("k", b"v", b, etag="AAAA", attempt=2))
    prepares.stop()
    entries.stop()
    settle(world, 1.0)
    claim(read_local(world, c) == b"new", "an acknowledged write was lost")
    claim(world.read("k", c) == b"new", "an acknowledged write was lost")
    assert retry.kind is m.Conflict, retry.reply


def a_purged_base_is_not_a_missed_change() -> None:
    """R7, R15, R38: a replica that still has the settled tombstone takes an eventual write after the others removed it.

    To them, the write's base appears to be a change that they missed, and folding it would produce a smaller version.
    """
    for has_stamp in (False, True):
        world, a, b, c, settles = purge_world_at_step(m.PURGE_SETTLE)
        stamped = world.request(
            c, m.GetTimestamp, name_of("k"), 5000, b""
        )  # The timestamp is issued before the tombstone is settled there.
        world.run()
        assert stamped.reply is not None
        removals = catch(world, m.PURGE_REMOVE, source=a)
        settles.release()
        world.run()
        removed = catch(world, m.PurgeReply, source=b, target=a)
        removals.release()
        world.run()
        assert removed_at(world, b), "the tombstone is still there"
        assert removed_at(world, c), "the tombstone is still there"
        assert world.register(a, "k").latest.settled
        write(world, b"new", a, stamp=stamped.reply.stamp if has_stamp else b"")
        with isolated(world, a):
            got = finished(world, world.get("k", b))
            claim(got.kind is m.ItemReply, "two of three replicas cannot be read")
            claim(got.value == b"new", "an acknowledged write was lost")
            settle(world)
        removed.stop()
        settle(world, 1.0)
        for at in (a, b, c):
            got = finished(world, world.get("k", at))
            claim(got.kind is m.ItemReply and got.value == b"new", "no round of the key succeeds any more")
            claim(not world.register(at, "k").latest.overlay, "an entry outranks the record that it was folded into")
        claim(finished(world, world.put("k", b"x", c)).kind is m.Applied, "no round of the key succeeds any more")


def a_purged_base_does_not_block_a_recreated_key() -> None:
    """R15: a write is based on a purged tombstone, and the other replicas have already folded a write that recreated
    the key.
    """
    world, a, b, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    purged = catch(world, m.PurgeReply, target=a)
    removals.release()
    world.run()
    assert removed_at(world, b), "the tombstone is still there"
    assert world.register(a, "k").latest.settled
    with isolated(world, a):
        purged.stop()
        for at, value in ((a, b"late"), (b, b"new")):
            write(world, value, at)
        claim(finished(world, world.get("k", b)).value == b"new", "an acknowledged write was lost")
    settle(world, 2.0)
    for at in (a, b, c):
        claim(finished(world, world.get("k", at)).kind is m.ItemReply, "no round of the key succeeds any more")
    claim(finished(world, world.put("k", b"x", a)).kind is m.Applied, "no round of the key succeeds any more")


def a_late_write_does_not_beat_a_recreated_key() -> None:
    """R37: a write delayed past a purge arrives after the key was recreated. The new value has no base ballot, so its
    version is smaller.
    """
    world, a, b, _c, entries = late_write(is_purged=True)
    write(world, b"new", b)
    assert finished(world, world.get("k", b)).value == b"new"
    settle(world)
    entries.release()
    world.run()
    claim(read_local(world, a) == b"new", "a deleted value came back")
    claim(world.read("k", b) == b"new", "a deleted value came back")


def a_tombstone_is_kept_while_a_retry_may_arrive() -> None:
    """R23, R24: the reply to a create is lost. Its retry arrives after the key was deleted and gc_grace has passed."""
    world, a, b, _c = purge_world(deleted=False, put_first=False)
    issued = world.now_ms(a)
    first = world.put("k", b"v", a, create=True, sequence=900, timeout_ms=900_000)
    world.run()
    assert first.kind is m.Applied
    delete_and_purge(world, b)
    retry = world.put("k", b"v", b, create=True, sequence=900, attempt=2, issued_at_ms=issued, timeout_ms=900_000)
    world.run(2.0)
    claim(world.read("k", a) is None, "a create took effect twice")
    claim(retry.kind is m.Applied, f"the retry of an applied create was not reported as applied: {retry.reply}")


def a_floor_outlives_a_crash() -> None:
    """R36: a read repair delivers an old record to a replica that has purged the key and restarted since."""
    world, a, b, _c = purge_world(deleted=False)
    old = world.register(b, "k").latest
    delete_and_purge(world, a)
    restart_all(world)
    world.post(b, a, m.Records(0, 1, [world.row_key("k"), old.committed_ballot, *old.committed, b""]))
    world.run(3.0)
    stays_deleted(world, a, b)


def read_repair_skips_a_settled_tombstone() -> None:
    """R38: a removed tombstone and a settled one are equivalent, so read repair does not copy the settled one."""
    world, a, b, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    removals.release(target=c)
    world.run()
    sent = catch(world, m.Records, m.PrepareBatch, optional=True)
    for at in (a, b, c):
        world.get("k", at, strong=False, r=3)
        claim(world.read("k", at) is None, "a deleted value came back")
    claim(not sent.messages, "a read spreads a settled tombstone again")


def a_repair_that_waits_does_not_outlive_a_purge() -> None:
    """R37: anti-entropy has read an eventual write, and must wait while the key is deleted and purged."""
    world, a, b, c = purge_world(deleted=False, put_first=False)
    world.put("other", b"v", a)
    write(world, b"old", a)
    settle(world)
    replies, node = catch(world, m.RecordsReply, target=b), world.hosts[b].node
    transfer, rpc = node.background.transfer, node.rpcs.begin()
    first_batch = [world.row_key("other")] * m.RECORDS_MAX
    records = list(transfer.read_records([*first_batch, world.row_key("k")]))
    rpc.run(transfer.send(Delivery(rpc, c), records, world.hosts[b].clock.monotonic_s()))
    world.write("k", None, a)
    world.run(GRACE_S + 10.0)
    assert absent_everywhere(world), "the tombstone is still there"
    replies.release()
    world.run(1.0)
    stays_deleted(world, c, b)


CASES = [
    Case("R36, C11", a_purge_keeps_the_promise, purge.floor_ignores_promises),
    Case("R35", a_purge_needs_all_replicas, purge.purge_skips_unreachable_replicas),
    Case("R35", all_settle_before_one_removes, purge.purge_skips_settle_step),
    Case("R32, R37", a_hint_does_not_outlive_a_purge, hints.hints_never_expire),
    Case("R37", late_writes_are_refused, purge.stale_writes_are_accepted),
    Case("R37", a_late_write_is_rejected_despite_a_neutral_record, purge.stale_writes_are_accepted),
    Case("R37", a_late_write_is_rejected_despite_a_neutral_record, purge.staleness_is_checked_only_for_absent_keys),
    Case("R17, R23, R38", a_refusal_deletes_nothing, purge.rejected_operation_rewrites_settled_tombstone),
    Case("R7, R38", a_purged_base_is_not_a_missed_change, purge.fold_ignores_purged_tombstone),
    Case("R15, R38", a_purged_base_is_not_a_missed_change, purge.fold_never_assumes_purge),
    Case("R15", a_purged_base_does_not_block_a_recreated_key, purge.fold_never_assumes_purge),
    Case("R15", a_purged_base_does_not_block_a_recreated_key, purge.fold_assumes_purge_only_for_absent_keys),
    Case("R37", a_late_write_does_not_beat_a_recreated_key, purge.staleness_is_unchecked_after_any_change),
    Case("R37", a_repair_that_waits_does_not_outlive_a_purge, purge.waiting_records_are_not_read_again),
    Case("R35, R37", tombstones_wait_for_late_writes, purge.purge_skips_grace_period),
    Case("R23, R24, R34", a_tombstone_is_kept_while_a_retry_may_arrive, purge.purge_drops_live_dedup_table),
    Case("R36", a_floor_outlives_a_crash, purge.restart_loses_floors_and_promises),
    Case("R36", a_floor_outlives_a_crash, rounds.floors_are_ignored),
    Case("R176", a_floor_outlives_a_crash, repair.read_repair_ignores_the_floor),
    Case("R36", a_floor_outlives_a_crash, purge.removal_raises_no_floor),
    Case("R12, R36", a_floor_outlives_a_crash, purge.commit_ignores_floor),
    Case("R38", read_repair_skips_a_settled_tombstone, purge.read_repair_spreads_settled_tombstones),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)
