"""R254: a key is checked when it is due, without a walk over the rows, and has few entries in the due index."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from support.fixed_schedules import applied, isolated, put, write
from support.purge_steps import absent_everywhere
from support.world import World

from kvnode.config import Limits, StoreConfig
from kvnode.core.model.record import KeyState
from kvnode.server import messages as m
from kvnode.server.repair.due_index import DueIndex
from kvnode.server.storage import row_codec

HOUR_MS = 3_600_000
NO_WALKS = 7 * 86_400.0
"""A `scan_pause_s` with which only the first walk after a start runs."""


def walked(nodes: int = 1, *, keys_max: int = 64, pause_s: float = NO_WALKS, **store: int) -> World:
    """Return a world whose nodes have finished their first walk."""
    limits = Limits(purge_keys_max=keys_max, scan_pause_s=pause_s)
    world = World(nodes, store=StoreConfig("default", replicas=nodes, **store), limits=limits)
    world.run(4.5)
    return world


def entries(world: World, at: int = 0, lane: str = "") -> list[str]:
    """Return the names of a node's entries, without the pointers."""
    return [name for name, _ in world.hosts[at].engine.scan_meta("due/" + lane) if not name.startswith("due/key/")]


def has_value(world: World, key: str = "k", at: int = 0) -> bool:
    state: KeyState = world.register(at, key).latest
    return bool(state.overlay) or not state.committed.is_tombstone


def erase_index(world: World, at: int = 0) -> None:
    """Restart a node without its index, as after an upgrade or a restore."""
    world.crash(at, keep_unsynced=1000)
    disk = world.hosts[at].engine.disk
    disk.rows = {key: row for key, row in disk.rows.items() if not key.startswith(row_codec.meta_key("due/"))}
    disk.keys = sorted(disk.rows)
    world.restart(at)


# -- the index alone


def new_index() -> tuple[World, DueIndex]:
    world = World(1)
    return world, DueIndex(world.hosts[0].engine, world.hosts[0].node.view)


def test_keys_are_taken_once_and_in_the_order_of_their_times() -> None:
    world, index = new_index()
    keys = [b"\0\xff" + "default\0ü\0/".encode(), world.row_key("a"), world.row_key("b")]
    for key, due_ms in zip(keys, (30, 9, 100), strict=True):
        index.add(key, due_ms, holds_value=True)
    world.run()
    assert index.take_values(99, 1) == [(keys[1], 9)]
    assert index.take_values(99, 5) == [(keys[0], 30)]
    assert index.take_values(99, 5) == []
    assert index.take_values(100, 5) == [(keys[2], 100)]
    world.run()
    assert list(world.hosts[0].engine.scan_meta("due/")) == []
    assert index.unwritten == 0


def test_writes_that_wait_for_the_disk_are_neither_missed_nor_repeated() -> None:
    world, index = new_index()
    key = world.row_key("k")
    index.add(key, 10, holds_value=True)
    index.add(world.row_key("moved"), 20, holds_value=True)
    world.run()
    world.hold_disk(0)
    index.add(world.row_key("moved"), 15, holds_value=True)
    assert index.take_values(30, 5) == [(key, 10)]
    for due_ms in (60, 50, 70):
        index.add(key, due_ms, holds_value=True)
    world.release_disk(0)
    world.run()
    assert index.take_values(99, 5) == [(world.row_key("moved"), 15), (key, 50)]


def test_an_entry_before_those_already_taken_is_found() -> None:
    world, index = new_index()
    for due_ms in (HOUR_MS, 5):
        index.add(world.row_key("k"), due_ms, holds_value=True)
        world.run()
        assert index.take_values(due_ms, 5) == [(world.row_key("k"), due_ms)]


def test_a_value_does_not_wait_among_the_tombstones() -> None:
    world, index = new_index()
    index.add(world.row_key("k"), 5, holds_value=False)
    index.add(world.row_key("k"), 9, holds_value=True)
    world.run()
    assert index.take_tombstones(9, 5) == []
    assert index.take_values(9, 5) == [(world.row_key("k"), 9)]


def test_a_tombstone_is_added_although_another_key_contains_its_key() -> None:
    world, index = new_index()
    short = b"\0\1default\0k"
    keys = [b"\0\1default\0" + len(short).to_bytes(2) + short + b"x" * 300, short]
    for key in keys:
        index.add_anchored(key, 7)
    world.run()
    assert [key for key, _ in index.take_tombstones(world.now_ms(), 9)] == keys


def test_a_restart_finds_the_tombstones_of_every_store() -> None:
    """The store "counter" is declared only before the restart, and "other" never is."""
    before, after = World(1, merging=("counter",)), World(1)
    engine = before.hosts[0].engine
    keys = [b"\0\1counter\0k", b"\0\1default\0k", b"\0\1other\0k"]
    index = DueIndex(engine, before.hosts[0].node.view)
    for key in keys * 2:
        index.add_anchored(key, 7)
    before.run()
    view = after.hosts[0].node.view
    due_ms = 7 + view.settle_after_ms(keys[1])
    index = DueIndex(engine, view)
    assert index.take_tombstones(due_ms - 1, 9) == []
    assert sorted(index.take_tombstones(due_ms, 9)) == [(key, due_ms) for key in keys]


