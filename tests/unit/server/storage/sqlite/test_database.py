"""The SQLite database behaves like a sorted dictionary, and bounds its journal and its file (R68, R94, R115)."""

from __future__ import annotations

import asyncio
import random
import sqlite3
import threading
import time
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest
from support.crash_copies import copy_live
from unit.server.storage.builders import LIMITS, key
from unit.server.storage.directories import overwrite

from kvnode.core.hint_queue import HintQueues
from kvnode.server.coordinator.hints.store import HintStore
from kvnode.server.storage import name_codec
from kvnode.server.storage.disk import DiskEngine
from kvnode.server.storage.errors import DamagedRow, SnapshotLost, StorageError
from kvnode.server.storage.log.records import CHECKPOINT_KEY
from kvnode.server.storage.name_index import STATE_KEY
from kvnode.server.storage.sqlite import database as sqlite_database
from kvnode.server.storage.sqlite import files, free_space, states
from kvnode.server.storage.sqlite import writer as sqlite_writer
from kvnode.server.storage.sqlite.backend import BACKEND
from kvnode.server.storage.sqlite.database import SqliteDatabase
from kvnode.server.storage.sqlite.files import DATABASE, JOURNAL, journal_bytes
from kvnode.server.storage.sqlite.writer import Writer

END = b"\xff"


@pytest.fixture
def database(tmp_path):
    with closing(SqliteDatabase(tmp_path / "rows", LIMITS)) as opened:
        yield opened


def store(database, items):
    assert database.write(list(items), has_index=False)
    database.flush()


def compact(database):
    database.compact(b"", b"\xff" * 4, False, lambda: False)


async def checkpoint(engine):
    engine.checkpoint((done := asyncio.Event()).set)
    await done.wait()


def wait_until(condition):
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.001)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_any_history_reads_like_a_dictionary(tmp_path, seed):
    rng, model, frozen = random.Random(seed), {}, []
    names = sorted(key(number, number % 3) + b"x" * rng.choice((0, 0, 0, 1000)) for number in range(600))
    database = SqliteDatabase(tmp_path, LIMITS)
    for _ in range(60):
        first, removed_share = rng.randrange(600), rng.choice((0, 0.2, 1))
        items = [
            (name, None if rng.random() < removed_share else rng.randbytes(rng.choice((1, 50, 50, 900, 2999, 9000))))
            for name in names[first : first + rng.choice((1, 30, 300)) : rng.choice((1, 3))]
        ]
        while not database.write(items, has_index=False):
            database.flush()
        model |= items
        expected = sorted(item for item in model.items() if item[1] is not None)
        action = rng.choice(("flush", "flush", "compact", "freeze", "reopen", "none"))
        if action in ("flush", "reopen"):
            database.flush()
        if action == "compact":
            compact(database)
        elif action == "freeze":
            frozen = [(database.freeze(END), expected)]
        elif action == "reopen":
            database.close()
            database, frozen = SqliteDatabase(tmp_path, LIMITS), []
        start, end = sorted(rng.sample(names, 2))
        within = [item for item in expected if start <= item[0] < end]
        assert list(database.scan(b"", END)) == expected
        assert list(database.scan(start, end, True)) == within[::-1]
        assert database.first_keys(start, end, False, 5) == [name for name, _ in within[:5]]
        assert database.has(start, end) == bool(within)
        assert [database.get(name) for name in names[::7]] == [model.get(name) for name in names[::7]]
        for rows_from, rows in frozen:
            assert list(rows_from(b"")) == rows
    database.close()


@pytest.mark.parametrize("is_flushed", [False, True])
def test_an_open_scan_keeps_its_rows_through_writes(database, is_flushed):
    rows = [(key(number), bytes(2000)) for number in range(6)]
    store(database, rows[::2])
    database.write(rows[1::2], has_index=False)
    scan = database.scan(b"", END)
    first = next(scan)
    database.write([(key(2), None), (key(3), b"new"), (key(4), b"new"), (key(9), b"new")], has_index=False)
    if is_flushed:
        database.flush()
    assert [first, *scan] == rows


