"""Eventual reads and writes: R and W, read repair, clock skew and store policies (R2-R4, R25, R27-R33, R37)."""

from __future__ import annotations

from typing import Any

import pytest
from support.fixed_schedules import catch, isolated, put, read_local, restart_all, settle, trio, write
from support.world import Call, World, name_of

from kvclient.wire.values import parse_etag
from kvnode.config import StoreConfig
from kvnode.core.model.hlc import TIMESTAMP_MAX, timestamp_to_ms
from kvnode.server import messages as m
from kvnode.server.coordinator.eventual import read_fanout


def token_at(world: World, offset_ms: int) -> bytes:
    """Return the token of a client that has seen a write with a timestamp `offset_ms` from the current time."""
    return bytes(28) + ((world.now_ms() + offset_ms) << 16).to_bytes(8, "big") + bytes(8)


def written(world: World, value: bytes, at: int, **options: Any) -> Call:
    """Run an eventual write until nothing is left to deliver, and return the call."""
    call = world.write("k", value, at, **options)
    world.run()
    return call


@pytest.mark.parametrize("field", ["token", "stamp"])
def test_a_client_cannot_exhaust_the_timestamp_range(field: str) -> None:
    """R2, R25: a write needs a timestamp above the current one, so a client must not supply the maximum."""
    world, a, _, _ = trio()
    last = bytes(28) + (TIMESTAMP_MAX - 1).to_bytes(8, "big") + bytes(8)
    made_up = written(world, b"made up", a, **{field: last if field == "token" else b"\1" + last})
    assert (made_up.code, made_up.outcome) == ("invalid-request", "not applied")
    for value in (b"1", b"2"):
        assert written(world, value, a).kind is m.Applied


@pytest.mark.parametrize("w", [1, 2, 3])
def test_a_write_is_acknowledged_by_w_disks(w: int) -> None:
    """R27, R29: each replica counts after its own sync."""
    world, a, b, c = trio()
    for index in (a, b, c):
        world.hold_disk(index)
    call = world.write("k", b"v", a, w=w)
    world.run()
    for count, index in enumerate((a, b, c), 1):
        assert call.reply is None
        world.release_disk(index)
        world.run()
        if count == w:
            break
    assert call.kind is m.Applied


def test_an_acknowledged_write_survives_a_crash_of_all_replicas() -> None:
    world, a, _b, c = trio()
    write(world, b"v", a, w=2)
    restart_all(world)
    assert world.read("k", c) == b"v"


@pytest.mark.reaches("write-outcome-unknown")
def test_a_write_stored_on_fewer_than_w_replicas_is_unknown() -> None:
    """R21: a write stored on one replica spreads to the others, so it must not be reported as failed."""
    world, a, b, c = trio()
    lost = catch(world, m.Entry, target=b), catch(world, m.Entry, target=c)
    call = world.write("k", b"v", a, w=2)
    world.run()
    assert all(caught.messages for caught in lost)
    world.cut(a, b)
    world.cut(a, c)
    world.run()
    assert call.outcome == "unknown"


def test_a_silent_replica_makes_a_write_unknown_at_its_deadline() -> None:
    world, a, _b, c = trio()
    catch(world, m.Entry, target=c)
    call = world.write("k", b"v", a, w=3, timeout_ms=300)
    world.run(0.5)
    assert call.outcome == "unknown"


def test_one_of_three_nodes_serves_writes_and_reads() -> None:
    world, a, b, c = trio(old=b"old")
    world.crash(b)
    world.crash(c)
    write(world, b"v", a)
    assert read_local(world, a) == b"v"


def test_a_read_returns_the_newest_of_r_versions_and_repairs_the_others() -> None:
    """R31."""
    world, a, _b, c = trio()
    with isolated(world, c):
        write(world, b"v", a, w=2)
    assert read_local(world, c) is None
    read = world.get("k", c, strong=False, r=2)
    world.run()
    assert read.value == b"v"
    assert read_local(world, c) == b"v"


def test_a_read_reports_only_the_repairs_that_the_budget_allowed() -> None:
    world, a, _b, c = trio()
    with isolated(world, c):
        world.write("k", b"v", a, w=2)
        world.run()
    for host in world.hosts:
        host.node.repair_budget.charge(1 << 40)
    read = world.request(a, m.Get, name_of("k"), 0, 3, 5000, 1)
    world.run()
    assert read.value == b"v"
    assert read.reply.explanation["repaired"] == []
    assert read_local(world, c) is None


@pytest.mark.parametrize(
    "is_lost_late",
    [False, pytest.param(True, marks=pytest.mark.reaches("eventual-digests-too-few", "eventual-read-loses-quorum"))],
)
def test_a_read_with_too_few_replicas_fails_immediately(is_lost_late: bool) -> None:
    """One replica is down before the read; the other is lost before or during it."""
    world, a, b, c = trio()
    world.cut(a, c)
    catch(world, m.Read, m.ReadBatch, optional=not is_lost_late)
    if not is_lost_late:
        world.cut(a, b)
    call = world.get("k", a, strong=False, r=2)
    world.run()
    world.cut(a, b)
    world.run()
    assert (call.code, call.outcome) == ("quorum-unreachable", "not applied")


