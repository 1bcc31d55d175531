"""Tombstone purging with crashes and writes between its steps, expiry, and limits (R34-R38, R63)."""

from __future__ import annotations

from itertools import islice
from typing import Any

import pytest
from support.fixed_schedules import catch, finished, isolated, propose_and_die, put, read_local, restart_all, settle
from support.purge_steps import (
    GRACE_S,
    WINDOW_S,
    absent_everywhere,
    delete_and_purge,
    has_value,
    purge_world,
    purge_world_at_step,
    removed_at,
    start_anti_entropy,
    trees_are_right,
)
from support.world import World, name_of

from kvclient.wire.values import BALLOT_BYTES
from kvnode.config import Limits, StoreConfig
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState
from kvnode.core.model.version import ballot_make, ballot_ms
from kvnode.server import messages as m
from kvnode.server.cluster.repair_budget import BYTES_PER_S
from kvnode.server.repair import below_floor
from kvnode.server.repair.purge.scheduler import Purge

STEPS = [m.PURGE_PROMISE, m.PURGE_SETTLE, m.PURGE_REMOVE]


def tombstones(world: World, index: int) -> dict[str, Any]:
    stats: dict[str, Any] = world.hosts[index].node.background.stats()["tombstones"]
    return stats


def names_beside(world: World, count: int) -> list[str]:
    """Return `count` keys in the partition of "k"."""
    names = (str(number)[::-1] for number in range(100_000))
    return list(islice((name for name in names if world.row_key(name)[:2] == world.row_key("k")[:2]), count))


@pytest.mark.slow
def test_purge_removes_the_row_and_raises_the_floor_above_it() -> None:
    """R35, R36"""
    world, a, b, c = purge_world()
    ballot = world.register(a, "k").latest.committed_ballot
    world.run(GRACE_S)
    assert not removed_at(world, a), "it was purged before gc_grace"
    world.run(GRACE_S)
    assert absent_everywhere(world)
    for index in (a, b, c):
        assert world.hosts[index].node.registers.floors[world.row_key("k")[:2]] > ballot
    assert tombstones(world, a)["purged"] == 1
    assert put(world, b"again", b).kind is m.Applied
    assert [world.read("k", at) for at in (a, b, c)] == [b"again"] * 3
    world.invariants()


@pytest.mark.slow
def test_eventual_delete_is_folded_and_purged() -> None:
    """R34"""
    world, a, b, _c = purge_world(deleted=False, put_first=False)
    world.write("k", b"v", a)
    settle(world)
    world.write("k", None, b)
    world.run(2.5 * GRACE_S)
    assert absent_everywhere(world)


@pytest.mark.slow
@pytest.mark.parametrize("is_strong", [True, False])
def test_expired_value_becomes_a_tombstone_and_is_purged(is_strong: bool) -> None:
    """R63"""
    world, a, b, _c = purge_world(deleted=False, put_first=False)
    if is_strong:
        put(world, b"v", a, ttl_ms=30_000, timeout_ms=100)
    else:
        world.write("k", b"v", b, ttl_ms=30_000)
        world.run()
    world.run(20.0)
    assert world.read("k", b) == b"v"
    world.run(WINDOW_S + 2 * GRACE_S)
    assert absent_everywhere(world)


@pytest.mark.slow
def test_live_key_is_not_purged() -> None:
    world, a, _b, c = purge_world()
    put(world, b"new", c)
    world.run(3 * GRACE_S)
    assert world.read("k", a) == b"new"
    assert tombstones(world, a) == {
        "count": None,
        "waiting": 0,
        "purged": 0,
        "late_s": 0.0,
        "blocked": 0,
        "blocked_because": [],
        "waits_for": {},
        "overflowed": 0,
        "slows_writers": False,
    }