@pytest.mark.parametrize("step", ["sync", "copy_journal"])
def test_reads_and_writes_continue_while_a_flush_waits_for_the_disk(database, monkeypatch, step):
    """R94."""
    store(database, [(key(0), b"stored")])
    database.write([(key(1), b"flushing")], has_index=False)
    is_waiting, may_continue, real = threading.Event(), threading.Event(), getattr(Writer, step)

    def stalled(writer, *mode):
        is_waiting.set()
        may_continue.wait(60)
        return real(writer, *mode)

    monkeypatch.setattr(Writer, step, stalled)
    (flush := threading.Thread(target=database.flush)).start()
    is_waiting.wait(60)
    assert database.write([(key(2), b"buffered")], has_index=False)
    seen = [database.get(key(number)) for number in range(3)], [row for _, row in database.scan(b"", END)]
    assert flush.is_alive()
    may_continue.set()
    flush.join()
    assert seen == ([b"stored", b"flushing", b"buffered"],) * 2


def test_a_full_buffer_rejects_writes_until_it_has_flushed_itself(database):
    database.write([(key(0), bytes(LIMITS.write_buffer_bytes))])
    assert not database.write([(key(1), b"row")])
    wait_until(lambda: database.write([(key(1), b"row")]))
    assert len(database.get(key(0))) == LIMITS.write_buffer_bytes


@pytest.mark.slow
def test_a_flush_of_scattered_rows_commits_in_key_order_with_a_bounded_journal(tmp_path, monkeypatch):
    """R68, R93: each of these rows is on a page of its own, so one transaction would need 12 MiB."""
    roomy = replace(LIMITS, write_buffer_bytes=32 << 20)
    with closing(SqliteDatabase(tmp_path / "rows", roomy)) as database:
        store(database, [(key(number), bytes(2500 if number % 2 else 1)) for number in range(6000)])
    sizes, copies, sync = [], [], Writer.sync

    def observed(writer):
        sync(writer)
        sizes.append(journal_bytes(tmp_path / "rows"))
        copies.append(copy_live(tmp_path / "rows", tmp_path / f"crash{len(copies)}"))

    with closing(SqliteDatabase(tmp_path / "rows", LIMITS)) as database, monkeypatch.context() as patch:
        patch.setattr(Writer, "sync", observed)
        store(database, [(key(number), b"new") for number in range(0, 6000, 2)])
        assert max(sizes) <= database.measure(True).footprint.compaction_bytes
    with closing(SqliteDatabase(copies[0], LIMITS)) as crashed:
        is_new = [crashed.get(key(number)) == b"new" for number in range(0, 6000, 2)]
    assert is_new == sorted(is_new, reverse=True)
    assert 0 < sum(is_new) < 3000


