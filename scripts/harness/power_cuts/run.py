"""A workload for the write-ahead log that checks recovery after every write (R45, R46, R48, R93, R118, R198, R199).

A run is a series of processes on one disk. Each ends in a power cut, a kill, or a clean stop after which an older
release writes to the database. At every write, copies of the disk also lose power or their process, and are recovered.
Recovery of a copy is in turn interrupted at each of its own writes. Some starts resume the log, as those on SQLite do.
In runs with such starts, one more copy fails a sync, is recovered, and then loses power.

Every recovery must succeed, and find the state after some whole number of updates. That number must include every
update that was acknowledged as synced and, if only the process was killed, every acknowledged update. A name index
that counts as complete must match the rows, and so must its headers (R252).

Other copies are damaged: the database goes back to an earlier flush, or the log loses its content, or goes back to
before the last start. Their recovery must either be refused or find every acknowledged update. Some processes record
no progress, like those of release 0.3.
"""

from __future__ import annotations

import random
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import patch

from kvclient.wire.values import BODY_HEADER_BYTES
from kvnode.core.model.record import EMPTY_KEY_STATE, entry_make
from kvnode.server.storage import logged_rows, name_codec, name_index
from kvnode.server.storage.database import Recovery
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.log import recovery as log_recovery
from kvnode.server.storage.log import writer as log_writer
from kvnode.server.storage.log.records import BLOCK_BYTES, CHECKPOINT_KEY, RESUMED_KEY, Checkpoint, Rows
from kvnode.server.storage.log.writer import LogWriter
from kvnode.server.storage.logged_rows import LoggedRows, SaveProgress
from kvnode.server.storage.row_codec import META_PREFIX, content, value_header, with_checksum
from scripts.harness.power_cuts.disk import SimDisk
from scripts.harness.power_cuts.scheduler import Scheduler

SEGMENT_BYTES = 6 * BLOCK_BYTES
PROCESSES = 4
_KEYS = [b"key%d" % number for number in range(12)]
_COUNT = b"key5 count"
"""Each update writes its number here. It sorts among the keys, so a checkpoint writes rows before and after it."""


class Violation(Exception):
    """The log lost, invented or refused data."""


def start_log(
    disk: Any, segment_bytes: int, salt: int, save: SaveProgress, *, may_resume: bool = False
) -> tuple[LogWriter, Recovery]:
    """Recover a simulated disk and open its log, as `DiskEngine.open` does. Raises DamagedRow."""
    checkpoint = Checkpoint.decode(disk.database.get(CHECKPOINT_KEY))
    resumed = Checkpoint.decode(disk.database.get(RESUMED_KEY), RESUMED_KEY)
    if resumed.precedes(disk.resumed):
        raise DamagedRow("the database lacks what the node wrote at its last start")
    rows, tail = log_recovery.recover(disk, checkpoint, disk.progress, "MANIFEST", resumed)
    recovery = Recovery(disk, checkpoint, rows, tail=tail if may_resume else None)
    return logged_rows.open_log(recovery, disk.database, salt, segment_bytes, save), recovery


def _as_row(noise: bytes) -> bytes | None:
    """Return a row of the same size as `noise`. It is a plain value if it has room for one, and so gets a header."""
    if len(noise) < 2 * BODY_HEADER_BYTES:
        return noise or None
    framing_bytes = len(content(EMPTY_KEY_STATE)) + 2
    body = noise[:BODY_HEADER_BYTES] + b"\0" + noise[BODY_HEADER_BYTES:-framing_bytes]
    return content(EMPTY_KEY_STATE._replace(overlay=entry_make(body, absent=False)))


def _left_in_log(recovery: Recovery) -> Rows:
    return recovery.rows if recovery.tail else {}


def _recovered_rows(disk: SimDisk, recovery: Recovery) -> dict[bytes, bytes]:
    logged = {key: row and with_checksum(key, row) for key, row in _left_in_log(recovery).items()}
    return {key: row for key, row in (disk.database.rows | logged).items() if row is not None}


