"""The RocksDB engine recovers every acknowledged write, and rejects all corruption except a torn tail."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from live_files import copy_live
from rocksdict import Rdict
from unit.server.storage.builders import LIMITS, key, key_state, written

from kvnode.config import Limits
from kvnode.server.storage import row_codec
from kvnode.server.storage.data_dir import LastRun
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.log.files import NAMES, SEGMENTS, WITNESS
from kvnode.server.storage.log.records import BLOCK_BYTES, HEADER_BYTES, Record, find_records, record_at
from kvnode.server.storage.rocksdb.database import Database
from kvnode.server.storage.rocksdb.errors import storage_error
from kvnode.server.storage.rocksdb.options import database_options
from kvnode.server.storage.rocksdb.start_check import check_rows

ROOT = Path(__file__).parents[4]
WRITER = Path(__file__).with_name("crashing_writer.py")
AFTER_ALL = b"\xff\xff"


def crashed(folder: Path, durability: str, rows: int) -> list[int]:
    """Run a process that writes into `folder`, kill it, and return the numbers of the rows that it acknowledged."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, (ROOT, ROOT / "client", ROOT / "tests")))}
    command = [sys.executable, str(WRITER), str(folder), durability]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        assert process.stdout is not None
        acknowledged = [int(process.stdout.readline()) for _ in range(rows)]
        process.kill()
        acknowledged += [int(line) for line in process.stdout if line.endswith("\n")]
    return acknowledged


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> SimpleNamespace:
    """A database after a crash, with 800 rows in 100 synced records of its log, and no proof of the last sync."""
    root = tmp_path_factory.mktemp("killed")

    async def write() -> None:
        engine = DiskEngine.open(root / "live", LIMITS, pytest.fail, asyncio.get_running_loop())
        for number in range(800):
            engine.put(key(number), key_state(number, 161), sync=True, callback=None)
            if number % 8 == 7:
                await written(engine)
        copy_live(root / "live", root / "rows")
        (root / "rows" / WITNESS).write_bytes(b"")
        await engine.close()

    asyncio.run(write())
    return SimpleNamespace(folder=root / "rows")


@pytest.fixture
def copy(killed: SimpleNamespace, tmp_path: Path) -> Path:
    return Path(shutil.copytree(killed.folder, tmp_path / "rows"))


@pytest.fixture
async def reopened() -> AsyncIterator[Callable[..., DiskEngine]]:
    engines = []

    def reopen(folder: Path, **last_run: Any) -> DiskEngine:
        recovery = check_rows(folder, LIMITS, LastRun(**last_run))
        engines.append(DiskEngine.open(folder, LIMITS, pytest.fail, asyncio.get_running_loop(), recovery=recovery))
        return engines[-1]

    yield reopen
    for engine in engines:
        await engine.close()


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


def flip(file: Path, share: float, bit: int = 1) -> None:
    """Flip a bit in `file`, at the fraction `share` of its length."""
    data = bytearray(file.read_bytes())
    data[int(len(data) * share)] ^= bit
    file.write_bytes(data)


def numbers(engine: DiskEngine) -> list[int]:
    return [int(key[-6:]) for key, _ in engine.scan(b"", AFTER_ALL)]


@pytest.mark.slow
@pytest.mark.parametrize("durability", ["fsync", "os"])
async def test_a_killed_process_loses_nothing_that_it_acknowledged(
    durability: str, tmp_path: Path, reopened: Any
) -> None:
    """R45; with durability "os" the page cache survives the process (R48)."""
    acknowledged = crashed(tmp_path / "rows", durability, 3000)  # This reuses both segments.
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


async def test_the_log_of_an_earlier_cycle_is_never_replayed(copy: Path, reopened: Any) -> None:
    """R93: a crash may leave the files of a closed log, and an older release may write before the next start."""
    stale = {name: (copy / name).read_bytes() for name in NAMES}
    await reopened(copy).close()
    assert not list(copy.glob("*.wal"))
    older_release = Rdict(str(copy), database_options(LIMITS))
    older_release[key(1)] = row_codec.encode(key(1), key_state(7))
    older_release.close()
    for name, data in stale.items():
        (copy / name).write_bytes(data)
    assert reopened(copy).load(key(1)) == key_state(7)
    assert reopened(copy_live(copy, copy.with_name("crashed"))).load(key(1)) == key_state(7)


