"""RocksDB's database names its damaged files, and never blocks the event loop (R46, R94)."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from rocksdict import Rdict
from support.crash_copies import copy_live
from unit.server.storage.builders import LIMITS, key, key_state, numbers

from kvnode.config import Limits
from kvnode.server.storage import row_codec
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.log.files import NAMES
from kvnode.server.storage.rocksdb.database import RocksDatabase
from kvnode.server.storage.rocksdb.errors import storage_error
from kvnode.server.storage.rocksdb.options import database_options


def flip(file: Path, share: float, bit: int = 1) -> None:
    """Flip a bit in `file`, at the fraction `share` of its length."""
    data = bytearray(file.read_bytes())
    data[int(len(data) * share)] ^= bit
    file.write_bytes(data)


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
    database = RocksDatabase(tmp_path, LIMITS)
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


async def test_a_database_that_is_open_is_refused(tmp_path: Path, reopened: Any) -> None:
    reopened(tmp_path)
    with pytest.raises(StorageError, match="another process has it open"):
        reopened(tmp_path)


def test_only_a_failed_lock_is_blamed_on_another_process() -> None:
    def text(reason: str) -> str:
        return str(storage_error(f"IO error: {reason}", "cannot open", Path("/mnt/block"), lambda: None))

    assert "another process" in text("While lock file: /mnt/block/LOCK: Resource temporarily unavailable")
    assert "another process" not in text("While open a file for appending: /mnt/block/LOG: Permission denied")


async def test_a_write_that_rocksdb_would_delay_is_rejected_instead(tmp_path: Path) -> None:
    """R94: the binding holds the GIL while a write waits."""
    database = RocksDatabase(tmp_path, LIMITS)
    database.rdict.set_options({"level0_file_num_compaction_trigger": "2", "level0_stop_writes_trigger": "2"})
    database.rdict.set_options({"write_buffer_size": "65536", "max_write_buffer_number": "2"})
    value = os.urandom(1 << 20)
    stalled = next(number for number in range(1000) if not database.write([(key(number), value)]))
    assert (database.get(key(stalled - 1)), database.get(key(stalled))) == (value, None)
    database.close()


async def test_the_event_loop_runs_while_rocksdb_flushes(tmp_path: Path) -> None:
    """R94: if the binding held the GIL, no flush could ever be seen in progress."""
    database = RocksDatabase(tmp_path, Limits())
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
