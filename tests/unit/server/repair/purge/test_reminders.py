"""R254: a key is checked when it is due, without a walk over the rows, and has few entries in the due index."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from support.fixed_schedules import applied, isolated, put, write
from support.purge_steps import absent_everywhere, has_value, indexed
from support.world import World

from kvnode.config import Limits, StoreConfig
from kvnode.server import messages as m
from kvnode.server.repair.purge import reminders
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


def erase_index(world: World, at: int = 0) -> None:
    """Restart a node without its index, as after an upgrade or a restore."""
    world.crash(at, keep_unsynced=1000)
    disk = world.hosts[at].engine.disk
    disk.rows = {key: row for key, row in disk.rows.items() if not key.startswith(row_codec.meta_key("due/"))}
    disk.keys = sorted(disk.rows)
    world.restart(at)


# -- renewals, and other changes of the due time


@pytest.mark.parametrize(
    "ttl_ms",
    [
        pytest.param(lambda number: HOUR_MS, id="always later"),
        pytest.param(lambda number: HOUR_MS * (1 + number % 2), id="back and forth"),
    ],
)
@pytest.mark.parametrize("renewals", [20, pytest.param(1000, marks=pytest.mark.slow)])
def test_renewals_leave_one_entry(ttl_ms: Callable[[int], int], renewals: int) -> None:
    world = walked()
    for number in range(renewals):
        world.write("k", b"v", ttl_ms=ttl_ms(number))
        world.run(0.06)
    world.run(1.0)
    assert indexed(world) == 1


def test_a_lock_that_is_taken_and_released_again_and_again_has_one_entry() -> None:
    world = walked()
    for _ in range(5):
        put(world, b"v", 0, ttl_ms=30_000)
        world.run(0.1)
        applied(world, world.delete("k"))
        world.run(1.5)
    world.run(1.0)
    assert indexed(world) == 1


def test_a_renewed_value_is_freed_at_its_new_time() -> None:
    world = walked()
    write(world, b"v", 0, ttl_ms=5000)
    world.run(1.0)
    write(world, b"v", 0, ttl_ms=10_000)
    world.run(9.9)
    assert has_value(world, 0)
    world.run(1.2)
    assert not has_value(world, 0)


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
    world.run(2.2 if how.startswith("eventual") else 4.7)  # a batch waits for the majority time, and a round does not
    assert not has_value(world, 0)


def test_a_shorter_ttl_that_reaches_the_primary_by_repair_counts() -> None:
    world = walked(3)
    a, b, _c = world.owners("k")
    write(world, b"v", a, ttl_ms=HOUR_MS)
    world.run(0.2)
    with isolated(world, a):
        write(world, b"new", b, ttl_ms=5000)
    world.run(6.2)
    assert not has_value(world, a)


def test_a_value_does_not_wait_for_the_retry_of_its_keys_blocked_tombstone() -> None:
    world = walked(3, gc_grace_s=1)
    a, _b, c = world.owners("k")
    world.crash(c)
    applied(world, world.write("k", None, a))
    world.run(10.0)
    assert world.hosts[a].node.background.purge.stats()["blocked"] == 1
    write(world, b"v", a, ttl_ms=1000)
    world.run(2.2)
    assert not has_value(world, a)


@pytest.mark.parametrize("lived_s", [0.0, 2.0])
def test_a_deleted_value_leaves_no_entry_for_a_distant_expiry(lived_s: float) -> None:
    world = walked(gc_grace_s=5)
    write(world, b"v", 0, ttl_ms=30 * 24 * HOUR_MS)
    world.run(lived_s)
    world.write("k", None)
    world.run(15.0)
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
    world.run(6.0)
    assert [indexed(world, 0, key) for key in ("k", "deleted", "strongly deleted")] == [1, 1, 1]
    write(world, b"renewed", 0, ttl_ms=HOUR_MS)
    groups = world.hosts[0].engine.groups
    before = indexed(world), groups.completed_count
    world.run(5.0)
    assert (indexed(world), groups.completed_count) == before


def test_a_value_is_freed_on_time_although_a_crash_has_lost_its_entry() -> None:
    world = walked()
    write(world, b"v", 0, ttl_ms=8000)
    world.run(1.1)
    assert indexed(world)
    world.crash(0)
    world.restart(0)
    assert not indexed(world)
    world.run(8.2)
    assert not has_value(world, 0)


def test_the_next_replica_frees_a_renewed_value_on_time_while_the_primary_is_down() -> None:
    """R130: the store has a budget."""
    world = walked(3, bytes_max=1 << 20)
    a, b, _c = world.owners("k")
    write(world, b"v", a, ttl_ms=5000)
    world.crash(a)
    world.run(1.0)
    write(world, b"v", b, ttl_ms=6000)
    world.run(7.2)
    assert not has_value(world, b)


# -- limits and faults


@pytest.mark.slow
def test_many_due_times_take_little_memory_and_no_walk() -> None:
    world = walked(gc_grace_s=20)
    purge, engine = world.hosts[0].node.background.purge, world.hosts[0].engine
    for number in range(600):
        world.write(f"k{number}", b"v", ttl_ms=10_000 + 10 * number)
        world.run()
    world.run(1.0)
    assert not world.hosts[0].node.background.walker._requested[purge]._waiting
    for _ in range(165):
        world.run(0.1)
        assert purge.stats()["waiting"] <= 64
    assert not any(has_value(world, 0, f"k{number}") for number in range(600))
    world.run(30.0)
    assert (purge.purged, purge.stats()["waiting"]) == (600, 0)
    assert list(engine.scan_meta("due/")) == []


def test_a_full_disk_is_still_freed() -> None:
    world = walked(gc_grace_s=4)
    write(world, b"v", 0, ttl_ms=4000)
    write(world, b"v", 0, "renewed", ttl_ms=4000)
    world.run(0.2)
    write(world, b"v", 0, "renewed", ttl_ms=8000)
    world.hosts[0].engine.writable = False
    world.run(5.0)
    assert not has_value(world, 0)
    world.run(30.0)
    assert absent_everywhere(world)
    assert absent_everywhere(world, "renewed")


def test_a_clock_that_jumps_forward_frees_the_values_that_it_passes() -> None:
    world = walked()
    write(world, b"v", 0, ttl_ms=HOUR_MS)
    world.run(0.2)
    world.set_clock(0, HOUR_MS)
    world.run(2.2)
    assert not has_value(world, 0)


def test_a_clock_that_jumps_back_strands_no_key() -> None:
    """The index has been read up to an hour ahead when the key is written."""
    world = walked()
    write(world, b"v", 0, "old", ttl_ms=HOUR_MS // 2)
    world.run(0.2)
    purge = world.hosts[0].node.background.purge
    assert purge.index.take(world.now_ms() + HOUR_MS)[0]
    write(world, b"v", 0, ttl_ms=5000)
    world.run(0.2)
    world.set_clock(0, -3000)
    world.run(7.0)
    assert has_value(world, 0)
    world.run(2.2)
    assert not has_value(world, 0)


def test_the_keys_that_a_disk_without_any_room_has_refused_are_added_later() -> None:
    world = walked()
    write(world, b"v", 0, ttl_ms=HOUR_MS)
    world.hosts[0].engine.has_reserve = False
    world.run(2.0)
    assert (indexed(world), world.hosts[0].node.background.purge.stats()["overflowed"]) == (0, 1)
    world.hosts[0].engine.has_reserve = True
    world.run(3.0)
    assert indexed(world) == 1


@pytest.mark.patches
def test_a_periodic_rebuild_drops_the_names_of_purged_keys_and_adds_those_that_have_come_near(monkeypatch) -> None:
    monkeypatch.setattr(reminders, "_REBUILD_S", 30.0)
    monkeypatch.setattr(reminders, "_HORIZON_MS", HOUR_MS)
    world = walked(gc_grace_s=5)
    write(world, b"v", 0, ttl_ms=HOUR_MS - 1000)
    write(world, b"v", 0, "distant", ttl_ms=HOUR_MS + 10_000)
    world.write("k", None)
    world.run(15.0)
    assert (absent_everywhere(world), indexed(world), indexed(world, 0, "distant")) == (True, 1, 0)
    world.run(15.0)
    assert (indexed(world), indexed(world, 0, "distant")) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2, 5])
def test_an_expired_value_is_purged_with_any_number_of_replicas(replicas: int) -> None:
    world = walked(replicas, gc_grace_s=5)
    put(world, b"v", 0, ttl_ms=65_000, timeout_ms=100)
    world.run(69.0)
    assert absent_everywhere(world)