@pytest.mark.parametrize(("row_bytes", "kept_step"), [(200, 3), (200, 5000), (20_000, 10)])
def test_a_compaction_returns_the_space_of_removed_rows(database, tmp_path, row_bytes, kept_step):
    numbers = range(600_000 // row_bytes)
    store(database, [(key(number), bytes(row_bytes)) for number in numbers])
    store(database, [(key(number), None) for number in numbers if number % kept_step])
    before_bytes = (tmp_path / "rows" / DATABASE).stat().st_size
    compact(database)
    assert (tmp_path / "rows" / DATABASE).stat().st_size < before_bytes / 2
    assert [name for name, _ in database.scan(b"", END)] == [key(number) for number in numbers[::kept_step]]


def test_removed_rows_leave_no_empty_blocks_to_search(database):
    store(database, [(key(number), bytes(1000)) for number in range(600)])
    for first in range(0, 600, 50):
        store(database, [(key(number), None) for number in range(first, first + 50)])
    assert database._writer._execute("SELECT count(*) FROM blocks").fetchone() == (1,)


@pytest.mark.slow
def test_a_snapshot_fills_the_journal_until_it_is_dropped(database, tmp_path, monkeypatch):
    """R115."""
    monkeypatch.setattr(sqlite_database, "JOURNAL_BYTES_MAX", 500_000)
    snapshot, idle_bytes = database.freeze(END), database.measure(True).needs_bytes
    store(database, [(key(0), bytes(400_000))])
    assert not database.measure(True).footprint.is_journal_full
    store(database, [(key(1), bytes(400_000))])
    use = database.measure(True)
    assert use.footprint.is_journal_full
    assert use.unfinished_bytes == 0, "a pinned journal does not count as free space"
    assert use.needs_bytes >= idle_bytes + 2 * 800_000, "the file must be able to take the journal's pages"
    assert list(snapshot(b"")) == []
    del snapshot
    wait_until(lambda: not database.measure(True).footprint.is_journal_full)
    assert (tmp_path / "rows" / JOURNAL).stat().st_size == 0


@pytest.mark.slow
def test_a_flush_on_a_full_disk_waits_until_the_snapshot_is_dropped(database, tmp_path, monkeypatch):
    """R68: the next transaction would extend the journal, and find no space."""
    snapshots = [database.freeze(END)]
    monkeypatch.setattr(sqlite_database, "free_bytes", lambda path: snapshots.clear() or 0)
    store(database, [(key(0), b"row")])
    assert journal_bytes(tmp_path / "rows") == 0


async def test_loading_stored_hints_does_not_pin_the_journal(tmp_path):
    """Loading can take a minute, and the node could not end it for lack of space as it ends a backup."""
    engine = DiskEngine.open(tmp_path, LIMITS, pytest.fail, asyncio.get_running_loop(), backend=BACKEND)
    hints, queues = HintStore(["a", "b"], engine), HintQueues([1], 1 << 20, 1 << 10)
    for number in range(300):
        hints.put(1, key(number), 1000)
    await checkpoint(engine)
    hints.begin_loading()
    hints.load(queues, lambda name: True)
    await checkpoint(engine)
    pinned_bytes, was_loading = journal_bytes(tmp_path), hints.is_loading
    hints.load(queues, lambda name: True)
    await engine.close()
    assert was_loading
    assert pinned_bytes == 0
    assert queues.total == 300


def test_a_write_that_finds_no_space_is_final_but_is_not_called_damage(database):
    """R45."""
    database._writer._execute("PRAGMA max_page_count = 1")
    with pytest.raises(StorageError, match="cannot be flushed: database or disk is full") as raised:
        store(database, [(key(0), bytes(50_000))])
    assert not isinstance(raised.value, DamagedRow)
    with pytest.raises(StorageError, match="disk is full"):
        database.write([(key(1), b"row")])


@pytest.mark.parametrize("step", ["stat", "connect"])
def test_a_passing_error_of_a_measurement_does_not_stop_writes(database, tmp_path, monkeypatch, step):
    with pytest.raises(sqlite3.OperationalError) as cannot_open:
        files.connect(tmp_path / "absent", files.READING)
    database._stamp = database._stamp._replace(changed_ns=0)  # as after a `touch`
    with monkeypatch.context() as patch:
        if step == "stat":
            patch.setattr(files.Stamp, "of", Mock(side_effect=OSError("out of memory")))
        else:
            patch.setattr(files, "connect", Mock(side_effect=cannot_open.value))
        database.measure(True)
    store(database, [(key(0), b"row")])
    assert database.get(key(0)) == b"row"


def test_a_measurement_that_finds_the_file_removed_stops_writes(database, tmp_path):
    (tmp_path / "rows" / DATABASE).unlink()
    with pytest.raises(FileNotFoundError):
        database.measure(True)
    with pytest.raises(DamagedRow, match="was removed"):
        database.write([(key(0), b"row")])


def test_a_directory_may_have_any_name(tmp_path):
    """SQLite gets the path as a URI."""
    with closing(SqliteDatabase(tmp_path / "a b?mode=ro#%41 é", LIMITS)) as database:
        store(database, [(key(0), b"row")])
    assert [path.name for path in tmp_path.glob("*/*")] == [DATABASE]


def test_a_version_of_sqlite_that_cannot_join_blobs_stores_the_same_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_writer, "can_join_blobs", lambda connection: False)
    rows = [(key(number), bytes(1000)) for number in range(20)]
    with closing(SqliteDatabase(tmp_path, LIMITS)) as database:
        store(database, rows[::2])
        store(database, rows[1::2])
        assert list(database.scan(b"", END)) == rows


# -- The name index


def store_checkpoint(database, items):
    assert database.write([*items, (CHECKPOINT_KEY, b"position")])
    database.flush()


def indexed(database):
    return name_codec.row_keys(database.first_keys(name_codec.PREFIX, name_codec.END, False, 100))


def test_a_flush_writes_index_entries_only_for_new_and_removed_rows(database, monkeypatch):
    store_checkpoint(database, [(key(0), b"row"), (key(1), b"row")])
    applied, apply = {}, Writer.apply
    monkeypatch.setattr(Writer, "apply", lambda writer, items: applied.update(items) or apply(writer, items))
    store_checkpoint(database, [(key(0), b"new"), (key(1), None), (key(2), b"new")])
    assert [name for name in applied if name.startswith(name_codec.PREFIX)] == name_codec.entries([key(1), key(2)])
    assert indexed(database) == [key(0), key(2)]


def test_the_first_checkpoint_adds_the_entry_of_a_row_that_a_crash_kept_without_it(database):
    store(database, [(key(0), b"row")])
    store_checkpoint(database, [(key(0), b"row")])
    assert indexed(database) == [key(0)]