@pytest.mark.slow
@pytest.mark.parametrize("kind", STEPS)
@pytest.mark.parametrize("reached", [0, 1, 2])
@pytest.mark.parametrize("victim", [0, 1])
def test_purge_is_safe_and_completes_after_a_crash_in_any_step(kind: int, reached: int, victim: int) -> None:
    """The primary or another replica loses power after a step has reached none, one or both of the other replicas."""
    world, a, b, c, caught = purge_world_at_step(kind)
    for target in (b, c)[:reached]:
        caught.release(target=target)
        world.run()
    caught.stop()
    world.crash((a, b)[victim])
    world.restart((a, b)[victim])
    for at in (a, b, c):
        assert world.read("k", at) is None
        assert read_local(world, at) is None
    world.invariants()
    world.run(3 * GRACE_S)
    assert absent_everywhere(world), "a tombstone was leaked"
    put(world, b"again", b, create=True)


@pytest.mark.slow
@pytest.mark.parametrize("kind", STEPS)
@pytest.mark.parametrize("reached", [0, 1, 2])
@pytest.mark.parametrize("is_strong", [True, False])
def test_write_between_purge_steps_survives(kind: int, reached: int, is_strong: bool) -> None:
    world, a, b, c, caught = purge_world_at_step(kind)
    start_anti_entropy(world)
    for target in (b, c)[:reached]:
        caught.release(target=target)
        world.run()
    if is_strong:
        put(world, b"new", c)
    else:
        call = world.write("k", b"new", c)
        settle(world)
        assert call.kind is m.Applied
    caught.release()
    world.run(3 * GRACE_S)
    assert [world.read("k", at) for at in (a, b, c)] == [b"new"] * 3
    assert [read_local(world, at) for at in (a, b, c)] == [b"new"] * 3
    assert trees_are_right(world)
    world.invariants()


@pytest.mark.parametrize("is_settled", [False, True])
@pytest.mark.slow
def test_primary_detects_a_missed_round_with_the_same_version(is_settled: bool) -> None:
    """A rejected retry is recorded in the tombstone without changing its version (R23), so hash trees miss it.

    The primary's tombstone is in its grace period, or it was the first to settle it.
    """
    world, a, b, _, lost = purge_world_at_step(m.PURGE_SETTLE)
    if not is_settled:
        world, a, b, _ = purge_world()
        world.run(GRACE_S / 2)
    key_state = world.register(a, "k").latest
    assert key_state.settled is is_settled
    for host in world.hosts:
        host.node.hints.is_on = False
    with isolated(world, a):
        assert finished(world, world.put("k", b"x", b, etag="AAAA", attempt=2, timeout_ms=100)).kind is m.Conflict
        settle(world)
    lost.stop()
    world.run(4 * GRACE_S)
    assert absent_everywhere(world), "the tombstone was never purged"


@pytest.mark.slow
@pytest.mark.patches
def test_competing_primaries_purge_safely() -> None:
    """Two nodes that suspect each other can both start a batch."""
    world, a, b, c = purge_world()
    for _ in range(40):
        for index in (b, c):
            reminders = world.hosts[index].node.background.purge.reminders
            reminders.is_purger = lambda placement: True
            reminders.remind(world.row_key("k"), 0, world.now_ms(index))
        world.run(10.0)
        assert world.read("k", c) is None
        world.invariants()
    world.run(3 * GRACE_S)
    assert absent_everywhere(world)
    put(world, b"again", a, create=True)


@pytest.mark.slow
def test_step_that_arrives_during_the_removal_leaves_no_empty_row() -> None:
    """R35: two coordinators remove the same tombstone, and the second step arrives before the first is on disk."""
    world, a, _, c, removals = purge_world_at_step(m.PURGE_REMOVE)
    removals.messages *= 2
    world.hold_disk(c)
    removals.release()
    world.run()
    world.release_disk(c)
    world.run(1.0)
    assert removed_at(world, c)
    assert removed_at(world, a)


@pytest.mark.slow
def test_while_a_replica_is_down_for_a_day_the_others_free_the_values_and_later_purge_them() -> None:
    world, a, b, c = purge_world(deleted=False, put_first=False)
    put(world, b"v", a, ttl_ms=200_000, timeout_ms=100)
    settle(world)
    world.crash(c)
    world.run(210.0)
    assert [has_value(world, at) for at in (a, b)] == [False, False]
    for at in (a, b):
        world.set_clock(at, 86_400_000)
    world.run(60.0)
    assert tombstones(world, a)["waits_for"] == {world.config.nodes[c].id: 1}
    world.restart(c, offset_ms=86_400_000)
    world.run(2 * GRACE_S)
    assert absent_everywhere(world)
    assert tombstones(world, a)["waits_for"] == {}


