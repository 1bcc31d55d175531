"""Deleted data that comes back, and what else a purge can break (R34-R38, C11, R23).

Every scenario runs twice: as the product is, and with its rule switched off, where it must break.
"""

from __future__ import annotations

from reaping import absent_everywhere, delete_and_purge, purge_world, purge_world_at_step, removed_at
from schedule import Case, Caught, both_ways, catch, claim, finished, isolated, read_local, restart_all, settle, write
from world import World, name_of

from kvclient.wire import messages as m
from scripts.harness.simulator.mutants import purge, rounds


def a_purge_keeps_the_promise() -> None:
    """C11, R36: A promised b = 9 to P and purges the tombstone with a floor below that; P2 creates at 7, and then P's
    accept at 9 comes: two creates succeed."""
    world, a, b, c, removals = purge_world_at_step(m.Remove)
    catch(world, m.Prepare, source=c, target=b)
    promises = catch(world, m.Promise, source=a, target=c)
    nine = world.put("k", b"nine", c, create=True)
    world.run()
    assert promises.messages, "A has not promised"
    removals.release()
    world.run()
    assert all(removed_at(world, index) for index in (a, b, c))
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


def all_replicas_take_part() -> None:
    """R35: a purge while one replica is away with the old value: it comes back with it."""
    world, a, b, c = purge_world(deleted=False)
    with isolated(world, c):
        world.delete("k", a)
        world.run(300.0)
        stats = world.hosts[a].node.repair.stats()["tombstones"]
    settle(world)
    for at in (c, b):
        claim(world.read("k", at) is None, "a deleted value came back")
    claim(read_local(world, c) is None, "an eventual read shows what was deleted")
    claim(stats["waits_for"] == {world.config.nodes[c].id: 1}, f"nobody says who is waited for: {stats}")
    world.run(300.0)
    claim(absent_everywhere(world), "the tombstone was never purged")


def all_settle_before_one_removes() -> None:
    """R35: one has removed the tombstone, another still takes it for a delete that an eventual write had not seen."""
    world, a, b, c, removals = purge_world_at_step(m.Remove)
    removals.release(target=c)
    world.run()
    assert removed_at(world, c), "the tombstone is still there"
    call = world.write("k", b"new", c)
    world.run(1.0)
    assert call.kind is m.Applied
    for at in (b, a, c):
        claim(world.read("k", at) == b"new", "an acknowledged write was lost")


def stays_deleted(world: World, a: int, b: int) -> None:
    """Claim that neither an eventual read shows the key, nor a strong one."""
    claim(read_local(world, a) is None, "a deleted value came back")
    claim(world.read("k", b) is None, "a deleted value came back")


def late_write(*, is_purged: bool) -> tuple[World, int, int, int, Caught]:
    """Return a world in which an eventual write is on its way to the primary, maybe until its key has been purged."""
    world, a, b, c = purge_world(deleted=False)
    entries = catch(world, m.Entry, source=c, target=a)
    write(world, b"late", c)
    if is_purged:
        delete_and_purge(world, a)
        assert removed_at(world, a), "the tombstone is still there"
    return world, a, b, c, entries


def late_writes_are_refused() -> None:
    """R37: an eventual write that was on its way for longer than gc_grace meets an absent key."""
    world, a, b, _c, entries = late_write(is_purged=True)
    entries.release()
    world.run()
    stays_deleted(world, a, b)
    claim(world.hosts[a].node.acceptor.stale == 1, "nobody counted it")


def tombstones_wait_for_late_writes() -> None:
    """R35: the same write, younger than gc_grace: there must be a tombstone yet that it loses to."""
    world, a, b, _c, entries = late_write(is_purged=False)
    world.delete("k", a, timeout_ms=100)
    world.run(80.0)
    entries.release()
    world.run()
    stays_deleted(world, a, b)


def late_writes_meet_no_change() -> None:
    """R37: the same late write, where something of the key is there that deletes nothing: the window of a refused retry
    (R23), or a proposal of which nobody knows whether it is chosen."""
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
        settle(world)
        entries.release()
        world.run()
        claim(read_local(world, a) is None, "a deleted value came back")


def a_refusal_deletes_nothing() -> None:
    """R17, R23, R38: one has removed the tombstone and taken an eventual write since; a retry, refused by the others,
    would have its refusal recorded with the tombstone, which nobody could tell from a later delete."""
    world, _a, b, c, removals = purge_world_at_step(m.Remove)
    removals.release(target=c)
    world.run()
    assert removed_at(world, c), "the tombstone is still there"
    entries = catch(world, m.Entry, source=c)
    write(world, b"new", c)
    prepares = catch(world, m.Prepare, target=c)
    retry = finished(world, world.put("k", b"v", b, etag="AAAA", attempt=2))
    prepares.stop()
    entries.stop()
    settle(world, 1.0)
    claim(read_local(world, c) == b"new", "an acknowledged write was lost")
    claim(world.read("k", c) == b"new", "an acknowledged write was lost")
    assert retry.outcome == "unknown", retry.reply
    again = finished(world, world.put("k", b"v", b, etag="AAAA", attempt=3))
    assert again.kind is m.Conflict


