"""Session reads: when one replica serves them alone, and when they become strong reads (R49)."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from support.fixed_schedules import catch, finished, put, restart_all, settle, trio, watch, write
from support.world import Call, World, name_of

from kvclient.wire.values import NO_VERSION, Version, body_version
from kvnode.server import messages as m


def session_get(world: World, at: int, seen: bytes = NO_VERSION, key: str = "k") -> Call:
    """Run a session read with an explanation to completion."""
    return finished(world, world.request(at, m.SessionGet, name_of(key), seen, 5000, 1))


def test_an_up_to_date_replica_serves_a_session_read_locally() -> None:
    world, a, b, _ = trio()
    version = put(world, b"new", a).reply.version
    settle(world)
    sent = watch(world, m.Read, m.ReadBatch, m.PrepareBatch)
    reply = session_get(world, b, version)
    assert (reply.value, sent) == (b"new", [])
    assert reply.reply.explanation["path"] == "session"


def test_a_replica_that_is_behind_the_session_reads_strongly() -> None:
    """The commit notification is delayed.

    The writer's session sees the write; another session may see the old value.
    """
    world, a, b, _ = trio(old=b"old")
    notifications = catch(world, m.Commits, m.Records, optional=True)
    version = put(world, b"new", a).reply.version
    assert session_get(world, b).value == b"old"
    reply = session_get(world, b, version)
    assert reply.value == b"new"
    assert "the session has seen a later version" in reply.reply.explanation["session"]
    notifications.release()


def delete(world: World, at: int) -> None:
    finished(world, world.delete("k", at))


@pytest.mark.parametrize(
    ("prepare", "reason", "value"),
    [
        (lambda world, a: None, "it has no record of the key", None),
        (lambda world, a: write(world, b"eventual", a), "it has no record of the key", b"eventual"),
        pytest.param(
            lambda world, a: [put(world, b"1", a), settle(world), write(world, b"2", a)],
            "an eventual write",
            b"2",
            marks=pytest.mark.reaches("session-read-finds-entry"),
        ),
        (lambda world, a: [put(world, b"1", a, ttl_ms=100), settle(world, 0.5)], "has expired", None),
        (lambda world, a: [put(world, b"1", a), settle(world), delete(world, a)], "", None),
    ],
    ids=["absent", "overlay only", "overlay", "expired", "deleted"],
)
def test_only_a_chosen_record_without_an_overlay_is_served_locally(
    prepare: Callable[[World, int], object], reason: str, value: bytes | None
) -> None:
    world, a, _, _ = trio()
    prepare(world, a)
    reply = session_get(world, a)
    assert reply.value == value
    assert reason in reply.reply.explanation.get("session", "")
    assert bool(reason) == ("session" in reply.reply.explanation)


def test_a_session_that_saw_a_delete_does_not_read_the_old_value() -> None:
    world, a, b, _ = trio(old=b"old")
    notifications = catch(world, m.Commits, m.Records, optional=True)
    delete(world, a)
    tombstone = body_version(session_get(world, a).reply.body)
    assert tombstone
    assert session_get(world, b, tombstone).value is None
    notifications.release()


def test_a_session_that_deleted_an_already_deleted_key_does_not_read_the_old_value() -> None:
    """Its delete changed nothing, but still returns the current version."""
    world, a, b, _ = trio(old=b"old")
    with world.silenced(b):
        delete(world, a)
        again = finished(world, world.delete("k", a))
    assert session_get(world, b).value == b"old"
    assert session_get(world, b, again.reply.version).value is None


@pytest.mark.reaches("session-read-behind-session")
def test_a_forged_session_version_only_causes_a_strong_read() -> None:
    world, a, _, _ = trio(old=b"v")
    for claimed in (b"\xff" * 44, b"\xff" * 1000, b"x"):
        assert session_get(world, a, Version(claimed)).value == b"v"


def test_a_restarted_replica_serves_locally_again_once_its_hints_are_delivered() -> None:
    """R65: until then, a session read could return older data than an eventual read."""
    world, a, _, _ = trio(old=b"v")
    restart_all(world)
    assert "missed" in session_get(world, a).reply.explanation["session"]
    settle(world)
    assert "session" not in session_get(world, a).reply.explanation


def test_a_non_replica_forwards_a_session_read_as_a_strong_read() -> None:
    world = World(5)
    owners = world.owners("k")
    put(world, b"v", owners[0])
    outsider = next(index for index in range(5) if index not in owners[:3])
    forwarded = watch(world, m.Forward)
    assert session_get(world, outsider).value == b"v"
    assert [(type(each.request), each.request.strong) for _, _, each in forwarded] == [(m.Get, 1)]