def test_no_batch_reaches_a_replica_of_the_last_release_and_values_are_still_freed() -> None:
    """R272: that release would close the link."""
    world, a, b, c = purge_world(deleted=False, put_first=False)
    world.hosts[a].node.peers.nodes[c].version = m.PURGE_STEP_VERSION - 1
    steps = catch(world, m.PurgeStep, optional=True)
    put(world, b"v", a, ttl_ms=120_000, timeout_ms=100)
    world.run(130.0 + GRACE_S)
    assert (steps.messages, [has_value(world, at) for at in (a, b, c)]) == ([], [False] * 3)
    assert tombstones(world, a)["blocked_because"] == [f"{world.config.nodes[c].id} runs release 0.13"]
    steps.stop()
    world.hosts[a].node.peers.nodes[c].version = m.PURGE_STEP_VERSION
    world.run(5.0)
    assert absent_everywhere(world)


@pytest.mark.slow
def test_no_round_starts_while_a_replica_is_suspected() -> None:
    """The link is open but heartbeats get no reply. A round would make writers of the key wait for that replica."""
    world, a, _b, c = purge_world()
    detector = world.hosts[a].node.peers.detector
    detector.record_heartbeat(c, world.scheduler.now_s)
    rounds = catch(world, m.PrepareBatch, m.Accept, m.PurgeStep, source=a, optional=True)
    world.run(GRACE_S + 20.0)
    assert not rounds.messages
    assert tombstones(world, a)["waits_for"] == {world.config.nodes[c].id: 1}
    detector.lost(c)  # no longer suspected
    rounds.stop()
    world.run(2 * GRACE_S)
    assert absent_everywhere(world)


@pytest.mark.reaches("purge-postponed")
def test_rewritten_key_is_no_longer_reported_as_blocked() -> None:
    """The key was blocked by a partitioned replica and is then rewritten. It still waits, but not as blocked."""
    world, a, _b, c = purge_world()
    with isolated(world, c):
        world.run(GRACE_S + 10.0)
        assert tombstones(world, a)["blocked_because"] == [f"{world.config.nodes[c].id} is not responding"]
        assert tombstones(world, a)["waits_for"] == {world.config.nodes[c].id: 1}
    put(world, b"new", a, ttl_ms=19_000, timeout_ms=100)
    world.run(15.0)
    assert tombstones(world, a)["waits_for"] == {}
    assert tombstones(world, a)["blocked"] == 0


@pytest.mark.slow
def test_undecided_proposal_is_decided_before_the_purge() -> None:
    world, a, _b, c = purge_world()
    propose_and_die(world, c, lambda: world.put("k", b"maybe", c, timeout_ms=100))
    world.run(WINDOW_S + 3 * GRACE_S)
    value = world.read("k", a)
    assert value in (None, b"maybe")
    assert (value is None) == absent_everywhere(world)


def fill(world: World, *indexes: int, has_reserve: bool = True) -> None:
    for index in indexes:
        world.hosts[index].engine.writable = False
        world.hosts[index].engine.has_reserve = has_reserve


@pytest.mark.parametrize("full", [1, 3])
@pytest.mark.parametrize("how", ["deleted", "eventual", "expired"])
@pytest.mark.slow
def test_purge_frees_space_on_a_full_disk(full: int, how: str) -> None:
    """R35, R68: below the disk reserve, writes are rejected but the rounds and steps of a purge continue."""
    world, a, b, c = purge_world(deleted=how == "deleted", put_first=how == "deleted")
    if how == "eventual":
        world.write("k", b"v", a)
        settle(world)
        world.write("k", None, b)
    elif how == "expired":
        put(world, b"v", a, ttl_ms=30_000, timeout_ms=100)
    settle(world)
    fill(world, *(c, b, a)[:full])
    if full == 3:
        refused = finished(world, world.put("k", b"new", a, timeout_ms=100))
        assert (refused.code, refused.outcome) == ("overloaded", "not applied")
    world.run(WINDOW_S + 2 * GRACE_S + 40.0)
    assert absent_everywhere(world)
    world.invariants()


