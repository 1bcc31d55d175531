"""R49: what one replica answers to a session by itself, and what it sends on as a strong read."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from schedule import catch, finished, put, restart_all, settle, trio, watch, write
from world import Call, World, name_of

from kvclient.wire import messages as m
from kvclient.wire.values import NO_VERSION, Version, body_version


def session_get(world: World, at: int, seen: bytes = NO_VERSION, key: str = "k") -> Call:
    """Read for a session to the end; the answer is explained."""
    return finished(world, world.request(at, m.SessionGet, name_of(key), seen, 5000, 1))


def test_a_replica_that_has_what_the_session_saw_answers_without_asking_anybody() -> None:
    world, a, b, _ = trio()
    version = put(world, b"new", a).reply.version
    settle(world)
    sent = watch(world, m.Read, m.Prepare)
    reply = session_get(world, b, version)
    assert (reply.value, sent) == (b"new", [])
    assert reply.reply.explanation["path"] == "session"


def test_a_replica_that_lags_behind_the_session_asks_the_others() -> None:
    """The news that a write is chosen is on its way: whoever made it sees it, who did not may see the value before."""
    world, a, b, _ = trio(old=b"old")
    marks = catch(world, m.Commits, m.Commit)
    version = put(world, b"new", a).reply.version
    assert session_get(world, b).value == b"old"
    reply = session_get(world, b, version)
    assert reply.value == b"new"
    assert "the session has seen a later version" in reply.reply.explanation["session"]
    marks.release()


def delete(world: World, at: int) -> None:
    finished(world, world.delete("k", at))


@pytest.mark.parametrize(
    ("prepare", "reason", "value"),
    [
        (lambda world, a: None, "it has no record of the key", None),
        (lambda world, a: write(world, b"eventual", a), "it has no record of the key", b"eventual"),
        (lambda world, a: [put(world, b"1", a), settle(world), write(world, b"2", a)], "an eventual write", b"2"),
        (lambda world, a: [put(world, b"1", a, ttl_ms=100), settle(world, 0.5)], "has expired", None),
        (lambda world, a: [put(world, b"1", a), settle(world), delete(world, a)], "", None),
    ],
    ids=["absent", "overlay only", "overlay", "expired", "deleted"],
)
def test_only_a_chosen_record_with_nothing_over_it_is_answered_alone(
    prepare: Callable[[World, int], object], reason: str, value: bytes | None
) -> None:
    world, a, _, _ = trio()
    prepare(world, a)
    reply = session_get(world, a)
    assert reply.value == value
    assert reason in reply.reply.explanation.get("session", "")
    assert bool(reason) == ("session" in reply.reply.explanation)


def test_a_session_that_saw_a_delete_is_not_shown_the_value_before() -> None:
    world, a, b, _ = trio(old=b"old")
    marks = catch(world, m.Commits, m.Commit)
    delete(world, a)
    tombstone = body_version(session_get(world, a).reply.body)
    assert tombstone
    assert session_get(world, b, tombstone).value is None
    marks.release()


def test_a_session_that_deleted_what_others_had_deleted_is_not_shown_the_value_before() -> None:
    """Its delete changed nothing, and tells all the same what stands there."""
    world, a, b, _ = trio(old=b"old")
    with world.silenced(b):
        delete(world, a)
        again = finished(world, world.delete("k", a))
    assert session_get(world, b).value == b"old"
    assert session_get(world, b, again.reply.version).value is None


def test_whatever_a_token_claims_costs_a_strong_read_and_no_more() -> None:
    world, a, _, _ = trio(old=b"v")
    for claimed in (b"\xff" * 44, b"\xff" * 1000, b"x"):
        assert session_get(world, a, Version(claimed)).value == b"v"


def test_a_restarted_replica_answers_alone_again_once_it_was_sent_what_it_missed() -> None:
    """R65: until then it would show sessions less than an eventual read."""
    world, a, _, _ = trio(old=b"v")
    restart_all(world)
    world.hosts[a].node.registers.behind = 2
    assert "missed" in session_get(world, a).reply.explanation["session"]
    world.hosts[a].node.registers.behind = 0
    assert "session" not in session_get(world, a).reply.explanation


def test_a_node_without_a_copy_has_an_owner_read_strongly() -> None:
    world = World(5)
    owners = world.owners("k")
    put(world, b"v", owners[0])
    stranger = next(index for index in range(5) if index not in owners[:3])
    forwarded = watch(world, m.Forward)
    assert session_get(world, stranger).value == b"v"
    assert [(type(each.request), each.request.strong) for _, _, each in forwarded] == [(m.Get, 1)]
