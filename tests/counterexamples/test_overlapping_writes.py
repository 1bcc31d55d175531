"""An eventual write and a strong one that overlap at one coordinator take one order (R224, R225)."""

from __future__ import annotations

import pytest
from schedule import Case, applied, both_ways, catch, claim, finished, isolated, put, settle, trio, write
from world import SERIES, Call, World, name_of

from kvclient.wire.values import stamp_replaceable
from kvnode.server import messages as m
from kvnode.server.cluster.timings import HOLD_S_MAX, TICK_S
from scripts.harness.simulator.mutants import turns


def stamp_from(world: World, at: int) -> bytes:
    return bytes(finished(world, world.request(at, m.GetTimestamp, name_of("k"), 5000, b"")).reply.stamp)


def delete(world: World, at: int, stamp: bytes, timeout_ms: int = 5000) -> Call:
    return world.write("k", None, at, stamp=stamp_replaceable(stamp), timeout_ms=timeout_ms)


def offer_in(world: World, call: Call) -> bytes:
    claim(finished(world, call).kind is m.TimestampReply, f"an overtaken write got the reply {call.reply}")
    return bytes(call.reply.stamp)


@pytest.mark.reaches("overtaken-write-refused")
def a_delete_follows_the_update_that_overtook_it() -> None:
    world, a, _b, _c = trio()
    etag = put(world, b"old", a).etag
    stamp = stamp_from(world, a)
    put(world, b"updated", a, etag=etag)
    offer = offer_in(world, delete(world, a, stamp))
    assert world.read("k", a) == b"updated"
    applied(world, delete(world, a, offer))
    assert world.read("k") is None


@pytest.mark.reaches("write-waits-for-strong-write", "overtaken-write-gets-new-version")
def a_delete_without_a_stamp_follows_a_running_update() -> None:
    world, a, _b, _c = trio()
    update = world.put("k", b"updated", a, etag=put(world, b"old", a).etag)
    applied(world, world.write("k", None, a))
    applied(world, update)
    claim(world.read("k") is None, "the delete was lost")


@pytest.mark.reaches("queue-held-for-eventual-write")
def queued_strong_writes_wait_for_the_offered_version() -> None:
    world, a, _b, _c = trio(old=b"old")
    stamp = stamp_from(world, a)
    world.put("k", b"running", a)
    queued = world.put("k", b"created", a, create=True)
    call = delete(world, a, offer_in(world, delete(world, a, stamp)))
    world.run()
    claim(call.kind is queued.kind is m.Applied, f"the replies are {call.reply} and {queued.reply}")


@pytest.mark.reaches("hold-expires")
def endless_turns_delay_a_strong_write_for_a_limited_time() -> None:
    world, a, _b, _c = trio(old=b"old")
    stamp = stamp_from(world, a)
    put(world, b"first", a)
    world.run(0.2)
    delete(world, a, stamp)
    queued = world.put("k", b"second", a)
    for _ in range(round(HOLD_S_MAX / TICK_S) + 2):
        delete(world, a, stamp)
        world.run(TICK_S)
    claim(queued.kind is m.Applied, "the strong write is still waiting")


def a_round_sees_the_write_before_it_in_the_same_frame() -> None:
    """The entry reaches the other replicas after the round, as a large one does."""
    world, a, _b, _c = trio()
    etag, now_ms = put(world, b"old", a).etag, world.now_ms(a)
    entries = catch(world, m.Entry)
    link = Call(0)
    link.send = lambda reply: True  # type: ignore[method-assign]
    update = m.Mutate(
        2, name_of("k"), SERIES, 1 << 40, 1, 0, now_ms, now_ms + 5000, m.PUT, m.CHECK_ETAG, etag, b"\0new", 0, 0
    )
    world.hosts[a].node.on_batch(link, [m.Write(1, name_of("k"), 1, 5000, b"", 0, b"", b""), update])
    world.run()
    entries.release()
    settle(world)
    claim(world.read("k") is None, "the delete was lost")


CASES = [
    Case("R224", a_delete_follows_the_update_that_overtook_it, turns.overtaken_write_is_acknowledged),
    Case("R224", a_delete_without_a_stamp_follows_a_running_update, turns.overtaken_write_is_acknowledged),
    Case("R224", queued_strong_writes_wait_for_the_offered_version, turns.offered_version_is_not_reserved),
    Case("R224", endless_turns_delay_a_strong_write_for_a_limited_time, turns.turns_starve_strong_writes),
    Case("R225", a_round_sees_the_write_before_it_in_the_same_frame, turns.round_ignores_unsynced_entry),
    Case("R225", a_round_sees_the_write_before_it_in_the_same_frame, turns.round_ignores_submitted_write),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)


def test_the_write_of_a_released_client_keeps_its_version() -> None:
    world, a, _b, _c = trio(old=b"old")
    stamp = stamp_from(world, a)
    put(world, b"strong", a)
    assert write(world, b"late", a, stamp=stamp).reply.version == stamp[1:]


def test_a_client_that_never_returns_delays_strong_writes_only_briefly() -> None:
    world, a, _b, _c = trio(old=b"old")
    stamp = stamp_from(world, a)
    put(world, b"first", a)
    offer_in(world, delete(world, a, stamp))
    assert finished(world, world.put("k", b"second", a), 0.02).kind is m.Applied


@pytest.mark.parametrize("timeout_ms", [40, 200, 60_000])
def test_a_write_succeeds_beside_a_round_that_has_silently_lost_its_quorum(timeout_ms: int) -> None:
    world, a, b, c = trio(old=b"old")
    stamp = stamp_from(world, a)
    with world.silenced(b, c):
        world.put("k", b"stuck", a)
        call = finished(world, delete(world, a, stamp, timeout_ms), min(1.1, timeout_ms / 1000))
        assert call.kind is m.Applied


def test_a_new_version_needs_no_quorum() -> None:
    world, a, _b, _c = trio(old=b"old")
    stamp = stamp_from(world, a)
    put(world, b"strong", a)
    with isolated(world, a):
        applied(world, delete(world, a, offer_in(world, delete(world, a, stamp))))
    assert world.read("k", a) is None


def test_a_node_that_is_no_replica_relays_the_offer() -> None:
    world = World(4, 0)
    (outside,) = set(range(4)) - set(world.owners("k"))
    stamp = stamp_from(world, outside)
    put(world, b"strong", outside)
    applied(world, delete(world, outside, offer_in(world, delete(world, outside, stamp))))
    assert world.read("k") is None