def test_a_build_of_the_index_adds_the_entry_of_an_old_row(database):
    store(database, [(key(0), b"row"), (CHECKPOINT_KEY, b"position")])
    store_checkpoint(database, [(*name_codec.entries([key(0)]), b""), (STATE_KEY, b"cursor")])
    assert indexed(database) == [key(0)]


# -- Free space


@pytest.mark.slow
@pytest.mark.parametrize("has_free_pages", [False, True])
def test_a_compaction_searches_only_short_lists_and_needs_only_a_bounded_journal(
    database, tmp_path, monkeypatch, has_free_pages
):
    """R68. Release 0.9 put the pages of removed rows on the free list at once. Here, all other rows must move."""
    monkeypatch.setattr(free_space, "FREE_PAGES_MAX", 500)
    rows = [(key(number), bytes([number]) * 200_000) for number in range(80)]
    store(database, rows)
    store(database, [(name, None) for name, _ in rows[:40]])
    writer, searched, journals, sizes = database._writer, [], [], []
    if has_free_pages:
        writer._execute("DELETE FROM large_rows WHERE id <= 40")
    shrink, before_bytes = writer.shrink, writer.size_bytes()

    def observed():
        (free_pages,) = writer._execute("PRAGMA freelist_count").fetchone()
        sizes.append(writer.size_bytes())
        has_progressed = shrink()
        if writer.size_bytes() < sizes[-1]:
            searched.append(free_pages)
        journals.append(journal_bytes(tmp_path / "rows"))
        return has_progressed

    monkeypatch.setattr(writer, "shrink", observed)
    compact(database)
    assert max(searched) <= 500
    assert max(journals) <= database.measure(True).footprint.compaction_bytes
    assert max(sizes) == before_bytes
    assert (tmp_path / "rows" / DATABASE).stat().st_size < 0.51 * before_bytes
    assert list(database.scan(b"", END)) == rows[40:]


