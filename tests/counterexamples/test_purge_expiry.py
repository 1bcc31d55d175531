"""R35, R270, R290: a batch frees an expired value without a round, and neither loses nor revives a write."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
from support.fixed_schedules import (
    Case,
    both_ways,
    catch,
    claim,
    finished,
    isolated,
    put,
    read_local,
    settle,
    watch,
    write,
)
from support.purge_steps import GRACE_S, absent_everywhere, has_value, purge_world
from support.world import EPOCH, Call, World, body

from kvclient.wire.lock_keys import marker_key
from kvnode.config import Limits, StoreConfig
from kvnode.core.model.version import ballot_make, version_strong
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import purge

TTL_MS = 65_000
"""The outcome of a strong write stays in the row for a minute, so such a value is ripe as soon as it expires."""
HOUR_MS = 3_600_000
DAY_S = 86_400
"""With this `gc_grace`, the batch leaves a tombstone (R290)."""
STEPS = (m.PURGE_PROMISE, m.PURGE_SETTLE, m.PURGE_REMOVE)
REPLICATION = (m.PrepareBatch, m.Accept, m.Commits, m.Entry, m.Records, m.Hints)


def short_grace(grace_s: int = 10) -> tuple[World, int, int, int]:
    world = World(3, store=StoreConfig("default", replicas=3, gc_grace_s=grace_s), limits=Limits(scan_pause_s=20.0))
    return world, *world.owners("k")


def expiring(grace_s: int = 10) -> tuple[World, int, int, int]:
    """Return a world in which "k" expires in a second, and the key's replicas."""
    world, a, b, c = short_grace(grace_s)
    put(world, b"old", a, timeout_ms=100, ttl_ms=TTL_MS)
    world.run(TTL_MS / 1000 - 1)
    return world, a, b, c


def missed_by_one(*, is_repaired: bool = False) -> tuple[World, int, int, int]:
    """Like `expiring`, but the last replica still has the permanent value that the expiring one has replaced."""
    world, a, b, c = short_grace()
    put(world, b"older", a, timeout_ms=100)
    world.run(3.0)
    for host in world.hosts:
        host.engine.disk.sync()
        host.node.hints.is_on = False
    missed = catch(world, *REPLICATION, target=c)
    put(world, b"old", a, timeout_ms=100, ttl_ms=TTL_MS)
    world.run(1.0)
    if is_repaired:
        row = world.register(a, "k").latest
        world.hosts[c].node.registers.commit(world.row_key("k"), row.committed_ballot, row.committed)
    world.run(TTL_MS / 1000 - 2)
    missed.stop()
    return world, a, b, c


def renew(world: World, at: int) -> bool:
    """Extend the TTL of "k" with a strong write, and return whether that was acknowledged."""
    call = world.mutate("k", m.TOUCH, b"", at, ttl_ms=HOUR_MS, timeout_ms=2000)
    return finished(world, call).kind is m.Applied


def a_renewal_that_the_primary_missed_survives() -> None:
    # The other replicas commit a renewal. The primary misses it, and finds its own copy expired.
    world, a, b, _ = expiring()
    missed = catch(world, *REPLICATION, source=b, target=a)
    assert renew(world, b)
    world.run(6.0)
    missed.stop()
    claim(world.read("k", b) == b"old", "an acknowledged renewal was lost")


def propose_renewal(world: World, issued_ms: int, *replicas: int) -> bool:
    """Send the Accept of a permanent renewal to two replicas, and return whether that has chosen it."""
    ballot, following = (ballot_make(issued_ms << 16, 9, 1, number) for number in (1, 2))
    votes, renewed = watch(world, m.Accepted), body(version_strong(ballot, 0), b"old")
    for at in replicas:
        accept = m.Accept(1 << 40, EPOCH, world.row_key("k"), ballot, renewed, b"", b"", following, b"")
        world.post(world.owners("k")[0], at, accept)
    world.run()
    return len(votes) == len(replicas)


def a_renewal_that_is_only_accepted_survives() -> None:
    # The other replicas accept a renewal, which is thereby chosen. Nobody learns that before the batch.
    world, a, b, c = expiring()
    undecided = catch(world, m.Commits, m.ReadBatch, m.Read, m.PrepareBatch, m.Records)
    assert propose_renewal(world, world.now_ms(), b, c)
    world.run(6.0)
    undecided.stop()
    claim(world.read("k", a) == b"old", "a chosen renewal was lost")


