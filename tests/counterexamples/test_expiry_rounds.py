"""R255: the round that frees an expired or deleted value also anchors its tombstone, and loses nothing."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
from support.fixed_schedules import Case, both_ways, catch, claim, finished, put, read_local, settle, watch, write
from support.purge_steps import absent_everywhere
from support.world import Call, World

from kvnode.config import Limits, StoreConfig
from kvnode.core.model.record import ENTRY_CRDT, KeyState
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import expiry

TTL_MS = 1500
HOUR_MS = 3_600_000
STARTS = ("default", "strong", "deleted")
STEPS = {"prepare": (m.PrepareBatch,), "accept": (m.Accept, m.AcceptBatch), "anchor": (m.PURGE_ANCHOR,)}
REPLICATION = (m.PrepareBatch, m.Accept, m.Commits, m.Entry, m.Records, m.Hints)


def expiring(start: str = "default") -> tuple[World, int, int, int]:
    """Return a world in which "k" loses its value in about a second, and the key's replicas."""
    world = World(3, store=StoreConfig("default", replicas=3, gc_grace_s=10), limits=Limits(scan_pause_s=20.0))
    a, b, c = world.owners("k")
    if start != "default":  # the outcome of a strong write stays in the row for a minute
        put(world, b"old", a, timeout_ms=100, ttl_ms=62_000 + TTL_MS if start == "strong" else 0)
        world.run(62.0)
    if start != "strong":
        world.write("k", None if start == "deleted" else b"old", a, ttl_ms=0 if start == "deleted" else TTL_MS)
    world.run(0.5)
    return world, a, b, c


def renew(world: World, at: int) -> bool:
    """Extend the TTL of "k" with a strong write, and return whether that was acknowledged."""
    call = world.mutate("k", m.TOUCH, b"", at, ttl_ms=HOUR_MS, timeout_ms=2000)
    return finished(world, call).kind is m.Applied


def has_value(world: World, at: int, key: str = "k") -> bool:
    state = world.register(at, key).latest
    return bool(state.overlay) or not state.committed.is_tombstone


def a_renewal_that_the_primary_missed_survives() -> None:
    # The other replicas commit a renewal. The primary misses it, and finds its own copy expired.
    world, a, b, _ = expiring("strong")
    catch(world, *REPLICATION, source=b, target=a)
    assert renew(world, b)
    world.run(3.0)
    claim(world.read("k", b) == b"old", "an acknowledged renewal was lost")


def a_renewal_that_is_only_accepted_survives() -> None:
    # The other replicas accept a renewal. Its coordinator learns that only after the primary's round has ended.
    world, a, b, c = expiring("strong")
    world.run(0.95)
    catch(world, *REPLICATION, source=b, target=a)
    acceptances = catch(world, m.Accepted, source=c, target=b)
    renewal = world.mutate("k", m.TOUCH, b"", b, ttl_ms=HOUR_MS)
    accepts = watch(world, *STEPS["accept"])
    world.run(1.0, until=lambda: any(source == a for source, _, _ in accepts))
    acceptances.release()
    world.run(3.0)
    assert renewal.kind is m.Applied
    claim(world.read("k", b) == b"old", "an acknowledged renewal was lost")


def a_value_is_not_purged_beside_a_later_default_write() -> None:
    # Only the third replica has a later write. A round that took no notice would anchor a tombstone at the others.
    world, _, _, c = expiring()
    catch(world, *REPLICATION, source=c)
    write(world, b"new", c)
    anchors = watch(world, m.PURGE_ANCHOR)
    world.run(3.0)
    claim(not anchors, "a purge began although a replica had promised with another write")
    assert world.read("k", c) == b"new"


def no_tombstone_is_anchored_until_every_replica_has_it() -> None:
    # The accept does not reach the third replica.
    world, a, b, c = expiring()
    catch(world, *STEPS["accept"], source=a, target=c).wait(5.0)
    world.run(0.1)
    claim(not world.register(b, "k").latest.anchored_ms, "the grace period began although a replica has the value")


