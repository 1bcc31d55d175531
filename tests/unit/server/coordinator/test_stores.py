"""Listing stores returns exactly those with a readable key, using few seeks."""

from __future__ import annotations

import pytest
from support.fixed_schedules import settle
from support.world import World

from kvnode.server import messages as m
from kvnode.server.coordinator import store_names

NAMES = ["a", "a\x01", "ab", "default", "statestore", "é"]


def write(world: World, name: str, content: bytes = b"\0v", ttl_ms: int = 0) -> None:
    """Write one key, or delete it if `content` is empty. `name` is the store, a zero byte and the key."""
    call = world.request(0, m.Write, name.encode(), 1, 5000, content, ttl_ms, b"", b"")
    world.run()
    assert call.kind is m.Applied


def listed(world: World, *, at: int = 0, prefix: str = "", after: str = "", limit: int = 1000) -> list[str]:
    """List the stores, and return the names from all pages."""
    names: list[str] = []
    while True:
        call = world.request(at, m.Scan, "", prefix, list(range(16)), after, limit, 0)
        world.run()
        assert call.kind is m.Page
        rows, more = call.reply.rows, call.reply.more
        assert len(rows) <= limit
        names += [name for name, _ in rows]
        if not more:
            return names
        after = names[-1]


def filled() -> World:
    world = World(3)
    for store in NAMES:
        for number in range(5):
            write(world, f"{store}\0key{number}")
    settle(world)
    return world


@pytest.mark.parametrize("limit", [1, 4, 1000])
def test_every_node_lists_every_store_once_and_in_order(limit: int) -> None:
    world = filled()
    for at in range(3):
        assert listed(world, at=at, limit=limit) == NAMES


def test_stores_can_be_listed_by_prefix_and_after_a_name() -> None:
    world = filled()
    assert listed(world, prefix="a") == ["a", "a\x01", "ab"]
    assert listed(world, after="ab") == ["default", "statestore", "é"]
    assert listed(world, prefix="s", after="statestore") == []


def test_a_store_with_only_deleted_or_expired_keys_is_not_listed() -> None:
    world = filled()
    for number in range(5):
        write(world, f"default\0key{number}", b"")
    write(world, "short\0k", ttl_ms=1000)
    settle(world)
    assert listed(world) == ["a", "a\x01", "ab", "short", "statestore", "é"]
    world.run(2.0)
    assert "short" not in listed(world)


def test_many_tombstones_are_skipped_in_several_seeks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_names, "ROWS", 2)
    world = World(3)
    for number in range(100):
        write(world, f"grave\0key{number:03}")
        write(world, f"grave\0key{number:03}", b"\0v" if number == 99 else b"")
    write(world, "later\0k")
    settle(world)
    assert listed(world) == ["grave", "later"]


def test_concurrent_listings_all_complete() -> None:
    world = filled()
    calls = [world.request(0, m.Scan, "", "", list(range(16)), "", limit, 0) for limit in (1, 2, 1000)]
    world.run()
    assert [len(call.reply.rows) for call in calls if call.reply] == [1, 2, len(NAMES)]