async def test_a_database_that_is_older_than_its_log_is_refused(copy: Path, reopened: Any) -> None:
    """R47: RocksDB silently ignores a damaged end of its manifest, and with it the latest checkpoints."""
    live = Path(shutil.copytree(copy, copy.with_name("live")))
    await written(reopened(live))
    for name in NAMES:
        shutil.copy(live / name, copy)
    with pytest.raises(DamagedRow, match="has cycle 2, but the database has only reached cycle 1"):
        reopened(copy)


async def test_a_flipped_bit_in_a_table_file_is_refused_with_file_and_key(copy: Path, reopened: Any) -> None:
    """R46: the data is never served, and both `load` and `scan` raise."""
    engine = reopened(copy)  # Recovery writes the log's rows into a table file.
    engine._database.rdict.compact_range(None, None)  # Otherwise a compaction may find the damage first.
    await engine.close()
    table = max(copy.glob("*.sst"), key=lambda file: file.stat().st_size)
    flip(table, 0.25)
    engine = reopened(copy)
    refusals = []
    for number in range(500):
        try:
            engine.load(key(number))
        except DamagedRow as refusal:
            refusals.append((number, str(refusal)))
    number, text = refusals[0]
    assert text.startswith(
        f"the row of key 'k{number:06}' of store 'default' (partition 0) cannot be read: the file {table}"
    )
    with pytest.raises(DamagedRow, match=str(table)):
        numbers(engine)


async def test_a_large_row_is_stored_in_a_blob_file_and_verified_there(tmp_path: Path, reopened: Any) -> None:
    """Otherwise every seek would read it. R46: a flipped bit in the blob file is detected."""
    engine = reopened(tmp_path / "rows")
    large = key_state(7, 100_000)
    for number in range(3):
        engine.put(key(number), large if number == 1 else key_state(number), sync=False, callback=None)
    await engine.close()
    engine = reopened(tmp_path / "rows")  # Recovery writes the log's rows into table and blob files.
    assert engine.load(key(1)) == large
    assert numbers(engine) == [0, 1, 2]
    engine._database.rdict.compact_range(None, None)  # Otherwise a compaction may find the damage first.
    await engine.close()
    (apart,) = (tmp_path / "rows").glob("*.blob")
    assert sum(table.stat().st_size for table in (tmp_path / "rows").glob("*.sst")) < 10_000
    flip(apart, 0.5)
    engine = reopened(tmp_path / "rows")
    assert engine.load(key(2)) == key_state(2)
    with pytest.raises(DamagedRow, match="k000001"):
        engine.load(key(1))


@pytest.mark.slow
def test_damage_that_a_compaction_finds_is_reported_by_the_next_write(tmp_path: Path) -> None:
    """R46, R47: the error names the file and the remedy."""
    database = Database(tmp_path, LIMITS)
    for _ in range(2):
        database.write([(key(number), os.urandom(200)) for number in range(200)])
        database.flush()
    flip(table := min(tmp_path.glob("*.sst")), 0.25)
    database.rdict.compact_range(None, None)
    with pytest.raises(DamagedRow, match=str(table)):
        database.write([(key(0), b"row")])
    with pytest.raises(DamagedRow, match=str(table)):
        database.flush()
    with suppress(Exception):
        database.close()


async def test_a_missing_table_file_is_refused_by_name(copy: Path, reopened: Any) -> None:
    await reopened(copy).close()
    table = max(copy.glob("*.sst"), key=lambda file: file.stat().st_size)
    table.unlink()
    with pytest.raises(DamagedRow, match=str(table)):
        reopened(copy)


async def test_a_row_that_passes_rocksdbs_checksum_is_still_verified(tmp_path: Path, reopened: Any) -> None:
    """R46: each row has its own CRC32C."""
    engine = reopened(tmp_path)
    engine._database.rdict.put(key(1), b"not a row, but RocksDB's checksum over it holds")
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


async def test_a_reopened_database_uses_the_current_limits(
    tmp_path: Path,
) -> None:
    """Otherwise a changed limit would have no effect, and files written after a restart would have no filters."""
    for write_buffer_bytes in (1 << 20, 2 << 20):
        loop = asyncio.get_running_loop()
        limits = Limits(disk_reserve_bytes=0, write_buffer_bytes=write_buffer_bytes)
        await DiskEngine.open(tmp_path, limits, pytest.fail, loop).close()
        options = max(tmp_path.glob("OPTIONS-*"), key=lambda file: int(file.name[8:])).read_text()
        assert f"write_buffer_size={write_buffer_bytes}\n" in options
        assert "filter_policy=bloomfilter" in options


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