class Run:
    """One seeded run."""

    def __init__(self, seed: int, crash_share: float = 0.7, resume_share: float = 0.5) -> None:
        """The shares are the probabilities that a process does not stop cleanly, and that a start may resume."""
        self._resume_share = resume_share
        self._resume_rng = random.Random(seed)
        self._crash_share = crash_share
        self.counts: Counter[str] = Counter()
        """How often each interesting event has occurred."""
        self._rng = random.Random(seed)
        self._states: list[dict[bytes, bytes]] = [{}]
        """The rows after each number of updates."""
        self._acknowledged = self._synced = 0
        self._is_recorded = True
        """False from a process that records no progress until the next one has started."""
        self._log_before_start: dict[str, bytes] = {}

    def run(self) -> None:
        """Run the workload. Raises Violation."""
        disk = SimDisk(self._rng)
        with (
            patch.object(logged_rows, "SLICE_ROWS", 4),
            patch.object(name_index, "STEP_ROWS", 5),
            patch.object(log_writer, "_GROWTH_BYTES", 2 * BLOCK_BYTES),
        ):
            for _ in range(PROCESSES):
                disk = self._process(disk)

    def _process(self, disk: Any) -> SimDisk:
        rng, loop = self._rng, Scheduler(self._rng)
        disk.on_write = partial(self._crash_copies, disk)
        self._log_before_start = disk.log_files()
        records_progress = rng.random() < 0.85
        save = disk.save_progress if records_progress else _ignore
        self._is_recorded &= records_progress
        log, recovery = self._recover(disk, self._acknowledged, save)
        self._is_recorded = records_progress
        self._acknowledged = self._synced = self._updates(_recovered_rows(disk, recovery), 0)
        del self._states[self._synced + 1 :]
        rows = LoggedRows(log, disk.database, loop, loop.syncer, loop.flusher, _fail, save, 4096)  # type: ignore[arg-type]
        rows.resume(recovery)
        if recovery.tail:
            self.counts["resumed checkpoints" if recovery.tail.needs_both_segments else "resumed segments"] += 1
        sync_share = rng.choice((0.1, 0.6, 1.0))
        for _ in range(rng.randrange(5, 50)):
            self._update(rows, rng.random() < sync_share)
            disk.database.is_stalled = rng.random() < 0.2
            scan = rows.scan(b"", META_PREFIX, False, lambda key, row: row)
            found = dict([next(scan, (b"", b""))])
            for _ in range(rng.randrange(10)):
                was_switching, acknowledged = rows._is_switching, self._acknowledged
                loop.step()
                self.counts["segment switches"] += was_switching and not rows._is_switching
                self._updates({key: row for key in (*_KEYS, _COUNT) if (row := rows.get(key))}, acknowledged)
            self._updates({key: row for key, row in (*found.items(), *scan) if key}, 0)
            self._list_or_build(rows)
            self.counts["waits for a checkpoint"] += rows._is_waiting
        disk.database.is_stalled = False
        if rng.random() < self._crash_share:
            if is_power_cut := rng.random() < 0.5:
                self._acknowledged = self._synced
            crashed: SimDisk = disk.crashed(is_power_cut=is_power_cut)
            return crashed
        while not rows.groups.is_idle:
            if not loop.step():
                raise Violation("a group never completed")
        rows.stop()
        while loop.step():
            pass
        rows.finish()
        self._check_damage(disk, disk.database.earlier)
        self._synced = self._acknowledged
        return self._run_older_release(disk.crashed(is_power_cut=True))

    def _list_or_build(self, rows: LoggedRows) -> None:
        headers: dict[bytes, bytes] = {}
        listed = rows.keys_by_name(b"", b"\xff", False, 100, headers)
        self.counts["headers"] += len(headers)
        if any(header != value_header(rows.get(key) or b"", 0) for key, header in headers.items()):
            raise Violation("a listed header differs from its row")
        if listed is None:
            rows.index.build_step()
            self.counts["index builds"] += rows.index.is_complete
        elif list(filter(rows.get, listed)) != sorted(filter(rows.get, (*_KEYS, _COUNT))):
            raise Violation("a listing by name differs from the rows")
        elif rows.keys_by_name(b"", b"\xff", False, 100) != listed:
            raise Violation("a listing through the name cache differs from one without it")

    def _update(self, rows: LoggedRows, sync: bool) -> None:
        """Submit a few rows. They join one group, and so must survive together or not at all."""
        rng, number = self._rng, len(self._states)
        sizes = rng.choices((0, 20, 700, 5000, 2 * SEGMENT_BYTES), (10, 40, 30, 10, 1), k=rng.randint(1, 3))
        changes = {rng.choice(_KEYS): _as_row(rng.randbytes(size)) for size in sizes} | {_COUNT: b"%d" % number}
        state = dict(self._states[-1])
        for key, row in changes.items():
            rows.groups.add(key, row, sync, partial(self._acknowledge, number, sync))
            state[key] = with_checksum(key, row) if row else b""
        self._states.append({key: row for key, row in state.items() if row})
        if rng.random() < 0.03:
            rows.checkpoint(partial(self._acknowledge, number, True))

    def _acknowledge(self, number: int, sync: bool) -> None:
        self._acknowledged = max(self._acknowledged, number)
        if sync:
            self._synced = max(self._synced, number)

    def _run_older_release(self, disk: SimDisk) -> SimDisk:
        """Overwrite or remove all rows directly in the database, which must hold every update."""
        self._updates(disk.database.rows, len(self._states) - 1)
        self._acknowledged = self._synced = number = len(self._states)
        self._states.append({key: with_checksum(key, b"%d" % number) for key in (*_KEYS[3:], _COUNT)})
        disk.database.write((dict.fromkeys(_KEYS) | self._states[-1]).items(), has_index=False)
        disk.database.flush()
        self._is_recorded = False
        self.counts["downgrades"] += 1
        return disk

    def _crash_copies(self, disk: SimDisk) -> None:
        self.counts["writes"] += 1
        for is_power_cut in (True, False):
            copy = disk.crashed(is_power_cut=is_power_cut)
            copy.on_write = partial(self._cut_recovery, copy)
            self._recover(copy, self._synced if is_power_cut else self._acknowledged)
        if self._resume_share:
            copy = disk.after_failed_sync()
            self._recover(copy, self._acknowledged)
            self._cut_recovery(copy)
        self._check_damage(disk, [self._rng.choice(disk.database.earlier or [{}])])

    def _check_damage(self, disk: SimDisk, databases: list[dict[bytes, bytes]]) -> None:
        if not self._is_recorded:
            return
        for damaged in (
            disk.with_blank_log(),
            disk.with_log(self._log_before_start),
            *map(disk.with_database, databases),
        ):
            self.counts["damaged copies"] += 1
            with suppress(DamagedRow):
                start_log(damaged, SEGMENT_BYTES, 1, _ignore)
                self._updates(damaged.database.rows, self._acknowledged)

    def _cut_recovery(self, disk: SimDisk) -> None:
        self._recover(disk.crashed(is_power_cut=True), self._synced)

    def _recover(self, disk: Any, updates_min: int, save: SaveProgress | None = None) -> tuple[LogWriter, Recovery]:
        self.counts["recoveries"] += 1
        salt, may_resume = self._rng.getrandbits(64), self._resume_rng.random() < self._resume_share
        try:
            log, recovery = start_log(disk, SEGMENT_BYTES, salt, save or disk.save_progress, may_resume=may_resume)
        except DamagedRow as error:
            raise Violation(f"recovery was refused: {error}") from error
        self._updates(_recovered_rows(disk, recovery), updates_min)
        if name_index.NameIndex(disk.database, log.position.cycle).is_complete:
            entries = set(disk.database.scan(name_codec.PREFIX, name_codec.END))
            rows = dict(disk.database.scan(b"", name_codec.ROWS_END))
            expected = zip(name_codec.entries(rows), [value_header(row, 0) for row in rows.values()], strict=True)
            differing = {entry for entry, _ in entries ^ set(expected)}
            if differing - set(name_codec.entries(_left_in_log(recovery))):  # The next checkpoint writes those.
                raise Violation("the name index differs from the rows")
        return log, recovery

    def _updates(self, rows: dict[bytes, bytes], updates_min: int) -> int:
        """Return the number of updates after which `rows` is the state. Raises Violation if too few or none fit."""
        number = int(rows[_COUNT][:-4]) if _COUNT in rows else 0
        if number < updates_min:
            raise Violation(f"only {number} of {updates_min} acknowledged updates are present")
        if [{key: row for key, row in rows.items() if key < META_PREFIX}] != self._states[number : number + 1]:
            raise Violation(f"the rows are not the state after update {number}")
        return number


def _ignore(checkpoint: Checkpoint, resumed: Checkpoint) -> None:
    pass


def _fail(error: BaseException) -> None:
    raise error
