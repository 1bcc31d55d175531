"""A database that falls behind slows writes down, but neither stops reads nor lets memory grow (R94)."""

from __future__ import annotations

import random
from typing import Any

import pytest

from kvnode.server.replica.disk_space import DiskSpace
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.log import pending_rows
from kvnode.server.storage.log.files import SEGMENTS
from kvnode.server.storage.log.pending_rows import PendingRows, merge_newer
from kvnode.server.storage.log.records import BLOCK_BYTES
from kvnode.server.storage.logged_rows import LoggedRows
from kvnode.server.storage.memory import MemoryEngine
from kvnode.server.storage.row_codec import with_checksum
from scripts.harness.power_cuts.disk import SimDisk
from scripts.harness.power_cuts.run import start_log
from scripts.harness.power_cuts.scheduler import Scheduler

SEGMENT_RECORDS = 10


class Bench:
    """The log on a simulated disk, with segments of ten small records."""

    def __init__(self, crashed: SimDisk | None = None) -> None:
        disk: Any = crashed or SimDisk(random.Random(0))
        loop: Any = Scheduler(random.Random(0))
        log, recovery = start_log(disk, SEGMENT_RECORDS * BLOCK_BYTES, 1, disk.save_progress, may_resume=True)
        self.disk = disk
        self.database, self.loop = disk.database, loop
        self.rows = LoggedRows(
            log, disk.database, loop, loop.syncer, loop.flusher, pytest.fail, disk.save_progress, 4096
        )
        self.rows.resume(recovery)
        self.acknowledged: list[bytes] = []

    def put(self, key: bytes, row: bytes = b"row") -> None:
        self.rows.groups.add(key, row, True, lambda: self.acknowledged.append(key))
        self.run()

    def run(self) -> None:
        for _ in range(100):
            self.loop.step()


def test_a_stalled_database_makes_writes_overloaded_while_reads_go_on() -> None:
    bench = Bench()
    engine: Any = MemoryEngine(bench.loop.call_soon, pytest.fail)
    engine.groups = bench.rows.groups
    bench.database.is_stalled = True
    keys = [b"%02d" % number for number in range(40)]
    for key in keys:
        bench.put(key)
    assert bench.acknowledged == keys[: SEGMENT_RECORDS * 5 // 2 - 1]  # The log begins with an empty record.
    assert DiskSpace(engine).is_write_stalled
    assert [key for key, _ in bench.rows.scan(b"0", b"9", False, lambda key, row: row)] == bench.acknowledged
    assert bench.rows.get(keys[0]) == with_checksum(keys[0], b"row")
    bench.database.is_stalled = False
    bench.run()
    assert bench.acknowledged == keys
    assert not DiskSpace(engine).is_write_stalled


def test_a_power_cut_at_any_write_loses_nothing_while_the_segments_are_emptied() -> None:
    bench = Bench()
    cuts: list[tuple[SimDisk, list[bytes]]] = []
    for number in range(3 * SEGMENT_RECORDS):
        bench.put(b"old", b"secret" if number < 3 * SEGMENT_RECORDS - 1 else b"row")
    bench.rows.checkpoint(lambda: None)
    bench.run()
    bench.disk.on_write = lambda: cuts.append((bench.disk.crashed(is_power_cut=True), list(bench.acknowledged)))
    bench.rows.log.is_erasing = True
    for key in (b"first", b"second"):
        bench.rows.checkpoint(lambda: None)
        bench.put(key)
    assert [name for name, content in bench.disk.log_files().items() if b"secret" in content] == []
    for disk, acknowledged in cuts:
        rows = Bench(disk).rows
        assert [key for key in acknowledged if rows.get(key) != with_checksum(key, b"row")] == []


def test_only_the_last_version_of_a_row_reaches_the_database() -> None:
    bench, done = Bench(), []
    for number in range(5):
        bench.put(b"key", b"%d" % number)
    assert bench.database.get(b"key") is None
    bench.rows.checkpoint(lambda: done.append(bench.database.after_crash(SimDisk(random.Random(0))).get(b"key")))
    bench.run()
    assert done == [with_checksum(b"key", b"4")]


@pytest.mark.patches
def test_snapshots_of_pending_rows_are_sorted_and_do_not_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_rows, "UNSORTED_MAX", 16)
    monkeypatch.setattr(pending_rows, "_INSERTED_MAX", 4)
    monkeypatch.setattr(pending_rows, "_RUNS_MAX", 2)
    rng, pending, model, snapshots = random.Random(0), PendingRows(), {}, []
    for step in range(150):
        if step < 100:
            rows = {rng.randbytes(1): rng.choice((None, rng.randbytes(3))) for _ in range(rng.randrange(12))}
            pending.update(rows)
            model.update({key: row and with_checksum(key, row) for key, row in rows.items()})
        else:
            items = pending.first(5, 7)
            assert items == sorted(model.items())[: len(items)]
            pending.drop(len(items))
            model = dict(sorted(model.items())[len(items) :])
        if rng.random() < 0.4:
            start, end = sorted((rng.randbytes(1), rng.randbytes(1)))
            expected = sorted(item for item in model.items() if start <= item[0] < end)
            snapshots.append((pending.snapshot(start, end) or (), expected))
    assert [list(snapshot) for snapshot, _ in snapshots] == [expected for _, expected in snapshots]