def a_delayed_renewal_is_not_chosen_below_the_batch() -> None:
    # A renewal from before the expiry reaches two replicas between the first two steps.
    world, a, b, c = expiring()
    issued_ms = world.now_ms()
    settles = catch(world, m.PURGE_SETTLE, source=a)
    settles.wait(6.0)
    is_chosen = propose_renewal(world, issued_ms, b, c)
    settles.release()
    world.run()
    claim(not is_chosen or world.read("k", a) == b"old", "a chosen renewal was lost")


def an_eventual_write_that_only_one_replica_has_survives() -> None:
    world, _, _, c = expiring()
    missed = catch(world, *REPLICATION, source=c)
    write(world, b"new", c)
    world.run(6.0)
    missed.stop()
    claim(world.read("k", c) == b"new", "an acknowledged write was lost")


def a_replica_that_missed_the_value_does_not_revive_an_older_one() -> None:
    world, _, _, c = missed_by_one()
    world.run(6.0)
    claim(world.read("k", c, strong=False, r=2) is None, "a quorum read returned an overwritten value")


def a_replica_that_loses_the_value_in_a_crash_does_not_revive_an_older_one() -> None:
    # A repair has given the last replica the expiring value, which is not synced yet. Its disk hangs during the batch,
    # and it then loses power.
    world, a, b, c = missed_by_one(is_repaired=True)
    promises = catch(world, m.PURGE_PROMISE, target=c)
    promises.wait(6.0)
    catch(world, m.PURGE_REMOVE, optional=True)
    world.hold_disk(c)
    promises.release()
    world.run()
    world.crash(c)
    world.restart(c)
    world.crash(b)
    claim(world.read("k", a, strong=False, r=2) is None, "a quorum read returned an overwritten value")


def an_unsettled_record_does_not_hide_a_later_write() -> None:
    # The last replica misses the second step. Had the others removed the key, its versions would start again.
    world, a, b, c = expiring()
    catch(world, m.PURGE_SETTLE, target=c, optional=True)
    world.run(5.0)
    write(world, b"new", b)
    with isolated(world, a):
        claim(world.read("k", c) == b"new", "an acknowledged write was lost")


def stays_expired_after_clocks_are_set_back(*, knows_time: bool) -> None:
    # Only the primary settles the value, so its strong read needs no round. The others restart with earlier clocks.
    world, a, b, c = expiring()
    for at in () if knows_time else (b, c):
        node = world.hosts[at].node
        node._table[m.PurgeStep] = node.purge_steps.on_step  # it learns no majority time
    catch(world, m.PURGE_SETTLE, optional=True)
    world.run(5.0)
    assert world.read("k", a) is None
    for at in (a, b, c):
        world.crash(at)
    for at in (b, c):
        world.restart(at, offset_ms=-20_000)
    get = finished(world, world.get("k", b))
    claim(get.kind is m.Failed or get.value is None, "a value returned after a strong get had found it expired")


def a_replica_that_cannot_confirm_the_expiry_does_not_promise() -> None:
    stays_expired_after_clocks_are_set_back(knows_time=False)


def test_a_promise_keeps_a_replicas_time_from_returning_to_before_the_expiry() -> None:
    stays_expired_after_clocks_are_set_back(knows_time=True)


@pytest.mark.reaches("commit-is-late", "purge-finds-late-commit")
def a_copy_of_an_entry_that_was_dropped_late_finds_the_tombstone() -> None:
    # One replica keeps a deleted write for all of gc_grace. It sends that in a repair, and then gets the
    # tombstone. The repair is delayed.
    world, a, b, c = purge_world(deleted=False, put_first=False)
    write(world, b"deleted", c, w=3)
    repair = m.Records(0, EPOCH, [world.row_key("k"), b"", b"", b"", world.register(c, "k").latest.overlay])
    missed = catch(world, *REPLICATION, target=c)
    world.delete("k", a, timeout_ms=100)
    world.run(GRACE_S)
    missed.stop()
    row = world.register(a, "k").latest
    world.post(a, c, m.Records(0, EPOCH, [world.row_key("k"), row.committed_ballot, *row.committed, b""]))
    world.run()
    world.run(20.0)
    world.post(c, b, repair)
    world.run(1.0)
    claim(read_local(world, b) is None, "a deleted value came back")


