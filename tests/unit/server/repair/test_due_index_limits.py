"""R254: the due index stays small and consistent, and its outdated entries are cheap to drop."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from support.fixed_schedules import applied, write
from support.purge_steps import absent_everywhere
from support.world import World

from kvnode.config import Limits, StoreConfig
from kvnode.server.repair.due_index import DueIndex
from kvnode.server.storage.group_commit import GROUP_ROWS_MAX

LIMITS = Limits(scan_pause_s=86_400.0)


@pytest.mark.parametrize("ttl_ms", [pytest.param(500, id="expiring"), pytest.param(0, id="deleted")])
def test_a_key_that_is_written_again_in_its_grace_period_leaves_one_entry(ttl_ms: int) -> None:
    world = World(1, limits=LIMITS)
    for _ in range(10):
        write(world, b"v", 0, ttl_ms=ttl_ms)
        if not ttl_ms:
            applied(world, world.write("k", None))
        world.run(2.0)
    entries = world.hosts[0].engine.scan_meta("due/grace/")
    assert sum(packed.count(world.row_key("k")) for _, packed in entries) == 1


CHANGES: dict[str, Callable[[DueIndex, bytes], object]] = {
    "taken": lambda index, key: index.take_values(100, 5),
    "moved": lambda index, key: index.add(key, 50, holds_value=True),
    "anchored": lambda index, key: index.add_anchored(key, 50),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("kept_writes", [1, 2])
def test_a_key_can_be_added_after_a_crash_between_its_entry_and_its_pointer(change: str, kept_writes: int) -> None:
    # A group commit fills up in the middle of a change of the index, and only that group survives the crash.
    world = World(1, limits=LIMITS)
    key, host = world.row_key("k"), world.hosts[0]
    index = DueIndex(host.engine, host.node.view)
    index.add(key, 100, holds_value=True)
    world.run()
    host.engine.disk.sync()
    for number in range(GROUP_ROWS_MAX - kept_writes):
        host.engine.remove_meta(f"other/{number}", sync=False, callback=None)
    CHANGES[change](index, key)
    world.run()
    host.engine.disk.lose(keep=1)

    index = DueIndex(host.engine, host.node.view)
    index.add(key, 200, holds_value=True)
    world.run()
    assert key in dict(index.take_values(200, 5))


@pytest.mark.patches
def test_the_values_of_another_primary_leave_the_index_unread(monkeypatch: pytest.MonkeyPatch) -> None:
    """R192: the pruner has not reached these entries, and a tick takes hundreds, whatever their rows' size."""
    world = World(3, limits=LIMITS)
    a, b, _ = world.owners("k")
    write(world, b"v", a, ttl_ms=60_000)
    world.run(5.0)
    host = world.hosts[b]
    host.node.background.purge._queue._index.add(world.row_key("k"), world.now_ms() + 800, holds_value=True)
    world.run()
    assert list(host.engine.scan_meta("due/value/"))
    read: list[bytes] = []
    known = host.node.registers.known
    monkeypatch.setattr(host.node.registers, "known", lambda key: (read.append(key), known(key))[1])
    world.run(1.0)
    assert not list(host.engine.scan_meta("due/value/"))
    assert read == []


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2, 5])
def test_an_expired_value_is_purged_with_any_number_of_replicas(replicas: int) -> None:
    world = World(replicas, store=StoreConfig("default", replicas=replicas, gc_grace_s=5), limits=LIMITS)
    write(world, b"v", 0, ttl_ms=5000)
    world.run(5.5)
    assert all(world.register(at, "k").latest.anchored_ms for at in range(replicas))
    world.run(8.0)
    assert absent_everywhere(world)