def a_retry_after_the_expiry_is_not_applied_again() -> None:
    # A create expires while its client may still retry it, so the tombstone must keep the outcome.
    world = World(3)
    a, _, _ = world.owners("k")
    first = {"create": True, "sequence": 7, "ttl_ms": TTL_MS, "issued_at_ms": world.now_ms(a)}
    etag = put(world, b"v", a, **first).etag
    world.run(2.0)
    assert not has_value(world, a)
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


def starts_round(world: World, at: int, state: KeyState) -> bool:
    """Return whether the purge of node `at` starts its own round for "k" if it finds `state`."""
    node, key = world.hosts[at].node, world.row_key("k")
    return node.background.purge._steps.start_round(key, node.view.of_key(key), state)


def a_value_that_has_not_expired_at_the_ballot_stays() -> None:
    # The primary's clock is set back between its check of the row and its choice of a ballot.
    world, a, b, _ = expiring()
    starts_round(world, a, world.register(a, "k").latest)
    world.run()
    claim(world.read("k", b) == b"old", "a value was deleted before its expiry")


def deleted_by_an_entry() -> tuple[World, int, KeyState]:
    world = World(3)
    a, _, _ = world.owners("k")
    world.write("k", None, a)
    world.run()
    return world, a, world.register(a, "k").latest


def a_crdt_entry_is_left_to_an_ordinary_round() -> None:
    world, a, state = deleted_by_an_entry()
    entry = bytes([state.overlay[0] | ENTRY_CRDT]) + state.overlay[1:]
    claim(not starts_round(world, a, state._replace(overlay=entry)), "a version was taken for a CRDT's operations")


def an_entry_on_an_unknown_base_is_left_to_an_ordinary_round() -> None:
    world, a, state = deleted_by_an_entry()
    entry = b"\0\1" + state.overlay[2:]  # it has no flags, and its version starts with a ballot
    claim(not starts_round(world, a, state._replace(overlay=entry)), "an entry was folded into another base")


def a_settled_tombstone_is_left_to_an_ordinary_round() -> None:
    world, a, _ = deleted_by_an_entry()
    world.run(2.0)
    state = world.register(a, "k").latest
    claim(not starts_round(world, a, state._replace(settled=True)), "a settled tombstone was to be proposed again")


CASES = [
    Case("R255", a_renewal_that_the_primary_missed_survives, expiry.freeing_round_skips_its_prepare),
    Case("R255", a_renewal_that_the_primary_missed_survives, expiry.freeing_round_proposes_after_one_promise),
    Case("R255", a_renewal_that_the_primary_missed_survives, expiry.freeing_round_ignores_committed_ballots),
    Case("R255", a_renewal_that_is_only_accepted_survives, expiry.freeing_round_ignores_proposals),
    Case("R255", a_value_is_not_purged_beside_a_later_default_write, expiry.freeing_round_ignores_entries),
    Case("R255", a_crdt_entry_is_left_to_an_ordinary_round, expiry.freeing_round_takes_a_crdt_entry),
    Case(
        "R255",
        an_entry_on_an_unknown_base_is_left_to_an_ordinary_round,
        expiry.freeing_round_takes_an_entry_that_does_not_apply,
    ),
    Case("R255", a_settled_tombstone_is_left_to_an_ordinary_round, expiry.freeing_round_takes_a_settled_tombstone),
    Case("R255", a_retry_after_the_expiry_is_not_applied_again, expiry.freeing_round_drops_outcomes),
    Case("R255", a_value_that_has_not_expired_at_the_ballot_stays, expiry.freeing_round_expires_by_another_time),
    Case("R255", no_tombstone_is_anchored_until_every_replica_has_it, expiry.freeing_round_anchors_after_a_quorum),
    Case(
        "R31",
        a_quorum_get_with_a_slow_clock_follows_a_strong_get,
        expiry.read_ignores_the_tombstone_of_an_unexpired_value,
    ),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)


