"""The RocksDB engine recovers every acknowledged write, and rejects all corruption except a torn tail."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from unit.storage.builders import LIMITS, image, key, written

from kvnode.config import Limits
from kvnode.storage.errors import DamagedRow, StorageError
from kvnode.storage.rocksdb import RocksEngine

ROOT = Path(__file__).parents[3]
WRITER = Path(__file__).with_name("crashing_writer.py")
BLOCK_BYTES = 32 * 1024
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
    """A database as SIGKILL left it, with about 200 KiB in its write-ahead log and no table files."""
    folder = tmp_path_factory.mktemp("killed") / "rows"
    acknowledged = crashed(folder, "fsync", 800)
    return SimpleNamespace(folder=folder, acknowledged=acknowledged)


@pytest.fixture
def copy(killed: SimpleNamespace, tmp_path: Path) -> Path:
    return Path(shutil.copytree(killed.folder, tmp_path / "rows"))


@pytest.fixture
def reopened() -> Iterator[Callable[..., RocksEngine]]:
    engines = []

    def reopen(folder: Path, **options: Any) -> RocksEngine:
        engines.append(RocksEngine.open(folder, LIMITS, pytest.fail, asyncio.get_running_loop(), **options))
        return engines[-1]

    yield reopen
    for engine in engines:
        engine._written.put(None)
        engine._thread.join()


def find_log(folder: Path) -> Path:
    (log,) = folder.glob("*.log")
    return log


def flip(file: Path, share: float, bit: int = 1) -> None:
    """Flip a bit in `file`, at the fraction `share` of its length."""
    data = bytearray(file.read_bytes())
    data[int(len(data) * share)] ^= bit
    file.write_bytes(data)


def numbers(engine: RocksEngine) -> list[int]:
    return [int(key[-6:]) for key, _ in engine.scan(b"", AFTER_ALL)]


@pytest.mark.parametrize("durability", ["fsync", "os"])
async def test_a_killed_process_loses_nothing_that_it_acknowledged(
    durability: str, tmp_path: Path, reopened: Any
) -> None:
    """R45; with durability "os" the page cache survives the process (R48)."""
    acknowledged = crashed(tmp_path / "rows", durability, 300)
    found = set(numbers(reopened(tmp_path / "rows")))
    assert set(acknowledged) <= found
    # Groups are atomic and ordered, so the rows have no gaps. Any beyond the acknowledged ones were in flight.
    assert found == set(range(len(found)))


async def test_a_torn_tail_costs_only_the_rows_in_it(copy: Path, killed: SimpleNamespace, reopened: Any) -> None:
    """R46: the last record was incomplete, so none of its rows was acknowledged."""
    log = find_log(copy)
    whole = numbers(reopened(Path(shutil.copytree(copy, copy.with_name("whole")))))
    os.truncate(log, log.stat().st_size - 5)
    torn = numbers(reopened(copy))
    assert torn == whole[: len(torn)]
    assert len(whole) - 8 <= len(torn) < len(whole)  # A group has at most the eight rows that were in flight.


async def test_rows_of_a_group_are_recovered_together_or_not_at_all(copy: Path, reopened: Any, tmp_path: Path) -> None:
    size = find_log(copy).stat().st_size
    seen = set()
    for cut in range(0, 2400, 60):
        folder = Path(shutil.copytree(copy, tmp_path / f"cut{cut}"))
        os.truncate(find_log(folder), size - cut)
        engine = reopened(folder)
        seen.add(len(numbers(engine)))
    assert len(seen) <= 2400 // 260 + 2  # Only whole records are recovered, so all cuts inside one give the same rows.


@pytest.mark.parametrize("share", [0.1, 0.5, 0.9])
async def test_a_flipped_bit_in_the_log_is_refused_and_the_file_named(copy: Path, share: float, reopened: Any) -> None:
    """R46, R47: this is not a torn tail, so the node must not start."""
    log = find_log(copy)
    flip(log, share, 4)
    with pytest.raises(DamagedRow, match=rf"{log}.* damaged data: move the data directory aside"):
        reopened(copy)


@pytest.mark.parametrize("block", [0, 1, 3])
async def test_a_zeroed_block_of_the_log_is_refused_although_rocksdb_would_skip_it(
    copy: Path, block: int, reopened: Any
) -> None:
    """R46: acknowledged rows would otherwise be lost silently."""
    log = find_log(copy)
    data = bytearray(log.read_bytes())
    data[block * BLOCK_BYTES : (block + 1) * BLOCK_BYTES] = bytes(BLOCK_BYTES)
    log.write_bytes(data)
    with pytest.raises(
        DamagedRow, match=rf"the write-ahead log {log} is damaged at byte .* damaged data: move the data directory"
    ):
        reopened(copy)


async def test_a_log_that_ends_in_zeros_is_a_torn_tail(copy: Path, reopened: Any) -> None:
    with find_log(copy).open("ab") as log:
        log.write(bytes(5000))
    assert numbers(reopened(copy))


async def test_a_flipped_bit_in_a_table_file_is_refused_with_file_and_key(copy: Path, reopened: Any) -> None:
    """R46: the data is never served, and both `load` and `scan` raise."""
    engine = reopened(copy)  # Recovery writes the log's rows into a table file.
    await engine.close()
    (table,) = copy.glob("*.sst")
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
    large = image(7, 100_000)
    for number in range(3):
        engine.put(key(number), large if number == 1 else image(number), sync=False, callback=None)
    await engine.close()
    engine = reopened(tmp_path / "rows")  # Recovery writes the log's rows into table and blob files.
    assert engine.load(key(1)) == large
    assert numbers(engine) == [0, 1, 2]
    await engine.close()
    (apart,) = (tmp_path / "rows").glob("*.blob")
    assert sum(table.stat().st_size for table in (tmp_path / "rows").glob("*.sst")) < 10_000
    flip(apart, 0.5)
    engine = reopened(tmp_path / "rows")
    assert engine.load(key(2)) == image(2)
    with pytest.raises(DamagedRow, match="k000001"):
        engine.load(key(1))


async def test_a_missing_table_file_is_refused_by_name(copy: Path, reopened: Any) -> None:
    await reopened(copy).close()
    (table,) = copy.glob("*.sst")
    table.unlink()
    with pytest.raises(DamagedRow, match=str(table)):
        reopened(copy)


async def test_a_row_that_passes_rocksdbs_checksum_is_still_verified(tmp_path: Path, reopened: Any) -> None:
    """R46: each row has its own CRC32C."""
    engine = reopened(tmp_path)
    engine._db.put(key(1), b"not a row, but RocksDB's checksum over it holds")
    with pytest.raises(DamagedRow, match="key 'k000001' of store 'default'"):
        engine.load(key(1))
    with pytest.raises(DamagedRow, match="key 'k000001' of store 'default'"):
        numbers(engine)


async def test_rows_and_meta_values_survive_a_clean_restart(tmp_path: Path, reopened: Any) -> None:
    engine = reopened(tmp_path)
    engine.put(key(1), image(1), sync=False, callback=None)
    engine.put_meta("ceiling", b"abc", sync=False, callback=None)
    await engine.close()
    engine = reopened(tmp_path, create=False)
    assert engine.load(key(1)) == image(1)
    assert engine.load_meta("ceiling") == b"abc"


async def test_a_reopened_database_uses_the_current_limits(
    tmp_path: Path,
) -> None:
    """Otherwise a changed limit would have no effect, and files written after a restart would have no filters."""
    for write_buffer_bytes in (1 << 20, 2 << 20):
        loop = asyncio.get_running_loop()
        limits = Limits(disk_reserve_bytes=0, write_buffer_bytes=write_buffer_bytes)
        await RocksEngine.open(tmp_path, limits, pytest.fail, loop).close()
        options = max(tmp_path.glob("OPTIONS-*"), key=lambda file: int(file.name[8:])).read_text()
        assert f"write_buffer_size={write_buffer_bytes}\n" in options
        assert "filter_policy=bloomfilter" in options


async def test_a_missing_database_is_refused_unless_create_is_set(tmp_path: Path, reopened: Any) -> None:
    """R44: lost data must not be mistaken for a new node."""
    with pytest.raises(StorageError, match=r"the database in .* is missing.*; move the data directory aside"):
        reopened(tmp_path, create=False)


async def test_a_database_without_its_log_is_refused(copy: Path, reopened: Any) -> None:
    """R46: RocksDB would start a new log and silently lose the rows of the old one."""
    find_log(copy).unlink()
    with pytest.raises(DamagedRow, match=r"the write-ahead log .* is missing .*: move the data directory aside"):
        reopened(copy, create=False)


async def test_a_database_that_is_open_is_refused(tmp_path: Path, reopened: Any) -> None:
    reopened(tmp_path)
    with pytest.raises(StorageError, match="another process has it open"):
        reopened(tmp_path)


async def test_a_directory_that_cannot_be_created_is_refused(tmp_path: Path, reopened: Any) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(StorageError, match="cannot be opened"):
        reopened(tmp_path / "file" / "rows")


class FailingDisk:
    """A database wrapper that fails the method named in `fails`."""

    def __init__(self, database: Any) -> None:
        self._database = database
        self.fails: str = ""
        self.calls: list[str] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._database, name)

    def write(self, *arguments: Any) -> None:
        self._do("write", *arguments)

    def flush_wal(self, sync: bool) -> None:
        self._do("flush_wal", sync)

    def _do(self, name: str, *arguments: Any) -> None:
        self.calls.append(name)
        if self.fails == name:
            raise Exception("IO error: No space left on device")
        getattr(self._database, name)(*arguments)


class FailingEngine(RocksEngine):
    def __init__(self, database: Any, *arguments: Any) -> None:
        self.disk = FailingDisk(database)
        super().__init__(self.disk, *arguments)  # type: ignore[arg-type]


@pytest.mark.parametrize(("fails", "calls"), [("write", ["write"]), ("flush_wal", ["write", "flush_wal"])])
async def test_a_failed_write_or_sync_is_fatal_and_acknowledges_nothing(
    tmp_path: Path, fails: str, calls: list[str]
) -> None:
    """R45: it is never retried, and no callback runs afterwards."""
    loop = asyncio.get_running_loop()
    fatal: asyncio.Future[BaseException] = loop.create_future()
    engine = FailingEngine.open(tmp_path, LIMITS, fatal.set_result, loop)
    await written(engine)
    engine.disk.fails = fails
    engine.disk.calls.clear()
    engine.put(key(2), image(2), sync=True, callback=lambda: pytest.fail("acknowledged"))
    error = await asyncio.wait_for(fatal, 30)
    assert isinstance(error, StorageError)
    assert str(error) == f"writing to {tmp_path} failed, so this node stops: IO error: No space left on device"
    engine.disk.fails = ""
    engine.put(key(3), image(3), sync=True, callback=lambda: pytest.fail("acknowledged"))
    await engine.close()
    assert engine.disk.calls == calls
    assert engine.syncs == 1


async def test_a_failed_final_sync_is_fatal_so_the_shutdown_is_not_clean(
    tmp_path: Path,
) -> None:
    """R48: rows of durability "os" were acknowledged before any sync."""
    loop = asyncio.get_running_loop()
    fatal: list[BaseException] = []
    engine = FailingEngine.open(tmp_path, LIMITS, fatal.append, loop)
    await written(engine, sync=False)
    engine.disk.fails = "flush_wal"
    await engine.close()
    assert [type(error) for error in fatal] == [StorageError]


async def test_unsynced_writes_also_trigger_the_free_space_check(
    tmp_path: Path, reopened: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R68, R48."""
    engine = reopened(tmp_path)
    engine.space.reserve_bytes = 1000
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_bavail=0, f_frsize=1))
    for number in range(3):
        engine.put(key(number), image(number, 20_000), sync=False, callback=None)
    await written(engine, sync=False)
    await engine.close()  # The sync thread has checked the free space by then.
    assert not engine.groups.has_space


async def test_below_the_reserve_the_disk_counts_as_full_until_there_is_space_again(
    tmp_path: Path, reopened: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """R68: free space is checked while groups are written, and writes are rejected below the reserve."""
    engine = reopened(tmp_path)
    engine.space.reserve_bytes = 1000
    free = SimpleNamespace(f_bavail=0, f_frsize=1)
    monkeypatch.setattr(os, "statvfs", lambda path: free)
    assert engine.writable
    engine.put(key(1), image(1), sync=True, callback=None)
    await written(engine)
    assert not engine.writable
    assert not engine.has_reserve
    assert engine.load(key(1)) == image(1)
    free.f_bavail = 499
    assert not engine.has_reserve
    free.f_bavail = 500
    assert engine.has_reserve, "writes that free space may use half of the reserve"
    assert not engine.writable
    free.f_bavail = 1000
    assert engine.writable