def test_an_overlay_prefers_the_newer_row() -> None:
    newer, older = {b"a": b"1", b"c": None, b"e": b"1", b"f": b"1"}, {b"b": b"0", b"c": b"0", b"d": b"0"}
    assert list(merge_newer(iter(newer.items()), iter(older.items()))) == sorted((older | newer).items())


@pytest.mark.parametrize("count", [SEGMENT_RECORDS // 2, 2 * SEGMENT_RECORDS])
def test_a_resumed_log_serves_its_rows_before_a_checkpoint_and_keeps_them_through_the_next_crash(count: int) -> None:
    """R93. With the larger count, each crash interrupts a checkpoint."""
    bench, keys = Bench(), [b"%02d" % number for number in range(count + 2)]
    for some in (keys[:count], keys[count:]):
        bench.database.is_stalled = True
        for key in some:
            bench.put(key)
        assert bench.acknowledged == some
        bench = Bench(bench.disk.crashed(is_power_cut=True))
    assert list(filter(bench.database.get, keys)) == []
    assert list(filter(bench.rows.get, keys)) == keys
    bench.rows.checkpoint(lambda: None)
    bench.run()
    assert list(filter(bench.database.get, keys)) == keys


def test_an_outdated_log_is_refused_although_it_has_a_record_with_the_number_of_the_start() -> None:
    """R118. A power cut removes that record after the copy is taken."""
    bench = Bench()
    crashed = bench.disk.crashed(is_power_cut=True)
    bench.rows.log.append({b"unsynced": b"row"}, False)
    Bench(crashed).put(b"acknowledged")
    with pytest.raises(DamagedRow, match="record 2 is unreadable"):
        Bench(crashed.with_log(bench.disk.log_files()))


def test_a_record_that_follows_a_torn_one_never_comes_back() -> None:
    """R93."""
    bench = Bench()
    for key in (b"torn", b"later"):
        bench.rows.log.append({key: b"row"}, False)
    bench.disk.open(SEGMENTS[0]).write(b"torn", b"", BLOCK_BYTES, BLOCK_BYTES)
    for _ in range(2):
        bench = Bench(bench.disk.crashed(is_power_cut=False))
        assert bench.rows.get(b"later") is None


def test_a_record_whose_sync_failed_leaves_no_hole_in_a_resumed_log() -> None:
    """R45, R93."""
    bench = Bench()
    bench.put(b"before")
    bench.rows.log.append({b"failed": b"row"}, False)
    bench = Bench(bench.disk.after_failed_sync())
    bench.put(b"after")
    bench = Bench(bench.disk.crashed(is_power_cut=True))
    keys = [b"before", b"failed", b"after"]
    assert list(filter(bench.rows.get, keys)) == keys


def test_background_writes_wait_long_before_the_log_is_full() -> None:
    bench = Bench()
    bench.database.is_stalled = True
    count = 0
    while bench.rows.groups.has_spare_room:
        bench.put(b"%02d" % count)
        count += 1
        assert count <= 2 * SEGMENT_RECORDS
    for number in range(SEGMENT_RECORDS - 1):  # what is left for clients
        bench.put(b"client %d" % number)
    assert len(bench.acknowledged) == count + SEGMENT_RECORDS - 1
    bench.database.is_stalled = False
    bench.run()
    assert bench.rows.groups.has_spare_room


def test_the_disk_is_probed_only_while_a_write_waits_for_room() -> None:
    bench = Bench()
    groups = bench.rows.groups
    bench.database.is_stalled = True
    for number in range(3 * SEGMENT_RECORDS):
        assert groups.probe_count == 0 or len(bench.acknowledged) < number
        bench.put(b"%02d" % number)
    assert groups.probe_count > 1
    bench.database.is_stalled = False
    bench.run()
    bench.run()
    count = groups.probe_count
    bench.run()
    assert groups.probe_count == count