# -- renewals, and other changes of the due time


@pytest.mark.parametrize(
    "ttl_ms",
    [
        pytest.param(lambda number: HOUR_MS, id="always later"),
        pytest.param(lambda number: HOUR_MS - 1000 * number, id="always earlier"),
        pytest.param(lambda number: HOUR_MS * (1 + number % 2), id="back and forth"),
    ],
)
@pytest.mark.parametrize("renewals", [20, pytest.param(1000, marks=pytest.mark.slow)])
def test_renewals_leave_one_entry(ttl_ms: Callable[[int], int], renewals: int) -> None:
    world = walked()
    for number in range(renewals):
        world.write("k", b"v", ttl_ms=ttl_ms(number))
        world.run(0.06)
    assert len(entries(world)) == 1


def test_a_lock_that_is_taken_and_released_again_and_again_has_one_entry() -> None:
    world = walked()
    for _ in range(5):
        put(world, b"v", 0, ttl_ms=30_000)
        world.run(0.1)
        applied(world, world.delete("k"))
        world.run(1.5)
    assert len(entries(world)) == 1


def test_a_renewed_value_is_freed_at_its_new_time() -> None:
    world = walked()
    write(world, b"v", 0, ttl_ms=5000)
    world.run(1.0)
    write(world, b"v", 0, ttl_ms=10_000)
    world.run(9.9)
    assert has_value(world)
    world.run(0.4)
    assert not has_value(world)


SHORTENED: dict[str, Callable[[World], object]] = {
    "touch": lambda world: world.mutate("k", m.TOUCH, b"", ttl_ms=1000),
    "strong put": lambda world: world.put("k", b"new", ttl_ms=1000),
    "eventual put": lambda world: world.write("k", b"new", ttl_ms=1000),
    "eventual delete": lambda world: world.write("k", None),
    "transaction": lambda world: world.transact({"j": b"v", "k": [[m.PUT, m.CHECK_NONE, "", b"\0new", 1000]]}),
}


@pytest.mark.parametrize("how", SHORTENED)
@pytest.mark.parametrize("ttl_ms", [pytest.param(HOUR_MS, id="indexed"), pytest.param(2900, id="in memory")])
def test_a_value_that_becomes_due_earlier_is_freed_at_its_new_time(how: str, ttl_ms: int) -> None:
    world = walked()
    put(world, b"v", 0, ttl_ms=ttl_ms)
    world.run(0.1)
    SHORTENED[how](world)
    world.run(1.5)
    assert not has_value(world)


def test_a_shorter_ttl_that_reaches_the_primary_by_repair_counts() -> None:
    world = walked(3)
    a, b, _c = world.owners("k")
    write(world, b"v", a, ttl_ms=HOUR_MS)
    world.run(0.2)
    with isolated(world, a):
        write(world, b"new", b, ttl_ms=5000)
    world.run(5.5)
    assert not has_value(world, at=a)


def test_a_value_does_not_wait_for_the_retry_of_its_keys_blocked_tombstone() -> None:
    world = walked(3)
    a, _b, c = world.owners("k")
    world.crash(c)
    applied(world, world.write("k", None, a))
    world.run(2.0)
    assert world.hosts[a].node.background.purge.stats()["blocked"] == 1
    write(world, b"v", a, ttl_ms=1000)
    world.run(1.5)
    assert not has_value(world, at=a)


@pytest.mark.parametrize("lived_s", [0.0, 0.2])
def test_a_deleted_value_leaves_no_entry_for_its_expiry(lived_s: float) -> None:
    world = walked(gc_grace_s=5)
    write(world, b"v", 0, ttl_ms=HOUR_MS)
    world.run(lived_s)
    world.write("k", None)
    world.run(10.0)
    assert absent_everywhere(world)
    assert list(world.hosts[0].engine.scan_meta("due/")) == []


# -- keys that the index lacks


def test_the_first_walk_adds_missing_entries_and_later_walks_write_nothing() -> None:
    world = walked(pause_s=2.0)
    write(world, b"v", 0, ttl_ms=HOUR_MS)
    world.write("deleted", None)
    world.delete("strongly deleted")
    world.run(3.0)
    erase_index(world)
    world.run(4.5)
    assert [len(entries(world, lane=lane)) for lane in ("value/", "grace/", "tombstone/")] == [1, 1, 1]
    write(world, b"renewed", 0, ttl_ms=HOUR_MS)
    groups = world.hosts[0].engine.groups
    before = entries(world), groups.completed_count
    world.run(5.0)
    assert (entries(world), groups.completed_count) == before