# -- clocks


@pytest.mark.parametrize("offset_ms", [300, 499, 501, 10_000, 10**12])
def test_a_write_exceeds_any_token_without_advancing_the_hlc(offset_ms: int) -> None:
    """R2, R29."""
    world, a, _, _ = trio()
    token = token_at(world, offset_ms)
    call = write(world, b"v", a, token=token)
    assert (parse_etag(call.etag) or b"") > token
    assert timestamp_to_ms(world.hosts[a].node.hlc.last) <= world.now_ms(a) + 500


def test_a_write_from_a_clock_far_ahead_is_accepted_and_a_later_write_wins() -> None:
    """R2, R29: the later write wins immediately, on every node, and also after the clock is corrected."""
    world, a, b, c = trio()
    world.set_clock(a, 7_200_000)
    assert written(world, b"ahead", a, w=3).kind is m.Applied
    assert written(world, b"later", b, w=3).kind is m.Applied
    assert [read_local(world, index) for index in (a, b, c)] == [b"later"] * 3
    world.set_clock(a, 0)
    assert written(world, b"last", a, w=3).kind is m.Applied
    assert [read_local(world, index) for index in (a, b, c)] == [b"last"] * 3


def test_a_node_whose_clock_went_back_while_it_was_down_can_write_immediately() -> None:
    """R3."""
    world, a, _, c = trio()
    assert written(world, b"before", a).kind is m.Applied
    world.crash(a)
    world.restart(a, offset_ms=-2000)
    assert written(world, b"after", a).kind is m.Applied
    settle(world)
    assert read_local(world, c) == b"after"


# -- policies and special cases


def test_a_strong_only_store_rejects_eventual_writes_and_serves_eventual_reads() -> None:
    """R33."""
    world = World(3, store=StoreConfig("default", replicas=3, mix="strong-only"))
    put(world, b"v", world.owners("k")[0])
    settle(world)
    for call in (world.write("k", b"w"), world.request(world.owners("k")[0], m.GetTimestamp, b"default\0k", 5000, b"")):
        world.run()
        assert (call.code, call.outcome) == ("invalid-request", "not applied")
    assert read_local(world, world.owners("k")[0]) == b"v"


def test_an_eventual_delete_hides_the_value_everywhere() -> None:
    """R34."""
    world, a, b, c = trio(old=b"v")
    world.write("k", None, b, w=3)
    settle(world)
    assert [read_local(world, index) for index in (a, b, c)] == [None] * 3
    assert world.read("k", c) is None


def test_a_later_write_wins_whichever_arrives_first() -> None:
    world, a, b, c = trio()
    entries = catch(world, m.Entry, source=a)
    world.write("k", b"first", a)
    world.run(0.01)
    world.write("k", b"second", b)
    world.run()
    entries.release()
    settle(world)
    assert [read_local(world, index) for index in (a, b, c)] == [b"second"] * 3


def test_the_ttl_starts_at_the_timestamp_of_the_write() -> None:
    """R63."""
    world, a, b, _ = trio()
    world.write("k", b"v", a, ttl_ms=1000, w=3)
    world.run(0.9)
    assert read_local(world, b) == b"v"
    world.run(0.2)
    assert read_local(world, b) is None
    assert world.read("k", a) is None


def test_with_w_1_the_other_replicas_store_the_entry_without_replying() -> None:
    """R29: the write reaches every replica, but the coordinator waits only for its own disk."""
    world, a, b, c = trio()
    replies = catch(world, m.Written, optional=True)
    write(world, b"v", a)
    assert not replies.messages
    assert [read_local(world, index) for index in (b, c)] == [b"v", b"v"]


def test_other_replicas_acknowledge_a_write_if_the_coordinators_disk_is_full() -> None:
    """R68: any replica's disk satisfies W = 1."""
    world, a, b, _c = trio()
    world.hosts[a].engine.writable = False
    write(world, b"v", a)
    assert read_local(world, b) == b"v"


@pytest.mark.parametrize("w", [1, 2, 3])
@pytest.mark.reaches("write-refused-by-all")
def test_a_write_is_not_applied_if_all_disks_are_full(w: int) -> None:
    """R21, R68: a coordinator with a full disk waits for the other replicas, so the outcome is definite."""
    world, a, b, c = trio()
    for index in (a, b, c):
        world.hosts[index].engine.writable = False
    call = world.write("k", b"v", a, w=w)
    world.run()
    assert (call.code, call.outcome) == ("overloaded", "not applied")
    assert [read_local(world, index) for index in (a, b, c)] == [None] * 3


def test_a_write_that_another_replica_may_have_stored_is_unknown() -> None:
    """R21: the coordinator's disk is full, and the links to the other replicas are lost after the entry was sent."""
    world, a, b, c = trio()
    world.hosts[a].engine.writable = False
    call = world.write("k", b"v", a)
    world.cut(a, b)
    world.cut(a, c)
    world.run(6.0)
    assert (call.code, call.outcome) == ("outcome-unknown", "unknown")


