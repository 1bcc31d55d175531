"""The write-ahead log check accepts healthy logs with rows of any size, and detects corruption that RocksDB ignores."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from rocksdict import Rdict, WriteBatch
from support.crash_copies import copy_live

from kvnode.config import Limits
from kvnode.server.migration.rocksdb_log import check_logs, torn_tail
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.rocksdb.options import database_options

BLOCK_BYTES = 32 * 1024
RECORD_BYTES = 7
PUT_BYTES = 12 + 1 + 1 + 8 + 3  # Batch header, type, key length, key, and the length of a value of 16 KiB or more.
LONG_BYTES = 1 << 14
LIMITS = Limits(write_buffer_bytes=64 << 20, block_cache_bytes=1 << 20)
FEW = settings(max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])


class Written:
    """A database that a test writes batch by batch, and can copy in the state that a crash would leave."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.rows = 0
        self._database = Rdict(str(folder), database_options(LIMITS))

    def write(self, *value_bytes: int) -> None:
        batch = WriteBatch(raw_mode=True)
        for size in value_bytes:
            batch.put(b"%08d" % self.rows, bytes(size))
            self.rows += 1
        self._database.write(batch)

    def fill(self, left: int) -> None:
        """Write a row that ends `left` bytes before the end of a block."""
        at = self.log.stat().st_size % BLOCK_BYTES
        room = BLOCK_BYTES - at - left - RECORD_BYTES - PUT_BYTES
        self.write(room if room >= LONG_BYTES else room + BLOCK_BYTES - RECORD_BYTES)

    @property
    def log(self) -> Path:
        return max(self.folder.glob("*.log"))

    def crashed(self, target: Path) -> Path:
        self._database.flush_wal(True)
        return copy_live(self.folder, target)

    def close(self) -> None:
        self._database.close()


def recovered(folder: Path) -> int:
    """Open the database with RocksDB's own recovery, check that its rows have no gaps, and return their number."""
    database = Rdict(str(folder), database_options(LIMITS))
    keys = list(database.keys())
    database.close()
    assert keys == [b"%08d" % number for number in range(len(keys))]
    return len(keys)


def checked_and_recovered(folder: Path) -> int:
    """Check the logs and then recover the database, as a starting node does."""
    check_logs(folder)
    return recovered(folder)


@pytest.fixture
def fresh(tmp_path: Path) -> Callable[[], Path]:
    """A function that returns a new, unused path on each call."""
    made = iter(range(10_000))
    return lambda: tmp_path / str(next(made))


@pytest.mark.slow
def test_a_healthy_log_passes_at_any_block_alignment(fresh: Callable[[], Path]) -> None:
    """R46: with 7 to 18 bytes left in a block, the next batch's header is split across two fragments."""
    written = Written(fresh())
    for left in range(48):
        written.write(300)
        written.fill(left)
        assert -written.log.stat().st_size % BLOCK_BYTES == left
        copy = written.crashed(fresh())
        check_logs(copy)
        shutil.rmtree(copy)
    copy = written.crashed(fresh())
    written.close()
    assert recovered(copy) == written.rows


@pytest.mark.parametrize("left", [6, 7, 8, 12, 18, 19, 40])
def test_a_torn_batch_does_not_count_when_the_next_log_begins(left: int, fresh: Callable[[], Path]) -> None:
    """R46: RocksDB reuses its sequence number for the first batch after the recovery."""
    before = Written(fresh())
    before.write(300)
    before.fill(left)
    before.write(900)
    crash = before.crashed(fresh())
    before.close()
    torn = next(crash.glob("*.log"))
    os.truncate(torn, torn.stat().st_size - 5)  # This tears the batch's LAST fragment, or its only one.
    kept = torn.read_bytes()
    after = Written(crash)
    after.write(100)
    copy = after.crashed(fresh())
    after.close()
    (copy / torn.name).write_bytes(kept)  # Simulate a crash before the old log was deleted.
    assert len(list(copy.glob("*.log"))) == 2
    check_logs(copy)