async def test_a_database_that_is_open_is_refused(tmp_path: Path, reopened: Any) -> None:
    reopened(tmp_path)
    with pytest.raises(StorageError, match="another process has it open"):
        reopened(tmp_path)


def test_only_a_failed_lock_is_blamed_on_another_process() -> None:
    def text(reason: str) -> str:
        return str(storage_error(f"IO error: {reason}", "cannot open", Path("/mnt/block"), lambda: None))

    assert "another process" in text("While lock file: /mnt/block/LOCK: Resource temporarily unavailable")
    assert "another process" not in text("While open a file for appending: /mnt/block/LOG: Permission denied")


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
    tmp_path: Path, sync: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R45: it is never retried, and no callback runs afterwards."""
    loop = asyncio.get_running_loop()
    fatal: asyncio.Future[BaseException] = loop.create_future()
    engine = DiskEngine.open(tmp_path, LIMITS, fatal.set_result, loop)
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
    tmp_path: Path, method: str, monkeypatch: pytest.MonkeyPatch, reopened: Any
) -> None:
    loop = asyncio.get_running_loop()
    fatal: asyncio.Future[BaseException] = loop.create_future()
    engine = DiskEngine.open(tmp_path, LIMITS, fatal.set_result, loop)
    engine.put(key(1), key_state(1), sync=True, callback=None)
    with monkeypatch.context() as patch:
        calls = fail(patch, Database, method)
        engine.checkpoint(lambda: pytest.fail("reported as done"))
        assert isinstance(await asyncio.wait_for(fatal, 30), StorageError)
        await engine.close()
    assert (calls, numbers(reopened(tmp_path))) == ([method], [1])


async def test_a_failed_final_sync_is_fatal_so_the_shutdown_is_not_clean(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R48: rows of durability "os" were acknowledged before any sync."""
    fatal: list[BaseException] = []
    engine = DiskEngine.open(tmp_path, LIMITS, fatal.append, asyncio.get_running_loop())
    await written(engine, sync=False)
    fail(monkeypatch, engine._rows, "sync_log")
    await engine.close()
    assert [type(error) for error in fatal] == [StorageError]


async def test_a_write_that_rocksdb_would_delay_is_rejected_instead(tmp_path: Path) -> None:
    """R94: the binding holds the GIL while a write waits."""
    database = Database(tmp_path, LIMITS)
    database.rdict.set_options({"level0_file_num_compaction_trigger": "2", "level0_stop_writes_trigger": "2"})
    database.rdict.set_options({"write_buffer_size": "65536", "max_write_buffer_number": "2"})
    value = os.urandom(1 << 20)
    stalled = next(number for number in range(1000) if not database.write([(key(number), value)]))
    assert (database.get(key(stalled - 1)), database.get(key(stalled))) == (value, None)
    database.close()


def nearly_full(engine: DiskEngine, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Give the engine a reserve of 1,000 MiB and one MiB more of free space, which `f_bavail` of the result sets."""
    free = SimpleNamespace(f_blocks=10_000, f_bavail=1001, f_frsize=1 << 20)
    monkeypatch.setattr(os, "statvfs", lambda path: free)
    engine.space.configured_bytes = 1000 << 20
    engine.space._measure()
    return free


async def test_the_event_loop_runs_while_rocksdb_flushes(tmp_path: Path) -> None:
    """R94: if the binding held the GIL, no flush could ever be seen in progress."""
    database = Database(tmp_path, Limits())
    is_seen = False
    for _ in range(50):
        database.write([(key(number), os.urandom(10_000)) for number in range(300)])
        flushing = asyncio.ensure_future(asyncio.to_thread(database.flush))
        while not flushing.done():
            is_seen |= bool(database.rdict.property_int_value("rocksdb.num-immutable-mem-table"))
            await asyncio.sleep(0)
        if is_seen:
            break
    database.close()
    assert is_seen


async def test_a_file_system_that_reports_no_size_takes_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """R68: zero free blocks out of zero do not mean a full disk, whatever the configured reserve."""
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_blocks=0, f_bavail=0, f_frsize=4096))
    engine = DiskEngine.open(tmp_path, Limits(), pytest.fail, asyncio.get_running_loop())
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
