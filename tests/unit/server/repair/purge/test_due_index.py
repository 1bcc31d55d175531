"""R254: the due index returns each key when it is due, and holds few keys in memory."""

from __future__ import annotations

import pytest
from support.world import World

from kvnode.server.repair.purge.due_index import DueIndex

HOUR_MS = 3_600_000


class Index:
    """An index on the disk of a node whose own purge does nothing, because no time passes."""

    def __init__(self, keys_max: int = 16) -> None:
        self.world = World(1)
        self.engine = self.world.hosts[0].engine
        self.index = DueIndex(self.engine, 1, keys_max)

    def add(self, *entries: tuple[bytes, int]) -> None:
        for key, due_ms in entries:
            self.index.add(key, due_ms)
        self.index.flush(-HOUR_MS)
        self.world.run()

    def take(self, now_ms: int) -> list[bytes]:
        return self.index.take(now_ms)[0]


def test_keys_are_taken_once_and_within_a_second_of_their_times() -> None:
    it, odd = Index(), b"\0\xff" + "default\0ü\0/".encode() * 40
    it.add((odd, 3000), (b"a", 900), (b"b", 10_000))
    assert [it.take(now_ms) for now_ms in (899, 1000, 1000, 9999, 11_000)] == [[], [b"a"], [], [odd], [b"b"]]
    it.world.run()
    assert list(it.engine.scan_meta("due/")) == []


def test_writes_that_wait_for_the_disk_are_neither_missed_nor_repeated() -> None:
    it = Index()
    it.add((b"a", 5000))
    it.world.hold_disk(0)
    it.add((b"b", 1000))
    assert it.take(6000) == [b"a"]
    it.world.release_disk(0)
    it.world.run()
    assert it.take(6000) == [b"b"]


def test_an_entry_before_those_already_taken_is_found() -> None:
    it = Index()
    for due_ms in (HOUR_MS, 5):
        it.add((b"k", due_ms))
        assert it.take(due_ms + 1000) == [b"k"]


def test_only_an_earlier_time_adds_a_recent_key_again() -> None:
    assert [it.add(b"k", due_ms) for it in [Index().index] for due_ms in (5000, 9000, 5100, 1000)] == [
        True,
        False,
        False,
        True,
    ]


def test_a_backlog_is_taken_in_parts_and_in_order() -> None:
    it = Index(keys_max=4)
    for number in range(30):
        it.index.add(b"%02d" % number, 100 * number)
        assert it.index.added_count < 4
    it.world.run()
    parts = [it.index.take(HOUR_MS) for _ in range(12)]
    assert sorted(key for keys, _ in parts for key in keys) == [b"%02d" % number for number in range(30)]
    assert max(len(keys) for keys, _ in parts) == 4
    assert parts[0][1] == 1000


@pytest.mark.parametrize("is_restarted", [False, True])
def test_pruning_removes_the_entries_from_before_a_rebuild_or_a_start(is_restarted: bool) -> None:
    it = Index()
    it.add((b"gone", HOUR_MS), (b"stays", HOUR_MS))
    if is_restarted:
        it.index = DueIndex(it.engine, 2, 16)
    else:
        it.index.begin_rebuild()
    it.add((b"stays", HOUR_MS))
    assert it.index.prune(it.index.prune("")) == ""
    it.world.run()
    assert it.take(2 * HOUR_MS) == [b"stays"]


def test_keys_that_do_not_exist_are_erased_from_the_disk_and_from_memory() -> None:
    it = Index()
    it.add((b"gone", HOUR_MS), (b"stays", HOUR_MS), (b"gone too", 5000))
    it.index.add(b"gone from memory", 0)
    it.index.keep_only("", lambda key: key == b"stays")
    it.world.run()
    assert it.take(2 * HOUR_MS) == [b"stays"]