@pytest.mark.parametrize("row_bytes", [800, 40_000])
def test_new_rows_reuse_the_space_of_removed_ones_without_a_compaction(database, row_bytes):
    store(database, [(key(number), bytes(40_000)) for number in range(10)])
    store(database, [(key(number), None) for number in range(10)])
    store(database, [(key(number), bytes(row_bytes)) for number in range(400_000 // row_bytes)])
    assert database.measure(True).footprint.rows_bytes < 1.5 * 400_000


@pytest.mark.slow
@pytest.mark.parametrize("row_bytes", [2000, 200_000])
def test_removals_and_a_compaction_free_a_full_disk_within_the_working_space(
    database, tmp_path, monkeypatch, row_bytes
):
    """R68. The disk has room only for the journal, which is smaller than the removed rows."""

    def used_bytes():
        return sum(file.stat().st_size for file in tmp_path.glob("rows/*"))

    rows = [(key(number), bytes(row_bytes)) for number in range(16_000_000 // row_bytes)]
    store(database, rows)
    full_bytes, peaks, sync = used_bytes(), [], Writer.sync
    disk_bytes = full_bytes + database.measure(True).footprint.compaction_bytes
    monkeypatch.setattr(sqlite_database, "free_bytes", lambda path: disk_bytes - used_bytes())
    monkeypatch.setattr(Writer, "sync", lambda writer: (sync(writer), peaks.append(used_bytes())))
    store(database, [(name, None) for name, _ in rows[::2]])
    compact(database)
    assert max(peaks) <= disk_bytes
    assert used_bytes() < 0.6 * full_bytes
    assert list(database.scan(b"", END)) == rows[1::2]


def test_a_damaged_marker_does_not_delete_a_live_row(database):
    store(database, [(key(number), bytes(5000)) for number in range(2)])
    store(database, [(key(0), None)])
    assert database._writer._execute("UPDATE large_rows SET id = -2 WHERE id = -1").rowcount == 1
    compact(database)
    assert database.get(key(1)) == bytes(5000)


# -- The copies of snapshots


def version(number):
    """Return rows that take more than a write buffer."""
    return [(key(at), bytes([number]) * 2500) for at in range(600)]


@pytest.fixture
def snapshots(database, monkeypatch):
    monkeypatch.setattr(sqlite_database, "COPY_WAIT_S", 60)
    store(database, version(0))
    return [database.freeze(END)]


@pytest.mark.slow
def test_a_long_snapshot_moves_to_a_copy_that_is_removed_with_it(database, snapshots, tmp_path):
    """R68."""
    for number in (1, 2):
        store(database, version(number))
        assert journal_bytes(tmp_path / "rows") == 0
    (copy,) = tmp_path.glob("rows/*.tmp")
    assert list(snapshots.pop()(b"")) == version(0)
    wait_until(lambda: not copy.exists())


@pytest.mark.slow
def test_flushes_continue_while_a_copy_is_stalled(database, snapshots, monkeypatch):
    may_continue, write = threading.Event(), states.Copy._write
    monkeypatch.setattr(states.Copy, "_write", lambda copy: (may_continue.wait(60), write(copy)))
    for number, wait_s in ((1, 0.01), (2, 600)):  # Only the first flush waits.
        monkeypatch.setattr(sqlite_database, "COPY_WAIT_S", wait_s)
        store(database, version(number))
    (copy,) = database._copies
    assert not copy.has_ended.is_set()
    may_continue.set()
    assert copy.has_ended.wait(60)
    assert list(snapshots[0](b"")) == version(0)


@pytest.mark.slow
def test_an_unwritten_copy_takes_no_space_from_writes(database, snapshots, monkeypatch):
    before, during, write = database.measure(True), [], states.Copy._write

    def observed(copy):
        wait_until(lambda: copy in database._copies)
        during.append(database.measure(True).needs_bytes)
        write(copy)

    monkeypatch.setattr(states.Copy, "_write", observed)
    store(database, version(1))
    assert during == [before.needs_bytes]


@pytest.mark.slow
def test_a_snapshot_stays_in_the_journal_if_its_copy_would_take_the_reserve(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_database, "free_bytes", lambda path: 10**9 + 10**6)
    with closing(SqliteDatabase(tmp_path, replace(LIMITS, disk_reserve_bytes=10**9))) as database:
        store(database, version(0))
        snapshot = database.freeze(END)
        store(database, version(1))
        assert list(tmp_path.glob("*.tmp")) == []
        assert database.measure(True).footprint.snapshot_copies == 0
        assert list(snapshot(b"")) == version(0)


@pytest.mark.slow
@pytest.mark.parametrize(("room_share", "is_copied"), [(0.7, False), (1.1, True)])
def test_a_copy_whose_room_another_node_takes_keeps_the_reserve_and_the_snapshot(
    tmp_path, monkeypatch, caplog, room_share, is_copied
):
    """R68. Once the copy has begun, the disk has only `room_share` of its size and a write buffer to spare."""
    copy = tmp_path / "snapshot-1.tmp"
    reserve_bytes = 10**9
    spare = []

    def free_bytes(path):
        if not copy.exists():
            return 2 * reserve_bytes
        spare.append(room_bytes - copy.stat().st_size)
        return reserve_bytes + spare[-1]

    monkeypatch.setattr(sqlite_database, "COPY_WAIT_S", 60)
    monkeypatch.setattr(sqlite_database, "free_bytes", free_bytes)
    with closing(SqliteDatabase(tmp_path, replace(LIMITS, disk_reserve_bytes=reserve_bytes))) as database:
        store(database, version(0))
        room_bytes = room_share * database.measure(True).footprint.rows_bytes + LIMITS.write_buffer_bytes
        snapshot = database.freeze(END)
        store(database, version(1))
        assert list(snapshot(b"")) == version(0)
        assert min(spare) > 0
        assert copy.exists() == is_copied
        assert database.measure(True).footprint.snapshot_copies == 1
        assert ("the disk has no room for it" in caplog.text) != is_copied
        del snapshot
        store(database, version(2))
        assert journal_bytes(tmp_path) == 0


@pytest.mark.slow
def test_a_damaged_copy_fails_only_its_snapshot(database, snapshots, tmp_path):
    copy = tmp_path / "rows" / "snapshot-1.tmp"
    store(database, version(1))
    overwrite(copy, copy.stat().st_size // 2, 10_000)
    with pytest.raises(SnapshotLost, match="is damaged"):
        list(snapshots[0](b""))
    store(database, version(2))
    assert list(database.scan(b"", END)) == version(2)
    assert journal_bytes(tmp_path / "rows") == 0


def test_a_start_removes_the_copies_of_a_killed_node(tmp_path):
    (tmp_path / "segment-0.wal.new").touch()
    (tmp_path / "snapshot-7.tmp").touch()
    SqliteDatabase(tmp_path, LIMITS).close()
    assert [file.name for file in tmp_path.iterdir()] == [DATABASE]