def a_delete_with_an_old_cached_ballot_gets_its_grace_period() -> None:
    world, a, _, _ = purge_world(deleted=False)
    world.run(2 * GRACE_S)
    world.delete("k", a, timeout_ms=100)
    world.run(GRACE_S - 5.0)
    claim(not absent_everywhere(world), "a write from just before the delete would no longer find the tombstone")


def a_retry_after_the_expiry_is_not_applied_again(grace_s: int = 10) -> None:
    # A create expires while its client may still retry it, so the row must keep the outcome.
    world, a, _, _ = short_grace(grace_s)
    first = {"create": True, "sequence": 7, "ttl_ms": 1500, "issued_at_ms": world.now_ms(a), "timeout_ms": 30_000}
    etag = put(world, b"v", a, **first).etag
    world.run(20.0)
    claim(put(world, b"v", a, attempt=2, **first).etag == etag, "a create was applied twice")


def a_quorum_get_with_a_slow_clock_follows_a_strong_get() -> None:
    # A strong get finds the value expired. The other replicas only accept its tombstone, and have a slow clock.
    world, a, b, c = expiring()
    for at in (b, c):
        world.set_clock(at, -400)
    world.run(1.01)
    catch(world, m.Commits, source=a, optional=True)
    assert world.read("k", a) is None
    with world.silenced(a):
        get = world.get("k", b, strong=False, r=2)
        world.run(0.3)
    claim(get.value is None, "a value returned after a strong get had found it expired")


def a_missed_renewal_survives_a_batch_that_leaves_tombstones() -> None:
    world, a, b, _ = expiring(DAY_S)
    missed = catch(world, *REPLICATION, target=a)
    assert renew(world, b)
    world.run(6.0)
    missed.stop()
    claim(world.read("k", a) == b"old", "an acknowledged renewal was lost")


def a_renewal_that_one_replica_has_accepted_is_not_chosen_after_a_tombstone_was_read() -> None:
    # Only the last replica has the proposal, so the first two could form a quorum of promises without it.
    world, _, b, c = expiring(DAY_S)
    undecided = catch(world, m.PrepareBatch, target=b, optional=True)
    rounds = catch(world, m.PrepareBatch, target=c, optional=True)
    queries = catch(world, m.ReadBatch, m.Read, m.PrepareBatch, source=c, optional=True)
    assert propose_renewal(world, world.now_ms(), c)
    repairs = catch(world, m.Records, m.Hints, m.Commits, source=b, optional=True)
    world.run(5.0)
    first = finished(world, world.get("k", b, timeout_ms=300))
    world.crash(b)
    for each in (undecided, rounds, queries, repairs):
        each.stop()
    was_absent = first.kind is m.ItemReply and first.value is None
    claim(not was_absent or world.read("k", c) is None, "a value returned after a strong get had found it expired")


def a_retry_after_a_batch_has_left_a_tombstone_is_not_applied_again() -> None:
    a_retry_after_the_expiry_is_not_applied_again(DAY_S)


CASES = [
    Case("R290", a_missed_renewal_survives_a_batch_that_leaves_tombstones, purge.batch_expires_without_promises),
    Case(
        "R290",
        a_renewal_that_one_replica_has_accepted_is_not_chosen_after_a_tombstone_was_read,
        purge.purge_settles_after_a_majority_has_promised,
    ),
    Case("R290", a_retry_after_a_batch_has_left_a_tombstone_is_not_applied_again, purge.batch_expires_the_outcomes_too),
    Case("R35", a_renewal_that_the_primary_missed_survives, purge.purge_ignores_committed_ballots),
    Case("R35", a_renewal_that_is_only_accepted_survives, purge.purge_ignores_proposals),
    Case("R35", a_delayed_renewal_is_not_chosen_below_the_batch, purge.purge_promises_nothing),
    Case("R35", an_eventual_write_that_only_one_replica_has_survives, purge.purge_ignores_entries),
    Case(
        "R35",
        a_replica_that_missed_the_value_does_not_revive_an_older_one,
        purge.purge_settles_after_a_majority_has_promised,
    ),
    Case(
        "R35",
        a_replica_that_loses_the_value_in_a_crash_does_not_revive_an_older_one,
        purge.purge_replies_before_the_sync,
    ),
    Case("R35", an_unsettled_record_does_not_hide_a_later_write, purge.purge_removes_after_a_majority_has_settled),
    Case(
        "R35, R63", a_replica_that_cannot_confirm_the_expiry_does_not_promise, purge.purge_trusts_the_time_of_its_ballot
    ),
    Case("R270", a_copy_of_an_entry_that_was_dropped_late_finds_the_tombstone, purge.purge_ignores_late_commits),
    Case("R270", a_delete_with_an_old_cached_ballot_gets_its_grace_period, purge.grace_runs_from_a_cached_ballot),
    Case("R270", a_retry_after_the_expiry_is_not_applied_again, purge.purge_drops_live_dedup_table),
    Case(
        "R31",
        a_quorum_get_with_a_slow_clock_follows_a_strong_get,
        purge.read_ignores_the_tombstone_of_an_unexpired_value,
    ),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)


