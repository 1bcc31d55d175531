"""Batches of eventual writes, and stand-ins for a coordinator whose sync is overdue (R29, R88, R99)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, read_local, trio, watch
from support.world import Call, World, name_of, received

from kvclient.item import item_from_body
from kvclient.wire.frames import pack
from kvnode.server import messages as m
from kvnode.server.coordinator.eventual import unsynced
from kvnode.server.net.chunks import LARGE_BYTES
from kvnode.server.storage.engine import BACKLOG_BYTES_MAX

OVERDUE_S = 0.3


def burst(world: World, at: int, timeouts_ms: list[int], w: int = 1, value: bytes = b"v") -> list[Call]:
    """Send writes of the keys k0, k1, ... in one frame, with the given timeouts."""
    node = world.hosts[at].node
    calls = [Call(number) for number in range(len(timeouts_ms))]
    for call, timeout_ms in zip(calls, timeouts_ms, strict=True):
        write = m.Write(call.number, name_of(f"k{call.number}"), w, timeout_ms, b"\0" + value, 0, b"", b"")
        node.admission.on_request(call, received(write))
    world.run()
    return calls


def acknowledged_by_stand_ins(world: World, at: int, key: str = "k") -> None:
    world.hold_disk(at)
    call = world.write(key, b"new", at)
    world.run(OVERDUE_S)
    assert call.kind is m.Applied


@pytest.mark.parametrize(("w", "replies"), [(1, 0), (2, 2)])
def test_the_writes_of_a_frame_share_one_message_and_one_reply(w: int, replies: int) -> None:
    world = World(3)
    sent = watch(world, m.Entry, m.Written, m.Entries, m.EntriesReply)
    calls = burst(world, 0, [5000] * 10, w)
    assert [call.kind for call in calls] == [m.Applied] * 10
    assert [type(message) for *_, message in sent] == [m.Entries] * 2 + [m.EntriesReply] * replies
    assert all(world.register(index, f"k{n}").durable.overlay for index in range(3) for n in range(10))


def test_a_batch_is_limited_in_size() -> None:
    world = World(3)
    sent = watch(world, m.Entries)
    assert {call.kind for call in burst(world, 0, [5000] * (m.ENTRIES_MAX + 2))} == {m.Applied}
    assert [len(message.keys) for _, target, message in sent if target == 1] == [m.ENTRIES_MAX, 2]


def test_a_batch_of_small_writes_is_never_a_large_message() -> None:
    """R103: it would wait behind the large values on its link."""
    world = World(3)
    sent = watch(world, m.Entries)
    assert {call.kind for call in burst(world, 0, [5000] * m.ENTRIES_MAX, value=bytes(960))} == {m.Applied}
    assert max(len(pack(message)) for *_, message in sent) < LARGE_BYTES


@pytest.mark.reaches("expired-batch-split")
def test_a_short_timeout_does_not_fail_the_rest_of_its_batch() -> None:
    world = World(3)
    entries = catch(world, m.Entries, m.Entry)
    short, long = burst(world, 0, [100, 5000], w=2)
    world.run(0.3)
    assert (short.outcome, long.reply) == ("unknown", None)
    entries.release()
    world.run()
    assert long.kind is m.Applied


def test_a_short_timeout_does_not_release_the_rest_of_its_batch_from_the_local_disk() -> None:
    """R29: the next read at the coordinator would miss the write."""
    world = World(3)
    for host in world.hosts:
        host.node.hints.is_on = False  # no stand-ins
    world.hold_disk(0)
    _, long = burst(world, 0, [1, 5000], w=2)
    world.run(OVERDUE_S)
    assert long.reply is None
    world.release_disk(0)
    world.run()
    assert long.kind is m.Applied


@pytest.mark.parametrize(("full", "outcome"), [((0, 1, 2), "not applied"), ((1, 2), "unknown"), ((0,), "applied")])
def test_a_batch_is_not_applied_only_if_every_replica_rejects_it(full: tuple[int, ...], outcome: str) -> None:
    """R21."""
    world = World(3)
    for index in full:
        world.hosts[index].engine.writable = False
    assert [call.outcome for call in burst(world, 0, [5000] * 3, w=2)] == [outcome] * 3


@pytest.mark.reaches("failed-batch-split")
def test_a_lost_batch_stays_unknown_although_its_writes_are_then_rejected() -> None:
    """R21."""
    world = World(3)
    world.hosts[0].engine.writable = False
    catch(world, m.EntriesReply)
    calls = burst(world, 0, [5000] * 2)
    world.cut(0, 1)
    world.cut(0, 2)
    world.run()
    assert [call.outcome for call in calls] == ["unknown"] * 2


def test_the_quorum_reads_of_a_frame_share_one_message_and_fetch_no_values() -> None:
    """R31, R97."""
    world = World(3)
    burst(world, 0, [5000] * 3)
    sent, calls = watch(world, m.Read, m.ReadBatch, m.Promise), [Call(number) for number in range(3)]
    for call in calls:
        world.hosts[0].node.admission.on_request(call, m.Get(call.number, name_of(f"k{call.number}"), 0, 2, 5000, 0))
    world.run()
    assert [call.value for call in calls] == [b"v"] * 3
    assert [type(message) for *_, message in sent] == [m.ReadBatch] * 2


def test_a_quorum_read_of_silent_replicas_fails_at_its_deadline() -> None:
    world = World(3)
    with world.silenced(1, 2):
        call = world.get("k", 0, strong=False, r=2, timeout_ms=100)
        world.run(0.3)
        assert call.code == "deadline-exceeded"
    world.run()


# -- stand-ins


@pytest.mark.parametrize("strong", [False, True])
@pytest.mark.reaches("write-acknowledged-before-local-sync", "unsynced-read-relayed")
def test_a_coordinator_with_a_hanging_disk_shows_the_write_that_it_acknowledged(strong: bool) -> None:
    world, a, _, _ = trio(old=b"old")
    acknowledged_by_stand_ins(world, a)
    assert world.read("k", a, strong=strong) == b"new"


def test_reads_are_local_again_once_the_disk_has_caught_up() -> None:
    world, a, _, _ = trio()
    acknowledged_by_stand_ins(world, a)
    world.release_disk(a)
    world.run()
    forwarded = watch(world, m.Forward)
    assert read_local(world, a) == b"new"
    assert not forwarded


@pytest.mark.reaches("unsynced-read-expires", "unsynced-read-waits-for-disk")
def test_a_read_waits_for_the_disk_if_no_stand_in_is_reachable() -> None:
    world, a, b, c = trio(old=b"old")
    acknowledged_by_stand_ins(world, a)
    world.cut(a, b)
    world.cut(a, c)
    short, long = (world.get("k", a, strong=False, timeout_ms=timeout_ms) for timeout_ms in (100, 5000))
    world.run(0.3)
    assert (short.code, long.reply) == ("deadline-exceeded", None)
    world.release_disk(a)
    world.run(0.1)
    assert long.value == b"new"


@pytest.mark.parametrize(
    ("is_cut_off", "value"),
    [(False, b"new"), pytest.param(True, b"old", marks=pytest.mark.reaches("unsynced-read-falls-back"))],
)
@pytest.mark.reaches("acknowledged-write-missing-locally")
def test_a_write_that_the_hanging_disk_rejected_is_read_elsewhere_if_possible(is_cut_off: bool, value: bytes) -> None:
    world, a, b, c = trio(old=b"old")
    catch(world, m.Hints)
    acknowledged_by_stand_ins(world, a, "other")
    world.hosts[a].engine.groups.backlog_bytes += BACKLOG_BYTES_MAX
    acknowledged_by_stand_ins(world, a)
    world.hosts[a].engine.groups.backlog_bytes -= BACKLOG_BYTES_MAX
    world.release_disk(a)
    world.run()
    if is_cut_off:
        world.cut(a, b)
        world.cut(a, c)
    assert read_local(world, a) == value


def test_no_replica_stands_in_while_all_disks_are_slow() -> None:
    world = World(3)
    for index in range(3):
        world.slow_disk(index, 1.0)
    call = world.write("k", b"v", 0)
    world.run(0.5)
    world.write("other", b"v", 0)
    world.run(0.1)
    assert call.reply is None
    assert [host.node.hints.queues.total for host in world.hosts] == [0, 0, 0]


@pytest.mark.parametrize("is_backlog_full", [False, pytest.param(True, marks=pytest.mark.reaches("merge-forwarded"))])
def test_a_counter_add_is_applied_once_while_its_coordinator_has_a_hanging_disk(is_backlog_full: bool) -> None:
    """R88."""
    world = World(3, merging=("counter",))
    world.hold_disk(0)
    if is_backlog_full:
        acknowledged_by_stand_ins(world, 0)
        world.hosts[0].engine.groups.backlog_bytes += BACKLOG_BYTES_MAX
    adds = [world.request(0, m.Merge, name_of("k", "counter"), 1, 5000, m.ADD, b"\x011", 0, b"") for _ in range(3)]
    world.run(OVERDUE_S)
    assert [add.kind for add in adds] == [m.ItemReply] * 3
    read = world.request(0, m.Get, name_of("k", "counter"), 0, 1, 5000, 0)
    world.run()
    item = item_from_body("k", read.reply.body)
    assert item is not None
    assert item.value == 3
    traffic = [host.node.view.traffic["counter"] for host in world.hosts]
    assert (sum(each.requests for each in traffic), sum(each.hits for each in traffic)) == (4, 1), "R134"


@pytest.mark.reaches("forwarded-write-unanswered")
def test_a_forwarded_counter_add_is_unknown_and_not_repeated_if_its_reply_is_lost() -> None:
    """R88."""
    world = World(3, merging=("counter",))
    acknowledged_by_stand_ins(world, 0)
    world.hosts[0].engine.groups.backlog_bytes += BACKLOG_BYTES_MAX
    replies = catch(world, m.ForwardReply)
    add = world.request(0, m.Merge, name_of("k", "counter"), 1, 500, m.ADD, b"\x011", 0, b"")
    world.run(1.0)
    assert (add.outcome, len(replies.messages)) == ("unknown", 1)


@pytest.mark.patches
def test_the_number_of_unsynced_keys_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unsynced, "KEYS_MAX", 2)
    world = World(3)
    for key in "abc":
        acknowledged_by_stand_ins(world, 0, key)
    assert list(world.hosts[0].node.eventual.unsynced.keys) == [world.row_key("b"), world.row_key("c")]
