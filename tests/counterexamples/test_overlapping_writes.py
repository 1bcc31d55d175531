"""A node refuses an eventual write that meets a strong one, so that both take one order (R224, R225, R243, R244)."""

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
    trio,
    write,
)
from support.world import SERIES, Call, World, name_of

from kvclient.wire.write_flags import CONVERTED_SEQUENCE, stamp_replaceable
from kvnode.core.eventual_write import PAUSE_MS
from kvnode.server import messages as m
from scripts.harness.simulator.mutants import conversion


def get_timestamp(world: World, at: int) -> Call:
    return world.request(at, m.GetTimestamp, name_of("k"), 5000, b"", is_convertible=True)


def stamp_from(world: World, at: int) -> bytes:
    return bytes(finished(world, get_timestamp(world, at)).reply.stamp)


def delete(world: World, at: int, stamp: bytes, *, is_convertible: bool = True) -> Call:
    fields = name_of("k"), 1, 5000, b"", 0, b"", stamp_replaceable(stamp)
    return world.request(at, m.Write, *fields, is_convertible=is_convertible)


def converted_put(world: World, at: int, w: int = 1) -> Call:
    number = CONVERTED_SEQUENCE + 1
    return world.put("k", b"converted", at, series=b"convert!", sequence=number, mark=number, w=w)


def claim_refused(call: Call) -> None:
    """The refusal must need no wait, which would provoke a hedge."""
    claim(call.reply == m.TimestampReply(call.number, b""), f"a contested write got the reply {call.reply}")


def offer_in(world: World, call: Call) -> bytes:
    assert finished(world, call).kind is m.TimestampReply
    assert call.reply.stamp
    return bytes(call.reply.stamp)


@pytest.mark.reaches("contested-write-refused")
def an_overtaken_delete_is_refused() -> None:
    world, a, _b, _c = trio()
    etag = put(world, b"old", a).etag
    stamp = stamp_from(world, a)
    put(world, b"updated", a, etag=etag)
    claim_refused(delete(world, a, stamp))
    assert world.read("k", a) == b"updated"


def a_round_in_its_prepare_phase_contests_its_key() -> None:
    world, a, _b, _c = trio()
    world.put("k", b"created", a, create=True)
    claim_refused(get_timestamp(world, a))
    claim_refused(delete(world, a, b""))


def a_proposal_of_another_coordinator_contests_its_key() -> None:
    world, a, b, _c = trio(old=b"old")
    stamp = stamp_from(world, b)
    catch(world, m.Commits)
    put(world, b"strong", a)
    world.run(0.1)
    claim_refused(get_timestamp(world, b))
    claim_refused(delete(world, b, stamp))


def a_transaction_contests_the_key_that_it_only_checks() -> None:
    world, a, _b, _c = trio(old=b"old")
    primary = next(key for key in map(str, range(99)) if world.owners(key)[0] != a)
    catch(world, m.ResolveIntent, m.CheckTxnStatus)
    finished(world, world.transact({primary: b"new", "k": [[m.KEEP, m.CHECK_PRESENT, "", b"", 0]]}))
    claim_refused(get_timestamp(world, a))


def removal_beside_a_proposal(first_sequence: int) -> Call:
    """Remove an element of a set at a replica that holds the proposal of a put."""
    world, name = World(3, 0, merging=("set",)), name_of("k", "set")
    now_ms, number = world.now_ms(0), first_sequence + 1
    catch(world, m.Commits)
    fields = SERIES, number, 1, number, now_ms, now_ms + 5000, m.PUT, m.CHECK_NONE, "", b'\1["x"]', 0, 2
    world.request(0, m.Mutate, name, *fields)
    world.run(0.03)
    return world.request(1, m.Merge, name, 1, 5000, m.REMOVE, b'\1["x"]', 0, b"", is_convertible=True)


def a_proposal_contests_a_set() -> None:
    claim_refused(removal_beside_a_proposal(0))


def a_converted_put_does_not_contest_a_set() -> None:
    call = removal_beside_a_proposal(CONVERTED_SEQUENCE)
    claim(call.kind is not m.TimestampReply, "a converted write has caused another")