def test_an_expired_value_goes_with_three_messages_to_each_replica_and_no_round() -> None:
    world, *_ = expiring()
    steps, rounds = watch(world, m.PurgeStep), watch(world, m.PrepareBatch, m.Accept, m.AcceptBatch, m.Commits)
    world.run(5.0)
    assert absent_everywhere(world)
    assert ([step.step for *_, step in steps], rounds) == (sorted(STEPS * 2), [])


def test_a_value_that_is_not_ripe_gets_its_tombstone_with_two_messages_to_each_replica_and_no_round() -> None:
    world, *replicas = expiring(DAY_S)
    steps, rounds = watch(world, m.PurgeStep), watch(world, m.PrepareBatch, m.Accept, m.AcceptBatch, m.Commits)
    world.run(5.0)
    assert ([step.step for *_, step in steps], rounds) == ([m.PURGE_PROMISE] * 2 + [m.PURGE_EXPIRE] * 2, [])
    (row,) = {world.register(at, "k").latest for at in replicas}
    assert (row.committed.is_tombstone, row.settled) == (True, False)
    assert not any(host.node.registers.late_commits.time_ms(world.row_key("k")) for host in world.hosts)


@pytest.mark.reaches("purge-finds-unexpired-value")
def test_a_replica_that_cannot_confirm_the_expiry_lets_no_batch_leave_a_tombstone() -> None:
    world, _, b, _ = expiring(DAY_S)
    node = world.hosts[b].node
    node._table[m.PurgeStep] = node.purge_steps.on_step  # it learns no majority time
    steps = watch(world, m.PurgeStep)
    world.run(5.0)
    assert {step.step for *_, step in steps} == {m.PURGE_PROMISE}
    assert not has_value(world, b), "a round must free the value instead"


def test_clocks_that_differ_by_less_than_max_offset_do_not_make_a_batch_fail() -> None:
    world, a, b, c = expiring(DAY_S)
    world.set_clock(a, 150)
    world.set_clock(b, -150)
    rounds = watch(world, m.PrepareBatch)
    world.run(5.0)
    assert ([has_value(world, at) for at in (a, b, c)], rounds) == ([False] * 3, [])


def test_a_replica_that_misses_the_last_step_frees_the_value_although_a_repair_has_reached_the_coordinator() -> None:
    world, a, b, c = expiring(DAY_S)
    catch(world, m.PURGE_EXPIRE, target=c).wait(6.0)
    world.run()
    row = world.register(b, "k").latest
    world.post(b, a, m.Records(0, EPOCH, [world.row_key("k"), row.committed_ballot, *row.committed, b""]))
    world.run(15.0)
    assert not has_value(world, c)


@pytest.mark.reaches("expiry-step-refused")
def test_a_put_that_overtakes_the_last_step_of_a_batch_is_kept() -> None:
    world, a, b, c = expiring(DAY_S)
    held = catch(world, m.PURGE_EXPIRE, source=a)
    held.wait(6.0)
    put(world, b"new", b, ttl_ms=HOUR_MS)
    held.release()
    settle(world)
    assert [read_local(world, at) for at in (a, b, c)] == [b"new"] * 3


@pytest.mark.reaches("purge-falls-back-to-round")
@pytest.mark.parametrize(
    ("step", "grace_s"),
    [(m.PURGE_PROMISE, 10), (m.PURGE_SETTLE, 10), (m.PURGE_PROMISE, DAY_S), (m.PURGE_EXPIRE, DAY_S)],
)
def test_a_replica_that_never_performs_a_step_does_not_keep_the_value_for_over_90_s(step: int, grace_s: int) -> None:
    world, a, b, c = expiring(grace_s)
    catch(world, step, target=c)
    world.run(91.0)
    assert [has_value(world, at) for at in (a, b, c)] == [False] * 3


