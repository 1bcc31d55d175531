"""The on-disk engine recovers every acknowledged write, and rejects all damage to its log except a torn tail."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.crash_copies import copy_live
from unit.server.storage.builders import LIMITS, key, key_state, numbers, written

from kvnode.config import Limits
from kvnode.server.storage.database import Backend
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.log.files import NAMES, SEGMENTS, WITNESS
from kvnode.server.storage.log.records import BLOCK_BYTES, HEADER_BYTES, Record, find_records, record_at

ROOT = Path(__file__).parents[4]
WRITER = Path(__file__).with_name("crashing_writer.py")


def crashed(folder: Path, engine_name: str, durability: str, rows: int) -> list[int]:
    """Run a process that writes into `folder`, kill it, and return the numbers of the rows that it acknowledged."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (ROOT, ROOT / "client", ROOT / "tests")))}
    command = [sys.executable, str(WRITER), str(folder), engine_name, durability]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        assert process.stdout is not None
        acknowledged = [int(process.stdout.readline()) for _ in range(rows)]
        process.kill()
        acknowledged += [int(line) for line in process.stdout if line.endswith("\n")]
    return acknowledged


def last_segment(folder: Path) -> tuple[Path, list[Record]]:
    """Return the segment that was written last, and the records of its latest use."""
    contents = {folder / name: (folder / name).read_bytes() for name in SEGMENTS}
    firsts = {path: first for path, data in contents.items() if (first := record_at(data, 0))}
    path, first = max(firsts.items(), key=lambda found: found[1].sequence)
    records = find_records(contents[path], first.cycle, first.salt)
    return path, [record for record in records if record.sequence >= first.sequence and record.payload]


def overwrite(file: Path, at: int, data: bytes) -> None:
    with file.open("r+b") as opened:
        opened.seek(at)
        opened.write(data)


@pytest.mark.slow
@pytest.mark.parametrize("durability", ["fsync", "os"])
async def test_a_killed_process_loses_nothing_that_it_acknowledged(
    engine_name: str, durability: str, tmp_path: Path, reopened: Any
) -> None:
    """R45; with durability "os" the page cache survives the process (R48)."""
    acknowledged = crashed(tmp_path / "rows", engine_name, durability, 3000)  # This reuses both segments.
    found = set(numbers(reopened(tmp_path / "rows")))
    assert set(acknowledged) <= found
    # Groups are atomic and ordered, so the rows have no gaps. Any beyond the acknowledged ones were in flight.
    assert found == set(range(len(found)))


@pytest.mark.parametrize("tear", ["truncated", "first sector", "last sector", "all"])
async def test_a_torn_tail_costs_exactly_its_group(copy: Path, tear: str, reopened: Any) -> None:
    """R46: the last record was incomplete, so none of its rows was acknowledged."""
    log, records = last_segment(copy)
    last = records[-1]
    if tear == "truncated":
        os.truncate(log, last.at + 700)
    else:
        at, size = {"first sector": (0, 512), "last sector": (1536, 2560), "all": (0, BLOCK_BYTES)}[tear]
        overwrite(log, last.at + at, bytes(size))
    assert numbers(reopened(copy, has_rows=True)) == list(range(792))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("at", [0, 20, HEADER_BYTES - 1, 1000])
@pytest.mark.parametrize("record", [1, 50, 99])
async def test_damage_to_a_synced_record_is_refused_even_if_loss_is_accepted(
    copy: Path, record: int, at: int, reopened: Any
) -> None:
    """R46-R48: a later record proves that this is not a torn tail. The refusal leaves the log as it is."""
    log, records = last_segment(copy)
    at += records[record].at
    intact = log.read_bytes()
    overwrite(log, at, bytes([intact[at] ^ 4]))
    with pytest.raises(DamagedRow, match=rf"{log}.* record {record + 1} .*`kvnode replace`.*`kvnode salvage`"):
        reopened(copy, may_have_lost=True)
    log.write_bytes(intact)
    assert numbers(reopened(copy)) == list(range(800))


