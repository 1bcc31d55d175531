"""A watch returns once its node has a newer version than the client has seen (R80)."""

from __future__ import annotations

from typing import Any

import pytest
from support.fixed_schedules import put, settle, trio
from support.world import Call, World, name_of

from kvclient.wire.values import NO_VERSION, VERSION_BYTES, body_version
from kvnode.config import Limits
from kvnode.server import messages as m


def watch(world: World, at: int, after: Call | None = None, timeout_ms: int = 30_000, key: str = "k") -> Call:
    """Watch a key at node `at`, starting from the version that the call `after` returned."""
    seen = NO_VERSION
    if after is not None:
        seen = after.reply.version if after.kind is m.Applied else body_version(after.reply.body)
    call = world.request(at, m.Watch, name_of(key), seen, timeout_ms)
    world.run()
    return call


@pytest.mark.parametrize("is_strong", [True, False])
def test_a_watch_returns_on_the_next_change_or_immediately_for_a_missed_one(is_strong: bool) -> None:
    world, a, b, _ = trio()
    write: Any = world.put if is_strong else world.write
    first = watch(world, b)
    assert first.reply is None
    write("k", b"1", a)
    settle(world)
    assert first.value == b"1"
    second = watch(world, b, first)
    assert second.reply is None
    write("k", b"2", a)
    settle(world)
    assert second.value == b"2"
    assert watch(world, b, first).value == b"2"


def test_a_watch_without_a_newer_version_times_out_with_the_current_value() -> None:
    """A lagging replica does not reply before the timeout with a version older than the client's."""
    world, a, b, c = trio()
    old = put(world, b"old", a)
    settle(world)
    with world.silenced(c):
        new = put(world, b"new", a)
        settle(world)
        late = watch(world, c, new, 500)
        assert late.reply is None
        world.run(0.6)
        assert (late.value, late.etag) == (b"old", old.etag)
    assert b != c


@pytest.mark.parametrize("is_there_before", [True, False])
def test_an_eventual_write_is_reported_only_once_it_is_durable(is_there_before: bool) -> None:
    """R6: a value that a crash could undo is never exposed."""
    world, a, b, _ = trio()
    waiting = None if is_there_before else watch(world, b)
    world.hold_disk(b)
    world.write("k", b"v", a)
    world.run()
    waiting = waiting or watch(world, b)
    assert waiting.reply is None
    world.release_disk(b)
    world.run()
    assert waiting.value == b"v"


def test_a_delete_wakes_only_the_watches_that_saw_the_value() -> None:
    world, a, _, _ = trio()
    value = put(world, b"v", a)
    unrelated, watcher = watch(world, a, key="other"), watch(world, a, value)
    world.delete("k", a)
    settle(world)
    assert watcher.value is None
    assert watch(world, a).reply is None
    assert unrelated.reply is None


def test_watches_do_not_count_as_in_flight_and_have_their_own_limit() -> None:
    world = World(3, limits=Limits(watchers_max=2))
    a = world.owners("k")[0]
    waiting = [watch(world, a) for _ in range(2)]
    node = world.hosts[a].node
    assert (node.statistics.in_flight, node.stats()["watchers"]) == (0, 2)
    assert watch(world, a).refusal == ("overloaded", "not applied", 0)
    put(world, b"v", a)
    assert [call.value for call in waiting] == [b"v", b"v"]
    assert (node.statistics.in_flight, node.stats()["watchers"]) == (0, 0)


def test_many_watches_of_one_key_all_complete() -> None:
    world, a, _, _ = trio()
    waiting = [watch(world, a) for _ in range(600)]
    put(world, b"v", a)
    assert {call.value for call in waiting} == {b"v"}


@pytest.mark.patches
def test_a_continuously_written_key_is_checked_once_per_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch that waits for a much later version does not get more expensive with each write."""
    world, a, _, _ = trio()
    registers, checks = world.hosts[a].node.registers, 0
    when_written = registers.when_written

    def counted(callback: Any) -> None:
        nonlocal checks
        checks += 1
        when_written(callback)

    monkeypatch.setattr(registers, "when_written", counted)
    assert world.request(a, m.Watch, name_of("k"), b"\xff" * VERSION_BYTES, 30_000).reply is None
    world.slow_disk(a, 0.001)
    for _ in range(100):
        world.write("k", b"v", a)
        world.run(0.0005)
    assert 0 < checks <= 100


@pytest.mark.reaches("request-at-former-replica")
def test_a_key_can_be_watched_only_at_a_replica() -> None:
    world = World(5)
    outside = next(index for index in range(5) if index not in world.owners("k"))
    assert watch(world, outside).refusal == ("not-connected", "not applied", 0)


@pytest.mark.parametrize(("seen", "timeout_ms"), [(b"x", 1000), (b"", 0), (b"", 3_600_001)])
def test_a_watch_with_an_invalid_field_is_rejected(seen: bytes, timeout_ms: int) -> None:
    world = World(3)
    assert world.request(0, m.Watch, name_of("k"), seen, timeout_ms).code == "invalid-request"
    assert world.hosts[0].node.statistics.in_flight == 0


def test_a_watch_ends_when_its_key_moves_to_other_replicas() -> None:
    """R39: this node would see no further changes."""
    world, a, _, _ = trio()
    value = put(world, b"v", a)
    moved, stays = watch(world, a, value), watch(world, a, key="other")
    world.hosts[a].node.reads.watches.leave(lambda key: key.endswith(b"other"))
    world.run()
    assert moved.value == b"v"
    assert stays.reply is None