FORGED_BALLOT = b"\xff" * 28


def stamp_with(world: World, base_ballot: bytes) -> bytes:
    return b"\0" + base_ballot + (world.now_ms() << 16).to_bytes(8, "big") + bytes(8)


@pytest.mark.reaches("timestamp-unconfirmed", "timestamp-rejected")
def test_a_forged_timestamp_is_rejected_before_anything_is_sent() -> None:
    """R7: as the base of an entry, it would outrank every future ballot."""
    world, a, b, _ = trio()
    put(world, b"old", a)
    sent = catch(world, m.Entry, optional=True)
    call = world.write("k", b"v", a, stamp=stamp_with(world, FORGED_BALLOT))
    world.run()
    assert (call.code, call.outcome) == ("invalid-request", "not applied")
    assert call.reply.is_final == 0, "an earlier attempt with a valid timestamp may have been applied"
    assert not sent.messages
    sent.stop()
    put(world, b"new", b)
    assert world.read("k", a) == b"new"


@pytest.mark.parametrize("value", [b"new", None])
def test_a_replica_that_missed_the_base_of_a_timestamp_still_accepts_it(value: bytes | None) -> None:
    """R25: a client may send the same version to any coordinator; one that lacks the base reads it first."""
    world, a, b, c = trio(old=b"old")
    with isolated(world, c):
        put(world, b"base", a)
        settle(world)
        stamped = world.request(a, m.GetTimestamp, b"default\0k", 5000, b"")
        world.run()
    assert stamped.kind is m.TimestampReply
    for index in (c, b):
        call = write(world, value, index, stamp=stamped.reply.stamp)
        assert call.reply.version == stamped.reply.stamp[1:]
    assert world.read("k", b) == value


@pytest.mark.reaches("write-expires-before-commit")
def test_a_write_waiting_for_an_undecided_proposal_fails_at_its_deadline() -> None:
    """R7: the wait for an undecided proposal does not outlast the request."""
    world, a, _, _ = trio()
    acks = catch(world, m.Accepted)
    world.put("k", b"strong", a)
    world.run()
    assert acks.messages
    sent = catch(world, m.Entry, optional=True)
    call = world.write("k", b"v", a, timeout_ms=1)
    world.run(0.06)
    assert (call.code, call.outcome) == ("deadline-exceeded", "not applied")
    assert not sent.messages


@pytest.mark.parametrize("strong", [True, False])
def test_a_write_is_not_superseded_by_a_delete_that_its_client_has_seen(strong: bool) -> None:
    """R7: an absent key has a version too.

    A client that has read it must not lose to it on a lagging replica.
    """
    world, a, b, c = trio()
    put(world, b"old", b)
    settle(world)
    with isolated(world, a):
        world.delete("k", b)
        settle(world)
        absent = world.get("k", c, strong=strong)
        world.run()
    assert absent.value is None
    call = world.write("k", b"mine", a, token=absent.reply.body[:44])
    world.run(0.1)
    assert call.kind is m.Applied
    assert not call.reply.superseded, "superseded"
    assert world.read("k", b) == b"mine"


def test_a_read_of_an_expired_value_returns_its_version_without_content() -> None:
    """R63: the key is absent for the reader, but the reader has still seen its version."""
    world, a, _, _ = trio()
    call = world.write("k", b"secret", a, ttl_ms=100)
    world.run(0.2)  # the purge has not replaced it yet
    seen = world.get("k", a, strong=False)
    world.run()
    assert seen.value is None
    assert seen.reply.body[:44] == call.reply.version
    assert b"secret" not in seen.reply.body


@pytest.mark.patches
def test_reads_waiting_for_a_silent_replica_use_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise many reads of one large value could fill the memory until their deadline, an hour later."""
    monkeypatch.setattr(read_fanout, "_STATES_BYTES_MAX", 100_000)
    world = World(3)
    catch(world, m.Entry)  # the digests differ, so the reads fetch the values
    write(world, bytes(10_000), 1)
    with world.silenced(2):
        calls = [world.get("k", 0, strong=False, r=3, timeout_ms=3_600_000) for _ in range(50)]
        world.run()
        refused = [call for call in calls if call.reply]
        assert {call.code for call in refused} == {"overloaded"}
        assert 0 < len(calls) - len(refused) <= 10
    world.run(1.0)
    assert all(call.reply for call in calls)
    assert world.hosts[0].node.reads.fanout._states_bytes == 0


def test_a_delayed_write_is_not_sent_if_too_few_replicas_remain() -> None:
    """R67: the last other replica is lost while the write waits for an undecided proposal."""
    world, a, b, c = trio(old=b"old")
    world.put("k", b"undecided", b)
    world.run()
    world.crash(b)
    call = world.write("k", b"v", a, w=2)
    world.cut(a, c)
    world.run(1.0)
    assert (call.code, call.outcome) == ("quorum-unreachable", "not applied")
    assert not world.register(a, "k").latest.overlay
