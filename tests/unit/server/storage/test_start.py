"""A start refuses a directory whose database or log has lost rows, and leaves it unchanged (R46, R47, R118)."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
from pathlib import Path

import pytest
from crc32c import crc32c
from support.crash_copies import copy_live
from unit.server.storage.builders import LIMITS, key, key_state, written
from unit.server.storage.directories import ROWS, assert_refused, rows_after_start, salvaged

from kvnode.server.storage.data_dir import PROGRESS_FILE
from kvnode.server.storage.database import Damage
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.log.files import NAMES, SEGMENTS, WITNESS
from kvnode.server.storage.log.records import BLOCK_BYTES, HEADER_BYTES
from scripts.harness.stored_rows import NODE, start, stop


async def test_an_older_copy_of_the_database_is_refused(stopped: Path) -> None:
    """The copy is consistent in itself, so only the recorded checkpoint shows that it is old."""
    older = shutil.copytree(stopped / "rows", stopped.parent / "older")
    await rows_after_start(stopped)
    shutil.rmtree(stopped / "rows")
    shutil.move(older, stopped / "rows")
    assert_refused(stopped, "had reached the end of cycle 2, but is back at the end of cycle 1")
    assert salvaged(stopped) == (ROWS, Damage(regions=1))


async def killed_again(directory: Path) -> Path:
    """Start a copy of `directory`, write one more row, and return what a kill before any checkpoint leaves."""
    live = shutil.copytree(directory, directory.parent / "live" / NODE)
    opened, engine = start(live.parent)
    engine.put(key(ROWS), key_state(1), sync=True, callback=None)
    await written(engine)
    crashed = copy_live(live, directory.parent / "again" / NODE)
    await stop(opened, engine)
    return crashed


def put_back(older: Path, directory: Path, pattern: str) -> None:
    for file in list(directory.glob(pattern)):
        file.unlink()
    for file in older.glob(pattern):
        shutil.copy(file, directory / file.relative_to(older))


@pytest.mark.parametrize("pattern", ["rows/*", "rows/*.wal", "rows/[!s]*"], ids=["all", "log", "database"])
async def test_files_from_before_a_start_that_followed_a_crash_are_refused(killed: Path, pattern: str) -> None:
    directory = await killed_again(killed)
    put_back(killed, directory, pattern)
    assert_refused(directory, "is truncated or outdated|log is damaged")
    count, damage = salvaged(directory)
    assert damage or count == ROWS + 1


async def test_an_older_progress_file_does_not_hide_an_older_log(killed: Path, engine_name: str) -> None:
    if engine_name != "sqlite":  # a crash at the beginning of a new cycle leaves the same files
        pytest.skip("only SQLite resumes its log")
    directory = await killed_again(killed)
    put_back(killed, directory, "rows/*.wal")
    put_back(killed, directory, PROGRESS_FILE)
    assert_refused(directory, "log is damaged")
    _, damage = salvaged(directory)
    assert damage


@pytest.mark.parametrize("pattern", [PROGRESS_FILE, f"rows/{WITNESS}"])
async def test_a_lower_bound_from_before_the_last_start_is_harmless(killed: Path, pattern: str) -> None:
    directory = await killed_again(killed)
    put_back(killed, directory, pattern)
    assert await rows_after_start(directory) == ROWS + 1


async def test_a_release_that_records_no_checkpoint_may_run_in_between(stopped: Path) -> None:
    engine = DiskEngine.open(stopped / "rows", LIMITS, pytest.fail, asyncio.get_running_loop())
    engine.put(key(ROWS), key_state(1), sync=True, callback=None)
    await written(engine)
    crashed = copy_live(stopped, stopped.parent / "crashed" / NODE)
    await engine.close()
    assert [await rows_after_start(directory) for directory in (stopped, crashed)] == [ROWS + 1] * 2


async def test_the_checkpoint_of_another_node_is_ignored(stopped: Path, tmp_path: Path) -> None:
    """An older release leaves it behind if it starts in a directory that was only partly emptied."""
    await rows_after_start(stopped)
    await stop(*start(tmp_path / "new"))
    shutil.copy(stopped / PROGRESS_FILE, tmp_path / "new" / NODE)
    assert await rows_after_start(tmp_path / "new" / NODE) == 0


@pytest.mark.parametrize("is_recorded", [True, False], ids=["recorded", "release 0.3"])
async def test_a_log_without_a_recognizable_record_is_not_empty(stopped: Path, is_recorded: bool) -> None:
    directory, engine = start(stopped.parent)
    await written(engine)
    engine._rows.log.write_witness()
    crashed = copy_live(stopped, stopped.parent / "crashed" / NODE)
    await stop(directory, engine)
    for name in NAMES:
        (crashed / "rows" / name).write_bytes((crashed / "rows" / name).read_bytes().replace(b"kvwl", b"????"))
    if is_recorded:
        (crashed / "rows" / WITNESS).write_bytes(b"")
    else:
        (crashed / PROGRESS_FILE).unlink()
    assert_refused(crashed, "segment-0.wal.* record 1 is unreadable")
    assert salvaged(crashed) == (ROWS, Damage(rows=1))


async def test_a_log_of_an_unknown_format_is_refused_as_such(killed: Path) -> None:
    segment = killed / "rows" / SEGMENTS[1]
    content = segment.read_bytes()
    fields = b"kvw2" + content[4 : HEADER_BYTES - 4]
    segment.write_bytes(fields + crc32c(fields).to_bytes(4) + content[HEADER_BYTES:])
    assert_refused(killed, "segment-1.wal has the record format b'kvw2'.*use the version of kvnode that wrote it")
    with pytest.raises(StorageError, match="has the record format"):
        salvaged(killed)


def make_unreadable(monkeypatch: pytest.MonkeyPatch, file: Path, bad_at: int) -> None:
    inode, pread = file.stat().st_ino, os.pread

    def failing(descriptor: int, size: int, at: int) -> bytes:
        if os.fstat(descriptor).st_ino == inode and at <= bad_at < at + size:
            raise OSError(errno.EIO, "Input/output error")
        return pread(descriptor, size, at)

    monkeypatch.setattr(os, "pread", failing)


async def test_an_unreadable_sector_in_the_unused_end_of_the_log_costs_nothing(
    killed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_unreadable(monkeypatch, killed / "rows" / SEGMENTS[1], 50 * BLOCK_BYTES)
    assert salvaged(killed) == (ROWS, Damage())
    witness = (killed / "rows" / WITNESS).read_bytes()
    (killed / "rows" / WITNESS).write_bytes(b"")
    assert_refused(killed, "segment-1.wal has unreadable sectors")
    (killed / "rows" / WITNESS).write_bytes(witness)
    assert await rows_after_start(killed) == ROWS


async def test_an_unreadable_record_is_refused_and_costs_only_its_rows(
    killed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_unreadable(monkeypatch, killed / "rows" / SEGMENTS[1], 3 * BLOCK_BYTES)
    assert_refused(killed, "segment-1.wal")
    assert salvaged(killed) == (ROWS - 1, Damage(rows=1))