def test_a_renewal_before_the_first_walk_adds_a_missing_entry() -> None:
    world = walked()
    write(world, b"v", 0, ttl_ms=HOUR_MS)
    erase_index(world)
    write(world, b"v", 0, ttl_ms=HOUR_MS)
    world.run(0.2)
    assert len(entries(world)) == 1


def test_a_value_is_freed_on_time_although_a_crash_has_lost_its_entry() -> None:
    world = walked()
    write(world, b"v", 0, ttl_ms=8000)
    world.run(0.2)
    assert entries(world)
    world.crash(0)
    world.restart(0)
    assert not entries(world)
    world.run(8.2)
    assert not has_value(world)


def test_the_next_replica_frees_a_renewed_value_on_time_while_the_primary_is_down() -> None:
    """R130: the store has a budget."""
    world = walked(3, bytes_max=1 << 20)
    a, b, _c = world.owners("k")
    write(world, b"v", a, ttl_ms=5000)
    world.crash(a)
    world.run(1.0)
    write(world, b"v", b, ttl_ms=6000)
    world.run(6.4)
    assert not has_value(world, at=b)


# -- the status


def waiting(world: World, at: int = 0) -> int:
    return world.hosts[at].node.background.purge.stats()["waiting"]


@pytest.mark.parametrize(("gc_grace_s", "in_grace"), [(6, 1), (3600, 0)])
def test_the_status_counts_the_keys_that_are_due_within_a_pause_of_the_walk(gc_grace_s: int, in_grace: int) -> None:
    world = walked(pause_s=600.0, gc_grace_s=gc_grace_s)
    write(world, b"v", 0, ttl_ms=5000)
    world.write("later", b"v", ttl_ms=HOUR_MS)
    counts = []
    for elapsed_s in (1.5, 3.45, 1.0, 8.0):  # the value is on disk, then due, then a tombstone, and then possibly gone
        world.run(elapsed_s)
        counts.append(waiting(world))
    assert counts == [1, 1, in_grace, 0]


def test_the_status_counts_the_indexed_keys_again_after_a_restart() -> None:
    world = walked()
    write(world, b"v", 0, ttl_ms=60_000)
    world.run(1.0)
    world.crash(0, keep_unsynced=1000)
    world.restart(0)
    world.run(4.5)
    assert waiting(world) == 1


def test_the_status_does_not_count_a_tombstone_that_a_write_has_replaced() -> None:
    world = walked(gc_grace_s=60)
    world.write("k", None)
    world.run(2.0)
    assert waiting(world) == 1
    write(world, b"v", 0)
    assert waiting(world) == 0


# -- limits and faults


@pytest.mark.slow
def test_many_due_times_take_little_memory_and_no_walk() -> None:
    world = walked(gc_grace_s=20)
    purge, engine = world.hosts[0].node.background.purge, world.hosts[0].engine
    for number in range(600):
        world.write(f"k{number}", b"v", ttl_ms=10_000 + 10 * number)
        world.run()
    world.run(1.0)
    assert (purge.stats()["waiting"], len(entries(world))) == (32, 600)
    assert not world.hosts[0].node.background.walker._requested[purge]._waiting
    for _ in range(155):
        world.run(0.1)
        assert purge.stats()["waiting"] <= 64
    assert not any(has_value(world, f"k{number}") for number in range(600))
    world.run(30.0)
    assert (purge.purged, purge.stats()["waiting"]) == (600, 0)
    assert list(engine.scan_meta("due/")) == []


def test_a_full_disk_gets_no_entry_and_is_still_freed() -> None:
    world = walked(gc_grace_s=4)
    write(world, b"v", 0, ttl_ms=4000)
    write(world, b"v", 0, "renewed", ttl_ms=4000)
    world.run(0.2)
    write(world, b"v", 0, "renewed", ttl_ms=8000)
    world.hosts[0].engine.writable = False
    world.run(5.0)
    assert not has_value(world)
    assert entries(world) == []
    world.run(30.0)
    assert absent_everywhere(world)
    assert absent_everywhere(world, "renewed")


def test_a_clock_that_jumps_forward_frees_the_values_that_it_passes() -> None:
    world = walked()
    write(world, b"v", 0, ttl_ms=HOUR_MS)
    world.run(0.2)
    world.set_clock(0, HOUR_MS)
    world.run(0.5)
    assert not has_value(world)


def test_a_clock_that_jumps_back_strands_no_key() -> None:
    """The index has been read up to an hour ahead when the key is written."""
    world = walked()
    write(world, b"v", 0, "old", ttl_ms=HOUR_MS // 2)
    world.run(0.2)
    purge = world.hosts[0].node.background.purge
    assert purge._queue._index.take_values(world.now_ms() + HOUR_MS, 5)
    write(world, b"v", 0, ttl_ms=5000)
    world.run(0.2)
    world.set_clock(0, -3000)
    world.run(7.0)
    assert has_value(world)
    world.run(1.5)
    assert not has_value(world)