@pytest.mark.slow
@FEW
@given(
    batches=st.lists(
        st.integers(0, 30) | st.lists(st.integers(0, 400) | st.integers(0, 70_000), min_size=1, max_size=4),
        min_size=2,
        max_size=30,
    ),
    kept=st.floats(0, 1),
)
def test_a_log_truncated_anywhere_passes_and_the_earlier_rows_are_recovered(
    batches: list[int | list[int]], kept: float, fresh: Callable[[], Path]
) -> None:
    """R46: a torn tail is not corruption. An integer batch is a row that leaves that many bytes free in its block."""
    written = Written(fresh())
    for batch in batches:
        if isinstance(batch, int):
            written.fill(batch)
        else:
            written.write(*batch)
    whole = written.crashed(fresh())
    log = whole / written.log.name
    written.close()
    check_logs(whole)
    torn = Path(shutil.copytree(whole, fresh()))
    os.truncate(torn / log.name, round(log.stat().st_size * kept))
    check_logs(torn)
    assert recovered(torn) <= recovered(whole) == written.rows


@pytest.mark.slow
@FEW
@given(sizes=st.lists(st.integers(0, 70_000), min_size=2, max_size=20), data=st.data())
def test_a_truncated_log_is_refused_if_a_newer_log_follows(
    sizes: list[int], data: st.DataObject, fresh: Callable[[], Path]
) -> None:
    """R46: RocksDB itself would silently continue with the newer log."""
    written = Written(fresh())
    ends = [0]
    for size in sizes:
        written.write(size)
        ends.append(written.log.stat().st_size)
    older = written.crashed(fresh()) / written.log.name
    written.close()
    restarted = Written(written.folder)
    restarted.write(10)
    both = restarted.crashed(fresh())
    restarted.close()
    shutil.copy(older, both)
    check_logs(both)
    os.truncate(both / older.name, data.draw(st.integers(ends[1], ends[-1] - 1)))
    with pytest.raises(DamagedRow, match="is damaged at byte"):
        check_logs(both)


@pytest.mark.parametrize("record", [0, 30, 59])
def test_a_flipped_bit_in_a_record_header_is_never_taken_for_a_torn_tail(
    record: int, fresh: Callable[[], Path]
) -> None:
    """R46: this covers lengths that point past the end of the file, and the record types of recycled logs.

    RocksDB alone would drop this record and all later ones, or hang.
    """
    written = Written(fresh())
    for _ in range(60):
        written.write(20)
    whole = written.crashed(fresh())
    name = written.log.name
    written.close()
    data = (whole / name).read_bytes()
    at = record * (len(data) // 60)
    for byte in range(RECORD_BYTES):
        for bit in range(8):
            damaged = bytearray(data)
            damaged[at + byte] ^= 1 << bit
            (whole / name).write_bytes(damaged)
            with pytest.raises(DamagedRow, match="is damaged at byte"):
                checked_and_recovered(whole)


@pytest.mark.parametrize(
    ("holes", "may_have_lost", "rows"),
    [((9, 10), False, 3), ((9,), False, 3), ((4,), False, None), ((4,), True, 1)],
    ids=["zeros at the end", "a hole in the last batch", "an earlier hole", "an earlier hole with loss accepted"],
)
def test_a_power_cut_may_leave_unwritten_pages_in_the_last_batch(
    holes: tuple[int, ...], may_have_lost: bool, rows: int | None, fresh: Callable[[], Path]
) -> None:
    """R46, R48: RocksDB alone rejects all of these logs."""
    written = Written(fresh())
    for number in range(4):
        written._database[b"%08d" % number] = b"v" * 11_000
    crash = written.crashed(fresh())
    log = crash / written.log.name
    written.close()
    data = bytearray(log.read_bytes())
    for page in holes:
        data[page * 4096 : (page + 1) * 4096] = bytes(min(4096, len(data) - page * 4096))
    log.write_bytes(data)
    for path, size in torn_tail(crash, may_have_lost=may_have_lost).items():
        os.truncate(path, size)
    if rows is None:
        with pytest.raises(DamagedRow, match="checksum mismatch"):
            checked_and_recovered(crash)
    else:
        assert checked_and_recovered(crash) == rows