def a_purged_base_is_no_missed_change() -> None:
    """R7, R15, R38: a replica that has the tombstone still, settled, takes an eventual write; the others have removed
    it.  To them the write names a change that they have missed, and its fold, of a smaller version, would lie below."""
    for has_stamp in (False, True):
        world, a, b, c, settles = purge_world_at_step(m.Settle)
        stamped = world.request(
            c, m.GetTimestamp, name_of("k"), 5000, b""
        )  # given before the tombstone is settled there
        world.run()
        assert stamped.reply is not None
        removals = catch(world, m.Remove, source=a)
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
            claim(not world.register(at, "k").latest.overlay, "a write lies above its own fold")
        claim(finished(world, world.put("k", b"x", c)).kind is m.Applied, "no round of the key succeeds any more")


def a_fold_of_a_new_life_missed_nothing() -> None:
    """R15: the same, and the others have taken up an eventual write of the key's next life before they hear of it."""
    world, a, b, c, removals = purge_world_at_step(m.Remove)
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


def late_writes_meet_a_new_life() -> None:
    """R37: the same late write as above, where the key lives again: its new value names no change, and lies below."""
    world, a, b, _c, entries = late_write(is_purged=True)
    write(world, b"new", b)
    assert finished(world, world.get("k", b)).value == b"new"
    settle(world)
    entries.release()
    world.run()
    claim(read_local(world, a) == b"new", "a deleted value came back")
    claim(world.read("k", b) == b"new", "a deleted value came back")


def a_tombstone_keeps_what_retries_ask_for() -> None:
    """R23, R24: the reply to a create was lost; its retry comes after the key was deleted and gc_grace has passed."""
    world, a, b, _c = purge_world(deleted=False, put_first=False)
    issued = world.now_ms(a)
    first = world.put("k", b"v", a, create=True, sequence=900, timeout_ms=900_000)
    world.run()
    assert first.kind is m.Applied
    delete_and_purge(world, b)
    retry = world.put("k", b"v", b, create=True, sequence=900, attempt=2, issued_at_ms=issued, timeout_ms=900_000)
    world.run(2.0)
    claim(world.read("k", a) is None, "a create took effect twice")
    claim(retry.kind is m.Applied, f"the retry is not told that its first attempt was applied: {retry.reply}")


def a_floor_outlives_a_crash() -> None:
    """R36: an old record, out of a hint, reaches a replica that has purged the key and was restarted since."""
    world, a, b, _c = purge_world(deleted=False)
    old = world.register(b, "k").latest
    delete_and_purge(world, a)
    restart_all(world)
    world.post(b, a, m.Commit(1, world.row_key("k"), old.committed_ballot, *old.committed))
    world.run(3.0)
    stays_deleted(world, a, b)


def nobody_repairs_what_is_being_purged() -> None:
    """R38: one has removed the tombstone and another has it settled: they are equal, and no read mends that."""
    world, a, b, c, removals = purge_world_at_step(m.Remove)
    removals.release(target=c)
    world.run()
    sent = catch(world, m.Commit, m.Prepare)
    for at in (a, b, c):
        world.get("k", at, strong=False, r=3)
        claim(world.read("k", at) is None, "a deleted value came back")
    claim(not sent.messages, "a read spreads a settled tombstone again")


CASES = [
    Case("R36, C11", a_purge_keeps_the_promise, purge.floor_ignores_promises),
    Case("R35", all_replicas_take_part, purge.purge_skips_unreachable_replicas),
    Case("R35", all_settle_before_one_removes, purge.purge_skips_settle_step),
    Case("R37", late_writes_are_refused, purge.stale_writes_are_accepted),
    Case("R37", late_writes_meet_no_change, purge.stale_writes_are_accepted),
    Case("R37", late_writes_meet_no_change, purge.staleness_is_checked_only_for_absent_keys),
    Case("R17, R23, R38", a_refusal_deletes_nothing, purge.rejected_operation_rewrites_settled_tombstone),
    Case("R7, R38", a_purged_base_is_no_missed_change, purge.fold_ignores_purged_tombstone),
    Case("R15, R38", a_purged_base_is_no_missed_change, purge.fold_never_assumes_purge),
    Case("R15", a_fold_of_a_new_life_missed_nothing, purge.fold_never_assumes_purge),
    Case("R15", a_fold_of_a_new_life_missed_nothing, purge.fold_assumes_purge_only_for_absent_keys),
    Case("R37", late_writes_meet_a_new_life, purge.staleness_is_unchecked_after_any_change),
    Case("R35, R37", tombstones_wait_for_late_writes, purge.purge_skips_grace_period),
    Case("R23, R24, R34", a_tombstone_keeps_what_retries_ask_for, purge.purge_drops_live_dedup_table),
    Case("R36", a_floor_outlives_a_crash, purge.restart_loses_floors_and_promises),
    Case("R36", a_floor_outlives_a_crash, rounds.floors_are_ignored),
    Case("R12, R36", a_floor_outlives_a_crash, purge.commit_ignores_floor),
    Case("R38", nobody_repairs_what_is_being_purged, purge.read_repair_spreads_settled_tombstones),
]

test_the_counterexample_is_excluded, test_it_comes_back_without_its_rule = both_ways(CASES)