async def test_the_witness_proves_that_the_last_record_was_synced(tmp_path: Path, reopened: Any) -> None:
    """R46: without it, an emptied segment would look like a log without records."""
    await written(reopened(tmp_path / "live"))
    async with asyncio.timeout(30):
        while not (tmp_path / "live" / WITNESS).stat().st_size:
            await asyncio.sleep(0.01)
    copy = copy_live(tmp_path / "live", tmp_path / "copy")
    os.truncate(copy / SEGMENTS[0], 0)
    with pytest.raises(DamagedRow, match="record 1 is unreadable"):
        reopened(copy)


async def test_a_database_that_is_older_than_its_log_is_refused(copy: Path, reopened: Any) -> None:
    """R47: a database silently ignores a damaged end of its manifest or journal, and so the latest checkpoints."""
    live = Path(shutil.copytree(copy, copy.with_name("live")))
    await reopened(live).close()  # On SQLite, this start only resumes the cycle.
    await written(reopened(live))
    for name in NAMES:
        shutil.copy(live / name, copy)
    with pytest.raises(DamagedRow, match=r"has cycle [23], but the database has only reached cycle 1"):
        reopened(copy)


async def test_a_row_that_passes_the_databases_checksum_is_still_verified(tmp_path: Path, reopened: Any) -> None:
    """R46: each row has its own CRC32C."""
    engine = reopened(tmp_path)
    engine._database.write([(key(1), b"not a row, but the database's checksum over it holds")])
    engine._database.flush()
    with pytest.raises(DamagedRow, match="key 'k000001' of store 'default'"):
        engine.load(key(1))
    with pytest.raises(DamagedRow, match="key 'k000001' of store 'default'"):
        numbers(engine)


async def test_rows_and_meta_values_survive_a_clean_restart(tmp_path: Path, reopened: Any) -> None:
    engine = reopened(tmp_path)
    engine.put(key(1), key_state(1), sync=False, callback=None)
    engine.put_meta("ceiling", b"abc", sync=False, callback=None)
    await engine.close()
    engine = reopened(tmp_path, has_rows=True)
    assert engine.load(key(1)) == key_state(1)
    assert engine.load_meta("ceiling") == b"abc"


async def test_a_missing_database_is_refused_if_the_node_had_one(tmp_path: Path, reopened: Any) -> None:
    """R44: lost data must not be mistaken for a new node."""
    with pytest.raises(StorageError, match=r"the database in .* is missing.*; move the data directory aside"):
        reopened(tmp_path, has_rows=True)


@pytest.mark.parametrize("name", SEGMENTS)
async def test_a_database_without_a_segment_of_its_log_is_refused(copy: Path, name: str, reopened: Any) -> None:
    """R46: the rows in that file would be lost silently."""
    (copy / name).unlink()
    with pytest.raises(DamagedRow, match=rf"the write-ahead log .*{name} is missing.*: move the data directory aside"):
        reopened(copy, has_rows=True)


async def test_a_directory_that_cannot_be_created_is_refused(tmp_path: Path, reopened: Any) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(StorageError, match="cannot be opened"):
        reopened(tmp_path / "file" / "rows")


def fail(monkeypatch: pytest.MonkeyPatch, owner: object, method: str) -> list[str]:
    """Make a method fail, and return the list that records its calls."""
    calls: list[str] = []

    def failing(*arguments: Any) -> None:
        calls.append(method)
        raise OSError("No space left on device")

    monkeypatch.setattr(owner, method, failing)
    return calls