@pytest.mark.slow
@pytest.mark.reaches("purge-step-refused")
def test_purge_stops_below_half_of_the_disk_reserve() -> None:
    world, a, b, c = purge_world()
    world.run(WINDOW_S + 20.0)
    fill(world, b, has_reserve=False)
    world.run(3 * GRACE_S)
    assert not removed_at(world, b)
    assert tombstones(world, a)["waits_for"] == {world.config.nodes[b].id: 1}
    fill(world, b)
    world.run(20.0)
    assert absent_everywhere(world)
    assert b != c


@pytest.mark.slow
def test_the_purge_neither_waits_for_the_repair_budget_nor_spends_it() -> None:
    """R230"""
    store = StoreConfig("default", replicas=3, gc_grace_s=GRACE_S)
    world = World(3, store=store, limits=Limits(repair_operations_per_s=10))
    for number in range(300):
        world.write(f"k{number}", None)
    world.run(GRACE_S + 15.0)
    assert sum(tombstones(world, index)["purged"] for index in range(3)) == 300
    assert [host.node.repair_budget.limiter.used_operations for host in world.hosts] == [0, 0, 0]


@pytest.mark.slow
def test_keys_that_overflow_the_purge_queue_are_purged() -> None:
    store = StoreConfig("default", replicas=3, gc_grace_s=GRACE_S)
    world = World(3, store=store, limits=Limits(purge_keys_max=4, scan_pause_s=20.0))
    for number in range(40):
        world.write(f"k{number}", None)
    world.run(6 * GRACE_S)
    assert all(absent_everywhere(world, f"k{number}") for number in range(40))


@pytest.mark.slow
def test_values_that_expire_one_after_another_share_their_syncs() -> None:
    world = World(1, store=StoreConfig("default", replicas=1))
    for number in range(100):
        world.put(f"k{number}", b"v", 0, ttl_ms=3000 + 20 * number)  # their outcomes keep the purge from going on
    world.run(5.0)
    engine = world.hosts[0].engine
    before = engine.syncs
    world.run(4.0)
    assert all(world.register(0, f"k{number}").latest.committed.is_tombstone for number in range(100))
    assert 0 < engine.syncs - before <= 25


@pytest.mark.slow
@pytest.mark.patches
def test_a_stream_of_tombstones_on_disk_is_read_only_a_few_times(monkeypatch: pytest.MonkeyPatch) -> None:
    reads = []
    on_row = Purge.on_row
    monkeypatch.setattr(Purge, "on_row", lambda self, key, state: reads.append(key) or on_row(self, key, state))
    world = World(1, store=StoreConfig("default", replicas=1, gc_grace_s=60), limits=Limits(purge_keys_max=64))
    for name in names_beside(world, 150):
        world.write(name, None)
        world.run(1.4)
    world.run(100.0)
    assert tombstones(world, 0)["purged"] == 150
    assert len(reads) < 150


def test_a_value_that_expires_alone_is_freed_within_a_second_however_many_others_wait() -> None:
    """R130: it counts against a budget until then."""
    world = World(1, store=StoreConfig("default", replicas=1))
    for number in range(64):
        world.write(f"idle{number}", b"v", ttl_ms=300_000)
    world.run(2.0)
    for number in range(5):
        world.write(f"k{number}", b"v", ttl_ms=2000)
        world.run(3.16)  # each key meets another part of a second
        assert not world.register(0, f"k{number}").latest.overlay, number


def test_tombstones_on_disk_are_retried_after_an_outage_if_no_more_arrive() -> None:
    store = StoreConfig("default", replicas=3, gc_grace_s=GRACE_S)
    world = World(3, store=store, limits=Limits(purge_keys_max=32))
    a, _b, c = world.owners("k")
    names = names_beside(world, 12)
    with isolated(world, c):
        for name in names:
            world.write(name, None, a)
        world.run(GRACE_S + 35.0)
    world.run(2 * GRACE_S)  # the returning replica needs its own grace period
    assert [name for name in names if not absent_everywhere(world, name)] == []


