"""After a compaction and `erase`, no file has a trace of a removed row, and all other rows are intact (R95)."""

from __future__ import annotations

import asyncio
import random
import threading
from dataclasses import replace

import pytest
from support.crash_copies import copy_live
from unit.server.storage.builders import LIMITS

from kvclient.wire.values import NO_BALLOT
from kvnode.core.model.record import NO_RECORD, KeyState
from kvnode.server.storage import database
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.sqlite import rebuild
from kvnode.server.storage.sqlite.database import SqliteDatabase
from kvnode.server.storage.sqlite.writer import Writer

pytestmark = pytest.mark.slow
END = b"\xff" * 4
PIECE_BYTES = 12


@pytest.fixture
async def disk(backend, tmp_path):
    limits = replace(LIMITS, write_buffer_bytes=8 << 20)
    engine = DiskEngine.open(tmp_path / "rows", limits, pytest.fail, asyncio.get_running_loop(), backend=backend)
    yield engine
    await engine.close()


async def done(start, *arguments):
    ended = asyncio.get_running_loop().create_future()
    start(*arguments, lambda result=None: ended.set_result(result))
    return await ended


async def fill(engine, count, removed_share=0.7):
    """Store random keys and values, which no compression hides, and remove some. Return both parts."""
    rng = random.Random(0)
    rows = {}
    for number in range(count):
        key = number.to_bytes(2) + b"s\0" + rng.randbytes(20).hex().encode()
        entry = bytes(1) + rng.randbytes(rng.choice((100, 700, 2500, 9000)))
        rows[key] = KeyState(NO_BALLOT, NO_BALLOT, NO_RECORD, NO_BALLOT, NO_RECORD, entry, False)
        engine.put(key, rows[key], sync=False, callback=None)
    await done(engine.checkpoint)
    removed = {
        key: rows.pop(key) for number, key in enumerate(list(rows)) if not number or rng.random() < removed_share
    }
    for key in removed:
        engine.remove(key, sync=False, callback=None)
    await done(engine.checkpoint)
    return rows, removed


async def erase(engine):
    await done(engine.compact, b"", END)
    return await done(engine.erase)


def files_with(engine, rows, tmp_path):
    copy_live(engine.path, copy := tmp_path / f"copy-{len(list(tmp_path.iterdir()))}")
    pieces = [piece[-PIECE_BYTES:] for key, state in rows.items() for piece in (key, state.overlay, state.overlay[:99])]
    pieces += [key[-PIECE_BYTES:].hex().upper().encode() for key in rows]  # as RocksDB prints a key in its own log
    contents = {file.name: file.read_bytes() for file in copy.iterdir()}
    return sorted(name for name, content in contents.items() if any(piece in content for piece in pieces))


@pytest.mark.parametrize("removed_share", [0.05, 0.7])  # SQLite joins its blocks only after many removals
async def test_no_file_holds_a_removed_key_or_value(disk, tmp_path, reopened, removed_share):
    kept, removed = await fill(disk, 240, removed_share)
    if disk.name == "rocksdb":  # only the compaction of a large database writes such a line
        (disk.path / "LOG.old.1").write_text(f"will stop at '{min(removed).hex().upper()}'")
    assert await erase(disk) == ""
    assert files_with(disk, removed, tmp_path) == []
    assert dict(disk.scan(b"", END)) == kept
    copy_live(disk.path, tmp_path / "killed")
    assert dict(reopened(tmp_path / "killed").scan(b"", END)) == kept


async def test_a_backup_that_keeps_removed_rows_is_reported(disk, tmp_path, monkeypatch):
    kept, removed = await fill(disk, 30)
    snapshot = disk.snapshot()
    with monkeypatch.context() as patch:
        patch.setattr(database, "RELEASE_WAIT_S", 0)
        assert await erase(disk) == database.HELD_BY_BACKUP
    snapshot.close()
    assert await erase(disk) == ""
    assert (files_with(disk, removed, tmp_path), dict(disk.scan(b"", END))) == ([], kept)


@pytest.mark.parametrize("is_short", [True, False])
async def test_erasing_waits_for_a_snapshot_and_then_asks_for_it_to_be_closed(disk, tmp_path, monkeypatch, is_short):
    _, removed = await fill(disk, 30)
    snapshot = disk.snapshot()
    await done(disk.compact, b"", END)
    monkeypatch.setattr(database, "RELEASE_WAIT_S", 60 if is_short else 0)
    erasing = asyncio.create_task(done(disk.erase))
    erase_database = disk._database.erase
    held = []

    def erase_while_the_node_watches(is_cancelled):
        held.append(disk.is_erasure_held)
        if is_short or disk.is_erasure_held:
            monkeypatch.setattr(database, "RELEASE_WAIT_S", 60)
            threading.Timer(0.3, snapshot.close).start()
        return erase_database(is_cancelled)

    monkeypatch.setattr(disk._database, "erase", erase_while_the_node_watches)
    assert (await erasing, held, disk.is_erasure_held) == ("", [False] if is_short else [False, True], False)
    assert files_with(disk, removed, tmp_path) == []


@pytest.mark.parametrize("engine_name", ["sqlite"], indirect=True)
async def test_sqlite_without_room_for_a_copy_says_so_and_keeps_its_rows(disk, monkeypatch):
    kept, _ = await fill(disk, 30)
    monkeypatch.setattr(SqliteDatabase, "_spare_bytes", lambda _: 0)
    assert "of free disk space" in await erase(disk)
    assert dict(disk.scan(b"", END)) == kept


@pytest.mark.parametrize("engine_name", ["sqlite"], indirect=True)
@pytest.mark.parametrize("left_share", [-1, 0.5])
async def test_sqlite_gives_up_a_rebuild_whose_room_another_node_takes(disk, monkeypatch, left_share):
    """The room goes once the copy has begun. A journal that then filled the disk would stop every node on it."""
    kept, _ = await fill(disk, 30)
    replaced = []

    def spare_bytes(database):
        return int(left_share * database._size_bytes) if list(disk.path.glob("*.tmp")) else 1 << 40

    monkeypatch.setattr(SqliteDatabase, "_spare_bytes", spare_bytes)
    monkeypatch.setattr(Writer, "replace_with", lambda *_: replaced.append(True))
    monkeypatch.setattr(rebuild, "_CHECK_INSTRUCTIONS", 10)
    leftover = await erase(disk)
    assert (replaced, list(disk.path.glob("*.tmp")), dict(disk.scan(b"", END))) == ([], [], kept)
    assert "of free disk space" in leftover
    await fill(disk, 3)  # the engine still stores rows


@pytest.mark.parametrize("engine_name", ["sqlite"], indirect=True)
@pytest.mark.parametrize("kept_share", [0, 0.5, 1])
async def test_a_power_cut_while_sqlite_replaces_its_pages_loses_nothing(
    disk, tmp_path, reopened, monkeypatch, kept_share
):
    kept, _ = await fill(disk, 30)
    replace_with = Writer.replace_with

    def replace_and_cut(writer, copy):
        replace_with(writer, copy)
        copy_live(disk.path, tmp_path / "cut")

    monkeypatch.setattr(Writer, "replace_with", replace_and_cut)
    assert await erase(disk) == ""
    journal = tmp_path / "cut/rows.sqlite-wal"
    journal.write_bytes(journal.read_bytes()[: int(kept_share * journal.stat().st_size)])
    assert dict(reopened(tmp_path / "cut").scan(b"", END)) == kept
    assert not list((tmp_path / "cut").glob("*.tmp"))