@pytest.mark.parametrize("sync", [False, True])
async def test_a_failed_write_or_sync_is_fatal_and_acknowledges_nothing(
    backend: Backend, tmp_path: Path, sync: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R45: it is never retried, and no callback runs afterwards."""
    loop = asyncio.get_running_loop()
    fatal: asyncio.Future[BaseException] = loop.create_future()
    engine = DiskEngine.open(tmp_path, LIMITS, fatal.set_result, loop, backend=backend)
    await written(engine)
    calls, syncs = fail(monkeypatch, engine._rows, "append_to_log"), fail(monkeypatch, engine._rows, "sync_log")
    engine.put(key(2), key_state(2), sync=sync, callback=lambda: pytest.fail("acknowledged"))
    error = await asyncio.wait_for(fatal, 30)
    assert isinstance(error, StorageError)
    assert str(error) == f"writing to {tmp_path} failed, so this node stops: No space left on device"
    engine.put(key(3), key_state(3), sync=True, callback=lambda: pytest.fail("acknowledged"))
    await engine.close()
    assert (calls, syncs, engine.syncs) == (["append_to_log"], [], 1)


@pytest.mark.parametrize("method", ["write", "flush"])
async def test_a_failed_checkpoint_is_fatal_and_loses_nothing(
    backend: Backend, tmp_path: Path, method: str, monkeypatch: pytest.MonkeyPatch, reopened: Any
) -> None:
    loop = asyncio.get_running_loop()
    fatal: asyncio.Future[BaseException] = loop.create_future()
    engine = DiskEngine.open(tmp_path, LIMITS, fatal.set_result, loop, backend=backend)
    engine.put(key(1), key_state(1), sync=True, callback=None)
    with monkeypatch.context() as patch:
        calls = fail(patch, type(engine._database), method)
        engine.checkpoint(lambda: pytest.fail("reported as done"))
        assert isinstance(await asyncio.wait_for(fatal, 30), StorageError)
        await engine.close()
    assert (calls, numbers(reopened(tmp_path))) == ([method], [1])


async def test_a_failed_final_sync_is_fatal_so_the_shutdown_is_not_clean(
    backend: Backend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R48: rows of durability "os" were acknowledged before any sync."""
    fatal: list[BaseException] = []
    engine = DiskEngine.open(tmp_path, LIMITS, fatal.append, asyncio.get_running_loop(), backend=backend)
    await written(engine, sync=False)
    fail(monkeypatch, engine._rows, "sync_log")
    await engine.close()
    assert [type(error) for error in fatal] == [StorageError]


def nearly_full(engine: DiskEngine, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Give the engine a reserve of 1,000 MiB and one MiB more of free space, which `f_bavail` of the result sets."""
    free = SimpleNamespace(f_blocks=10_000, f_bavail=1001, f_frsize=1 << 20)
    monkeypatch.setattr(os, "statvfs", lambda path: free)
    engine.space.configured_bytes = 1000 << 20
    engine.space._measure()
    return free


async def test_a_file_system_that_reports_no_size_takes_writes(
    backend: Backend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R68: zero free blocks out of zero do not mean a full disk, whatever the configured reserve."""
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_blocks=0, f_bavail=0, f_frsize=4096))
    engine = DiskEngine.open(tmp_path, Limits(), pytest.fail, asyncio.get_running_loop(), backend=backend)
    await written(engine)
    assert (engine.writable, engine.has_reserve, engine.free_bytes()) == (True, True, -1)
    await engine.close()


async def test_unsynced_writes_also_trigger_the_free_space_check(
    tmp_path: Path, reopened: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R68, R48."""
    engine = reopened(tmp_path)
    nearly_full(engine, monkeypatch).f_bavail = 0
    for number in range(3):
        engine.put(key(number), key_state(number, 20_000), sync=False, callback=None)
    await written(engine, sync=False)
    await engine.close()  # The sync thread has checked the free space by then.
    assert not engine.groups.has_space


async def test_below_the_reserve_the_disk_counts_as_full_until_there_is_space_again(
    tmp_path: Path, reopened: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R68: free space is checked while groups are written, and writes are rejected below the reserve."""
    engine = reopened(tmp_path)
    free = nearly_full(engine, monkeypatch)
    assert engine.writable
    free.f_bavail = 0
    engine.put(key(1), key_state(1), sync=True, callback=None)
    await written(engine)
    assert not engine.writable
    assert not engine.has_reserve
    assert engine.load(key(1)) == key_state(1)
    free.f_bavail = 499
    assert not engine.has_reserve
    free.f_bavail = 500
    assert engine.has_reserve, "writes that free space may use half of the reserve"
    assert not engine.writable
    free.f_bavail = 1000
    assert engine.writable
