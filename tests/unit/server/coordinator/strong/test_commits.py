"""Commit notifications are lazy, piggybacked and bounded; a replica that lacks the record is sent it (R12, R16)."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace
from support.fixed_schedules import catch, isolated, put, settle, trio, watch, write
from support.world import World, WorldLink

from kvnode.config import Limits
from kvnode.server import messages as m
from kvnode.server.cluster.repair_budget import BYTES_PER_S
from kvnode.server.coordinator.strong import commits


def test_notifications_are_delayed_and_batched() -> None:
    world, a, _, _ = trio()
    notifications = catch(world, m.Commits)
    for number in range(10):
        put(world, b"v", a, f"key{number}")
    assert notifications.messages == []
    world.run(0.03)
    assert len(notifications.messages) == 2
    assert all(len(message.commits) == 20 for _, _, message in notifications.messages)


def test_a_notification_is_piggybacked_on_the_next_accept_of_its_key() -> None:
    world, a, b, c = trio()
    put(world, b"1", a)
    chosen = world.register(a, "k").latest.committed_ballot
    notifications, accepts = catch(world, m.Commits), catch(world, m.Accept)
    world.put("k", b"2", a)
    world.run()
    assert {message.commit for _, _, message in accepts.messages} == {chosen}
    accepts.release()
    world.run()
    assert notifications.messages == []
    assert all(world.register(index, "k").latest.committed_ballot == chosen for index in (b, c))


def test_the_coordinator_commits_locally_without_delay() -> None:
    """R12."""
    world, a, _, _ = trio()
    put(world, b"v", a)
    assert world.register(a, "k").latest.committed.content == b"\0v"


def test_a_replica_that_missed_the_accept_gets_the_record() -> None:
    """R12: the replica replies UnknownBallot, and is then sent the record."""
    world, a, _, c = trio()
    lost = catch(world, m.Accept, target=c)
    put(world, b"v", a)
    lost.stop()
    assert world.register(c, "k").is_absent
    settle(world)
    assert world.register(c, "k").latest.committed.content == b"\0v"


def test_an_unknown_ballot_is_repaired_with_the_latest_record() -> None:
    world, a, _, c = trio()
    lost = catch(world, m.Accept, target=c)
    put(world, b"1", a)
    replies = catch(world, m.UnknownBallot)
    world.run(0.03)
    put(world, b"2", a)
    lost.stop()
    replies.release()
    settle(world)
    assert world.register(c, "k").latest.committed.content == b"\0002"


@pytest.mark.reaches("unknown-ballot-hinted")
def test_a_repair_becomes_a_hint_while_the_repair_budget_is_spent() -> None:
    world, a, _, c = trio()
    lost, records = catch(world, m.Accept, target=c), catch(world, m.Records)
    put(world, b"v", a)
    lost.stop()
    world.hosts[a].node.repair_budget.configure(Limits(repair_bytes_per_s=BYTES_PER_S))  # so that the hint waits too
    world.hosts[a].node.repair_budget.charge(2 * BYTES_PER_S)
    world.run(1.0)
    assert records.messages == []
    assert world.hosts[a].node.hints.queues.by_node[c].waiting
    records.stop()
    world.run(2.0)
    settle(world)
    assert world.register(c, "k").latest.committed.content == b"\0v"


def test_a_repair_that_a_full_link_drops_becomes_a_hint() -> None:
    world, a, _, c = trio()
    lost = catch(world, m.Accept, target=c)
    put(world, b"v", a)
    lost.stop()
    link = world.hosts[a].node.peers.nodes[c].link
    assert link is not None
    send = link.send
    link.send = lambda message: type(message) is not m.Records and send(message)  # type: ignore[method-assign]
    world.run(1.0)
    settle(world)
    assert world.register(c, "k").latest.committed.content == b"\0v"


def lagging() -> tuple[World, int, int]:
    """Return a world without hints, a replica with a record and an entry of "k", and a replica that lacks both."""
    world = World(3, limits=Limits(hint_bytes_max=0))
    a, _, c = world.owners("k")
    lost = catch(world, m.Accept, m.Commits, m.Entry, target=c)
    put(world, b"strong", a)
    write(world, b"eventual", a)
    settle(world)
    lost.stop()
    return world, a, c


def holds_the_same(world: World, one: int, other: int) -> bool:
    first, second = (world.register(index, "k").durable for index in (one, other))
    return (first.committed, first.overlay) == (second.committed, second.overlay)


def test_read_repair_sends_record_and_entry_in_one_message_without_a_reply() -> None:
    """R176."""
    world, a, c = lagging()
    sent = watch(world, m.Records, m.RecordsReply)
    assert world.read("k", a, strong=False, r=3) == b"eventual"
    settle(world)
    assert [type(message) for *_, message in sent] == [m.Records]
    assert holds_the_same(world, a, c)


def test_notifications_for_an_unreachable_node_do_not_stay_pending() -> None:
    world, a, _, c = trio()
    with isolated(world, c):
        for number in range(50):
            put(world, b"v", a, f"key{number}")
        world.run(1.0)
        assert not world.hosts[a].node.commits._pending


@pytest.mark.patches
def test_pending_notifications_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commits, "PENDING_MAX", 20)
    world, a, _, _ = trio()
    notifications = catch(world, m.Commits)
    for number in range(100):
        put(world, b"v", a, f"key{number}")
        assert len(world.hosts[a].node.commits._pending) <= 21
    assert notifications.messages


def test_flush_sends_pending_notifications_immediately() -> None:
    world, a, b, c = trio()
    put(world, b"v", a)
    world.hosts[a].node.commits.flush()
    world.run()
    assert all(world.register(index, "k").latest.committed.content == b"\0v" for index in (b, c))


@pytest.mark.parametrize("notifications", [[b"k"], [b"\0\0s\0k", b"short"], [b"", bytes(28)]])
def test_malformed_notifications_close_the_link(notifications: list[Any]) -> None:
    world, a, b, _ = trio()
    with pytest.raises(m.MessageError):
        world.hosts[a].node.on_batch(WorldLink(world, a, b), [m.Commits(1, notifications)])


def test_notifications_from_another_epoch_are_ignored() -> None:
    """R40."""
    world, a, b, _ = trio()
    held = catch(world, m.Commits, target=b)
    put(world, b"v", a)
    world.run(0.03)
    held.messages = [(source, target, replace(message, epoch=2)) for source, target, message in held.messages]
    held.release()
    world.run()
    assert not world.register(b, "k").latest.committed_ballot