@pytest.mark.slow
def test_purge_completes_across_restarts() -> None:
    world, _a, _b, _c = purge_world()
    for _ in range(3):
        restart_all(world)
        world.run(WINDOW_S)
    world.run(2 * GRACE_S)
    assert absent_everywhere(world)


@pytest.mark.slow
@pytest.mark.reaches("promise-row-removed")
def test_row_with_only_a_promise_is_replaced_by_the_floor() -> None:
    """R6: the row is removed, and the floor preserves its promise.

    R68: this waits while the disk reserve is exhausted, because both must be written before they free any space.
    """
    world, a, b, _c = purge_world(deleted=False, put_first=False)
    ballot = ballot_make((world.now_ms(a) + 480) << 16, 9, 1, 1)
    world.post(b, a, m.PrepareBatch(-256, 1, [(world.row_key("k"), ballot, b"")]))
    world.run()
    fill(world, a, has_reserve=False)
    world.run(2 * GRACE_S)
    assert world.hosts[a].engine.load(world.row_key("k")) == EMPTY_KEY_STATE._replace(promised=ballot)
    fill(world, a)
    world.run(GRACE_S)
    assert world.hosts[a].engine.load(world.row_key("k")) is None
    world.crash(a)
    world.restart(a)
    assert world.register(a, "k").promise >= ballot


@pytest.mark.slow
@pytest.mark.reaches("remove-refused")
def test_floor_is_never_raised_far_ahead_of_the_clock() -> None:
    """A promise from a fast clock would, as a floor, block all new keys in the partition."""
    world, a, b, c, caught = purge_world_at_step(m.PURGE_REMOVE)
    register = world.register(b, "k")
    register.promised = ballot_make((world.now_ms(b) + 60_000) << 16, 9, 1, 1)
    caught.release()
    world.run(30.0)
    assert not removed_at(world, b)
    assert ballot_ms(world.hosts[b].node.registers.floors.get(world.row_key("k")[:2], b"")) <= world.now_ms(b)  # type: ignore[arg-type]
    world.run(120.0)
    assert absent_everywhere(world)
    assert world.register(b, "k").promise >= register.promised
    put(world, b"new", c)
    assert a != b


def test_coordinator_rejects_a_timestamp_older_than_gc_grace() -> None:
    """R37, R25"""
    world, a, _b, _c = purge_world(deleted=False, put_first=False)
    stamped = world.request(a, m.GetTimestamp, name_of("k"), 1000, b"")
    world.run()
    stamp = stamped.reply.stamp
    world.run(GRACE_S + 1.0)
    call = world.write("k", b"v", a, stamp=stamp)
    world.run()
    assert (call.code, call.outcome) == ("invalid-request", "not applied")


@pytest.mark.slow
def test_read_repair_is_accepted_regardless_of_age() -> None:
    """R37: a replica that lacks an old eventual write must accept it, or it would never converge."""
    world, a, b, c = purge_world(deleted=False, put_first=False)
    with isolated(world, c):
        world.write("k", b"old", a)
        world.run(3 * GRACE_S)
    world.get("k", b, strong=False, r=3)
    settle(world)
    assert read_local(world, c) == b"old"


@pytest.mark.reaches("accept-below-floor")
def test_live_record_below_a_floor_is_accepted_again() -> None:
    """R12: a replica that missed a record and has a higher floor gets the record through a new round."""
    world, a, _b, c = purge_world(deleted=False, put_first=False)
    with isolated(world, c):
        put(world, b"v", a)
        settle(world)
    register = world.register(c, "k")
    register.floor = ballot_make(world.now_ms(c) << 16, 9, 1, 1)
    register.digest = b""
    key_state: KeyState = world.register(a, "k").latest
    assert key_state.committed_ballot < register.floor
    for _ in range(3):
        world.read("k", a)
        world.get("k", a, strong=False, r=3)
        world.run(1.0)
    assert read_local(world, c) == b"v"
    assert world.register(c, "k").latest.committed_ballot > register.floor