def test_a_replica_that_has_missed_the_second_step_frees_the_value_while_another_is_down() -> None:
    world, a, b, c = expiring()
    catch(world, m.PURGE_SETTLE, target=b).wait(6.0)
    world.crash(c)
    world.run(20.0)
    assert [has_value(world, at) for at in (a, b)] == [False, False]


def test_an_expired_marker_of_a_computation_leaves_a_tombstone_for_the_grace_period() -> None:
    """R206: `pop` takes an absent marker for proof that no computation has ended recently."""
    world, a, _, _ = short_grace()
    put(world, b"", a, marker := marker_key("k"), timeout_ms=100, ttl_ms=TTL_MS)
    world.run(TTL_MS / 1000 + 10)
    assert world.register(a, marker).latest.committed.version
    world.run(10.0)
    assert absent_everywhere(world, marker)


CALLS: dict[str, Callable[[World, int], Call]] = {
    "strong put": lambda world, at: world.put("k", b"new", at),
    "strong get": lambda world, at: world.get("k", at),
    "default put": lambda world, at: world.write("k", b"new", at),
    "quorum put": lambda world, at: world.write("k", b"new", at, w=2),
    "default get": lambda world, at: world.get("k", at, strong=False),
    "quorum get": lambda world, at: world.get("k", at, strong=False, r=2),
    "transaction": lambda world, at: world.transact({"k": b"new", "j": b"new"}, at),
}


@pytest.mark.sampled(6)
@pytest.mark.parametrize(("step", "call", "at"), list(itertools.product(STEPS, CALLS, (0, 1))))
def test_no_call_waits_for_a_replica_that_freezes_in_a_batch(step: int, call: str, at: int) -> None:
    world, a, b, c = expiring()
    catch(world, step, source=a, target=c).wait(6.0)
    with world.silenced(c):
        sent = CALLS[call](world, (a, b)[at])
        world.run(0.15)  # enough for a hedge, or for asking the other replica about the proposal
        assert sent.kind not in (None, m.Failed)


def test_a_quorum_get_needs_no_hedge_while_a_frozen_replica_holds_up_the_tombstone() -> None:
    world = World(3)
    a, b, c = world.owners("k")
    write(world, b"old", a, ttl_ms=1500)
    catch(world, m.Commits, source=a).wait(5.0)
    with world.silenced(c):
        get = world.get("k", b, strong=False, r=2)
        world.run()
        assert get.kind is m.ItemReply
        assert get.value is None


EVENTS = ("write", "put", "touch", "read", "late repair", "crash primary", "crash all")


@pytest.mark.sampled(8)
@pytest.mark.parametrize(
    ("step", "event", "ending"),
    list(itertools.product((*STEPS, m.PURGE_EXPIRE), EVENTS, ("at once", "after the purge"))),
)
def test_an_event_while_one_replica_lacks_a_step(step: int, event: str, ending: str) -> None:
    world, a, b, c = expiring(160 if step == m.PURGE_EXPIRE else 10)
    old = world.register(b, "k").latest
    held = catch(world, step, source=a, target=c)
    held.wait(6.0)
    held.stop()
    value = None
    if event == "write":  # only the third replica has it for now
        entries = catch(world, m.Entry, source=c)
        write(world, value := b"new", c)
        entries.stop()
    elif event == "put":
        put(world, value := b"new", c)
    elif event in ("touch", "read"):
        assert event == "touch" or world.read("k", b) is None
        world.set_clock(c, -400)
        value = b"old" if renew(world, c) else None
        world.set_clock(c, 0)
        assert not (value and event == "read"), "a value that was found expired was renewed"
    elif event.startswith("crash"):
        crashed = (a,) if event == "crash primary" else (a, b, c)
        for at in crashed:
            world.crash(at)
        for at in crashed:
            world.restart(at)
    if ending == "at once":
        held.release()
    world.run(15.0 if value else 400.0, until=lambda: not value and absent_everywhere(world))
    assert value or absent_everywhere(world), "the key was never purged"
    held.release()
    if event == "late repair":
        world.post(b, c, m.Records(0, EPOCH, [world.row_key("k"), old.committed_ballot, *old.committed, b""]))
    world.run(2.0)
    assert world.read("k", c) == value
    settle(world)
    assert [read_local(world, at) for at in (a, b, c)] == [value] * 3