@pytest.mark.reaches("purge-frees-and-anchors")
@pytest.mark.parametrize("start", STARTS)
def test_one_round_frees_and_anchors_and_no_replica_sends_the_value(start: str) -> None:
    world, a, b, c = expiring(start)
    world.run(0.4 if start == "deleted" else 0.95)
    put(world, b"v", a, "other")  # a replica's first promise in a while is written to its disk, and sent in full
    accepts, promises = watch(world, *STEPS["accept"]), watch(world, m.Promise)
    world.run(2.0)
    assert all(world.register(at, "k").latest.anchored_ms for at in (a, b, c))
    assert (len(accepts), promises) == (2, [])


@pytest.mark.reaches("purge-frees-by-quorum")
@pytest.mark.parametrize("step", ["prepare", "accept"])
def test_a_frozen_replica_delays_the_freeing_by_less_than_a_second(step: str) -> None:
    world, a, b, c = expiring()
    held = catch(world, *STEPS[step], source=a, target=c)
    held.wait(5.0)
    with world.silenced(c):
        world.run(0.7)
        assert not has_value(world, a)
        assert not has_value(world, b)
        assert not world.register(a, "k").latest.anchored_ms


def test_values_do_not_queue_behind_the_batches_that_a_frozen_replica_holds_up() -> None:
    world = World(3)
    a, _, c = world.owners("k")
    keys = [key for number in range(2400) if world.owners(key := f"k{number}")[0] == a][:600]
    for at, key in enumerate(keys):
        world.write(key, b"v", a, ttl_ms=TTL_MS if at % 2 else TTL_MS + 3000)
        world.run()
    with world.silenced(c):
        world.run(TTL_MS / 1000 + 1.0)
        assert sum(has_value(world, a, key) for key in keys[1::2]) == 0
        world.run(3.0)
        assert sum(has_value(world, a, key) for key in keys) == 0


def test_a_value_that_is_written_during_the_round_is_freed_on_time() -> None:
    world, a, _, c = expiring()
    write(world, b"old", a, ttl_ms=8000)  # after the first walk, a later expiry time counts as a renewal
    world.run(7.0)
    held = catch(world, *STEPS["prepare"], source=a, target=c)
    held.wait(5.0)
    entries = catch(world, m.Entry, target=c)
    write(world, b"new", a, ttl_ms=1000)
    entries.stop()
    held.release()
    world.run(1.3)
    assert not has_value(world, a)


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
def test_no_call_waits_for_a_replica_that_freezes_in_the_round(step: str, call: str, at: int) -> None:
    world, a, b, c = expiring()
    catch(world, *STEPS[step], source=a, target=c).wait(5.0)
    with world.silenced(c):
        sent = CALLS[call](world, (a, b)[at])
        world.run(0.15)  # enough for a hedge, or for asking the other replica about the proposal
        assert sent.kind not in (None, m.Failed)


def test_a_quorum_get_needs_no_hedge_while_a_frozen_replica_holds_up_the_tombstone() -> None:
    world, a, b, c = expiring()
    catch(world, *STEPS["accept"], source=a, target=c).wait(5.0)
    with world.silenced(c):
        get = world.get("k", b, strong=False, r=2)
        world.run()
        assert get.kind is m.ItemReply
        assert get.value is None


EVENTS = ("write", "put", "touch", "read", "late entry", "crash primary", "crash all")


@pytest.mark.sampled(8)
@pytest.mark.parametrize(
    ("step", "event", "ending"), list(itertools.product(STEPS, EVENTS, ("at once", "after the purge")))
)
def test_an_event_while_one_replica_lacks_a_step(step: str, event: str, ending: str) -> None:
    world, a, b, c = expiring()
    old = world.register(b, "k").latest
    held = catch(world, *STEPS[step], source=a, target=c)
    held.wait(5.0)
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
    world.run(15.0 if value else 120.0, until=lambda: not value and absent_everywhere(world))
    assert value or absent_everywhere(world), "the key was never purged"
    held.release()
    if event == "late entry":
        world.post(b, c, m.Entry(0, 1, world.row_key("k"), old.overlay))
    world.run(2.0)
    assert world.read("k", c) == value
    settle(world)
    assert [read_local(world, at) for at in (a, b, c)] == [value] * 3