@pytest.mark.patches
def test_round_above_a_floor_is_charged_to_the_repair_budget() -> None:
    world, a, _b, c = purge_world(deleted=False)
    ballot = world.register(a, "k").latest.committed_ballot
    rounds = catch(world, m.PrepareBatch, m.Accept, source=a)
    for is_allowed in (False, True):
        asked: list[int] = []
        world.hosts[a].node.repair_budget.take = lambda cost, allowed=is_allowed, asked=asked: (
            asked.append(cost) or allowed
        )
        world.post(c, a, m.BelowFloor(world.row_key("k"), ballot_make(world.now_ms(c) << 16, 9, 1, 1)))
        world.run()
        assert len(asked) == 1
        assert asked[0] > len(world.register(a, "k").latest.committed.body)
        assert bool(rounds.messages) is is_allowed
    assert world.register(a, "k").latest.committed_ballot == ballot


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [1000, 2_000_000])
def test_record_below_a_floor_is_repaired_regardless_of_size(value_bytes: int) -> None:
    """R12, R36: a replica misses a record and is killed, and a purge raises its floor before the hint arrives.

    The floor covers the promises of all earlier incarnations (R11). Sending a large record spends the budget that its
    round needs.
    """
    world, a, _b, c = purge_world()
    names = (f"n{number}" for number in range(1000))
    late = next(name for name in names if world.row_key(name)[:2] == world.row_key("k")[:2])
    world.run(GRACE_S - 10.0)
    with isolated(world, c):
        put(world, bytes(value_bytes), a, late)
        world.run(1.0)
        world.write("x", b"v", c)
        world.run()
        world.crash(c)
    hints = catch(world, m.Hints, target=c)
    world.restart(c)
    world.run(90.0)  # it puts the batch off for a minute
    assert absent_everywhere(world)
    hints.stop()
    world.run(60.0)
    assert read_local(world, c, late) == bytes(value_bytes)


def test_records_below_a_floor_are_repaired_in_batches_from_a_bounded_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(below_floor, "_KEYS_MAX", 40)
    world, a, _b, c = purge_world(deleted=False, put_first=False)
    for number in range(60):
        put(world, b"v", a, f"k{number}")
    world.run(1.0)
    rounds = catch(world, m.Accept, source=a, target=c)
    world.hosts[a].node.repair_budget.charge(BYTES_PER_S)
    for number in range(60):
        world.post(c, a, m.BelowFloor(world.row_key(f"k{number}"), ballot_make(1 << 40, 9, 1, 1)))
    world.run()
    assert rounds.messages == []
    assert len(world.hosts[a].node.background.below_floor._queued) == 40
    world.run(5.0)
    assert len({message.key for _, _, message in rounds.messages}) == 40
    assert not world.hosts[a].node.background.below_floor._queued


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", STEPS)
@pytest.mark.parametrize(("key", "ballot"), [(b"\0\0d\0k", b"short"), (b"k", bytes(BALLOT_BYTES))])
def test_malformed_step_is_rejected(kind: int, key: bytes, ballot: bytes) -> None:
    world, a, b, _c = purge_world(deleted=False)
    world.post(a, b, m.PurgeStep(1, 1, kind, ballot, [(key, ballot)]))
    with pytest.raises(m.MessageError):
        world.run()


@pytest.mark.slow
@pytest.mark.parametrize("kind", STEPS)
def test_step_from_another_epoch_is_rejected(kind: int) -> None:
    """R40"""
    world, a, b, _c, caught = purge_world_at_step(m.PURGE_SETTLE)
    caught.stop()
    before = world.register(b, "k").latest
    answers = catch(world, m.Refused, source=b)
    world.post(a, b, m.PurgeStep(1, 2, kind, before.committed_ballot, [(world.row_key("k"), before.committed_ballot)]))
    world.run()
    assert world.register(b, "k").latest == before
    assert answers.messages[0][2].code == "stale-epoch"


@pytest.mark.slow
def test_purged_key_is_absent_for_every_kind_of_read() -> None:
    world, a, b, c = purge_world(deleted=False)
    delete_and_purge(world, b)
    for at in (a, b, c):
        assert world.read("k", at) is None
        assert read_local(world, at) is None
    call = world.delete("k", c)
    world.run(1.0)
    assert call.kind is m.Applied