@pytest.mark.reaches("overtaken-write-gets-offer")
def a_converted_write_contests_its_key_only_soon_after_a_strong_one() -> None:
    world, a, b, _c = trio()
    put(world, b"strong", a)
    settle(world, PAUSE_MS / 1000)
    stamp = stamp_from(world, b)
    applied(world, converted_put(world, a))
    call = finished(world, get_timestamp(world, b))
    claim(call.reply.stamp, "a converted write has caused another")
    offer_in(world, delete(world, b, stamp))


@pytest.mark.reaches("converted-write-awaits-commits")
def all_replicas_show_a_converted_write_to_all_of_them() -> None:
    world, a, b, c = trio(old=b"old")
    applied(world, converted_put(world, a, w=3))
    shown = [read_local(world, at) for at in (b, c)]
    claim(shown == [b"converted"] * 2, f"reads of one replica return {shown}")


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
    Case("R224", an_overtaken_delete_is_refused, conversion.overtaken_write_is_acknowledged),
    Case("R224", a_round_in_its_prepare_phase_contests_its_key, conversion.running_write_does_not_contest_its_key),
    Case("R224", a_proposal_of_another_coordinator_contests_its_key, conversion.proposal_does_not_contest_its_key),
    Case("R224", a_proposal_contests_a_set, conversion.proposal_does_not_contest_its_key),
    Case("R224", a_transaction_contests_the_key_that_it_only_checks, conversion.check_does_not_contest_its_key),
    Case("R225", a_round_sees_the_write_before_it_in_the_same_frame, conversion.round_ignores_unsynced_entry),
    Case("R225", a_round_sees_the_write_before_it_in_the_same_frame, conversion.round_ignores_submitted_write),
    Case(
        "R243",
        all_replicas_show_a_converted_write_to_all_of_them,
        conversion.converted_write_is_acknowledged_before_it_is_shown,
    ),
    Case(
        "R244",
        a_converted_write_contests_its_key_only_soon_after_a_strong_one,
        conversion.converted_writes_contest_their_key_forever,
    ),
    Case("R244", a_converted_put_does_not_contest_a_set, conversion.converted_writes_contest_their_key_forever),
]

test_the_scenario_passes, test_the_scenario_fails_with_its_mutant = both_ways(CASES)


def test_a_write_that_follows_a_strong_one_does_not_wait_for_a_converted_one() -> None:
    world, a, _b, _c = trio()
    put(world, b"strong", a)
    converted_put(world, a)
    claim_refused(get_timestamp(world, a))


def test_a_converted_write_is_in_doubt_until_enough_replicas_show_it() -> None:
    world, a, _b, _c = trio(old=b"old")
    catch(world, m.SyncCommit)
    assert finished(world, converted_put(world, a, w=3)).outcome == "unknown"


def test_a_write_without_flags_keeps_its_version() -> None:
    world, a, _b, _c = trio(old=b"old")
    stamp = stamp_from(world, a)
    put(world, b"strong", a)
    assert write(world, b"late", a, stamp=stamp).reply.version == stamp[1:]


def test_a_write_that_is_not_convertible_is_offered_a_new_version() -> None:
    """A write that falls back after its conversion is such a write."""
    world, a, _b, _c = trio(old=b"old")
    stamp = stamp_from(world, a)
    put(world, b"strong", a)
    offer = offer_in(world, delete(world, a, stamp, is_convertible=False))
    applied(world, delete(world, a, offer, is_convertible=False))
    assert world.read("k") is None


@pytest.mark.reaches("contested-write-lacks-quorum")
def test_a_node_without_a_quorum_offers_a_new_version_instead() -> None:
    world, a, _b, _c = trio(old=b"old")
    stamp = stamp_from(world, a)
    put(world, b"strong", a)
    with isolated(world, a):
        applied(world, delete(world, a, offer_in(world, delete(world, a, stamp))))
    assert world.read("k", a) is None


def test_a_node_that_is_no_replica_relays_the_refusal() -> None:
    world = World(4, 0)
    (outside,) = set(range(4)) - set(world.owners("k"))
    stamp = stamp_from(world, outside)
    put(world, b"strong", outside)
    claim_refused(finished(world, delete(world, outside, stamp)))
