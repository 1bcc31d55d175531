"""The in-memory engine loses exactly what a power failure can lose: a suffix of the groups written since
the last sync.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from unit.server.storage.builders import key, key_state, written

from kvnode.server.storage.memory import MemoryDisk, MemoryEngine


def started(disk: MemoryDisk | None = None) -> MemoryEngine:
    return MemoryEngine(asyncio.get_running_loop().call_soon, pytest.fail, disk)


@pytest.fixture
async def engine() -> MemoryEngine:
    """An engine with one synced group and three unsynced ones. Each changes key 0 and adds a key of its own."""
    engine = started()
    for number in range(4):
        engine.put(key(0), key_state(number), sync=number == 0, callback=None)
        engine.put(key(10 + number), key_state(number), sync=False, callback=None)
        await written(engine, sync=False)
    return engine


@pytest.mark.parametrize("keep", [0, 1, 2, 3])
async def test_a_crash_keeps_the_synced_groups_and_a_prefix_of_the_rest(engine: MemoryEngine, keep: int) -> None:
    after = started(engine.crash(keep))
    assert after.load(key(0)) == key_state(keep)
    assert [found for found, _ in after.scan(key(1), key(99))] == [key(10 + i) for i in range(keep + 1)]


async def test_a_sync_makes_everything_before_it_durable(engine: MemoryEngine) -> None:
    await written(engine)
    assert started(engine.crash()).load(key(13)) == key_state(3)


async def test_a_crash_loses_the_open_group_and_runs_no_callback() -> None:
    """R6, R45."""
    soon: list[Callable[[], None]] = []
    engine = MemoryEngine(soon.append, pytest.fail)
    engine.put(key(1), key_state(1), sync=True, callback=lambda: pytest.fail("acknowledged"))
    soon.pop()()
    disk = engine.crash()
    while soon:
        soon.pop()()
    assert disk.rows == {}


async def test_a_failed_sync_is_fatal_and_acknowledges_nothing() -> None:
    """R45."""
    failures: list[BaseException] = []
    engine = MemoryEngine(asyncio.get_running_loop().call_soon, failures.append)
    engine.sync_error = OSError("disk")
    engine.put(key(1), key_state(1), sync=True, callback=lambda: pytest.fail("acknowledged"))
    await engine.close()
    assert failures == [engine.sync_error]
    engine.sync_error = None
    engine.put(key(1), key_state(1), sync=True, callback=lambda: pytest.fail("acknowledged"))
    await engine.close()
    assert engine.crash().rows == {}


async def test_a_power_failure_undoes_an_unsynced_removal(engine: MemoryEngine) -> None:
    engine.remove(key(0), sync=True, callback=None)
    await written(engine)
    engine.remove(key(10), sync=False, callback=None)
    await written(engine, sync=False)
    after = started(engine.crash())
    assert (after.load(key(0)), after.load(key(10))) == (None, key_state(0))
