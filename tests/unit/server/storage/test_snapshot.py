"""An engine's snapshots and the pause of its group commits (R115), tested against all engines."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from support.skips import needs_rocksdb
from unit.server.storage.builders import LIMITS, key, key_state, written

from kvclient.wire.values import Ballot
from kvnode.server.storage import row_delta
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.engine import Engine

END = b"\xff\xfe"


async def rewritten(engine: Engine) -> None:
    """Move all rows to the database, and compact them."""
    for start in (engine.checkpoint, lambda callback: engine.compact(b"", END, callback)):
        done = asyncio.Event()
        start(done.set)
        await done.wait()


async def test_a_snapshot_keeps_its_rows_through_writes_and_compactions(engine: Engine) -> None:
    for number in range(6):
        engine.put(key(number), key_state(number), sync=False, callback=None)
    await rewritten(engine)
    engine.put(key(1), key_state(11), sync=False, callback=None)  # these two are only in the log
    engine.remove(key(2), sync=False, callback=None)
    await written(engine)
    expected, snapshot = list(engine.scan(b"", END)), engine.snapshot()
    for number in range(8):
        engine.put(key(number), key_state(99), sync=False, callback=None)
    engine.remove(key(4), sync=False, callback=None)
    await rewritten(engine)
    assert [found for found, _ in expected] == [key(0), key(1), key(3), key(4), key(5)]
    assert snapshot.page(key(3), key(5), 2, 1000) == (expected[2:4], False)
    assert snapshot.page(b"", END, 100, 1000) == (expected, False)
    assert snapshot.page(b"", END, 2, 1000) == (expected[:2], True)
    assert snapshot.page(b"", END, 100, 1) == (expected[:1], True)


async def test_a_snapshot_applies_the_deltas_of_its_moment(engine: Engine) -> None:
    """R95."""
    row = key_state(1, 2000)
    state = row._replace(promised=Ballot(b"\x01" * 28))
    engine.put(key(1), row, sync=False, callback=None)
    engine.put_meta(row_delta.name_of(key(1)), row_delta.encode(row, state), sync=False, callback=None)
    await written(engine)
    snapshot = engine.snapshot()
    engine.remove_meta(row_delta.name_of(key(1)), sync=False, callback=None)
    await written(engine)
    assert snapshot.page(b"", END, 9, 9) == ([(key(1), state)], False)


@needs_rocksdb
async def test_closing_a_snapshot_frees_rocksdbs_files(tmp_path: Path) -> None:
    engine = DiskEngine.open(tmp_path, LIMITS, pytest.fail, asyncio.get_running_loop())
    engine.put(key(1), key_state(1), sync=False, callback=None)
    await rewritten(engine)
    (table,), snapshot = tmp_path.glob("*.sst"), engine.snapshot()
    engine.put(key(1), key_state(2), sync=False, callback=None)
    await rewritten(engine)
    assert snapshot.page(b"", END, 1, 1)[0]
    assert table.exists()
    snapshot.close()
    async with asyncio.timeout(60):
        while table.exists():
            await asyncio.sleep(0.001)
    await engine.close()


async def test_no_write_completes_during_a_pause(engine: Engine) -> None:
    done: list[int] = []
    engine.groups.pause()
    engine.put(key(1), key_state(1), sync=True, callback=lambda: done.append(1))
    while not engine.syncs:
        await asyncio.sleep(0.001)
    engine.put(key(2), key_state(2), sync=True, callback=lambda: done.append(2))
    await asyncio.sleep(0)
    assert done == []
    engine.groups.resume()
    await written(engine)
    assert done == [1, 2]
