"""Stores rows in a write-ahead log first, and moves them to the database in the background (R45, R93, R94, R118).

Each group commit writes one log record, and its rows also stay in memory. The log alternates between two files, its
*segments*. When one is full, the log continues in the other, and a *checkpoint* moves the full segment's rows to the
database:

1. The full segment is synced, so that the database never holds a row that a power failure could remove from the log.
2. Its rows are written in key order, one short slice for each iteration of the event loop.
3. The log position at which the new segment starts is written to the database, and a thread flushes the database.
4. That position is also saved in a separate file, to detect a database that later loses data. Now the full segment may
   be reused.

If the new segment fills up before the checkpoint ends, it may grow by half. After that, writes wait, which bounds
memory and disk space. Background writes wait much earlier, so that the rest is left to clients.

`Checkpoint` is the type of such a log position. After a crash, the log has a *tail*: the place after its last record,
at which the next start resumes it. The *witness* is a small file that records how far the log has been synced, so that
recovery can tell a damaged last record from one that the crash cut short.

The files, the database, the threads and the timers come from outside, so that tests can run this module on a simulated
disk and cut the power at every write.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Generator, Iterator
from typing import Final, TypeVar

from kvnode.core.model.record import KeyState
from kvnode.server.storage import name_codec
from kvnode.server.storage.database import Database, Recovery
from kvnode.server.storage.group_commit import Callback, Group, GroupCommitter
from kvnode.server.storage.log.files import WITNESS
from kvnode.server.storage.log.pending_rows import Item, PendingRows, merge_newer
from kvnode.server.storage.log.records import CHECKPOINT_KEY, NO_CHECKPOINT, RESUMED_KEY, Checkpoint, Rows, record_at
from kvnode.server.storage.log.writer import LogWriter
from kvnode.server.storage.name_cache import NameCache
from kvnode.server.storage.name_index import NameIndex
from kvnode.server.storage.name_listing import NameListing
from kvnode.server.storage.row_codec import decode, decode_content, with_checksum
from kvnode.server.storage.snapshot import FrozenRows, logged_first
from kvnode.server.storage.worker import Worker

SEGMENT_ROWS_MAX: Final = 40_000
"""Number of distinct keys at which a write-ahead log file (segment) counts as full.

The limit bounds memory and latency. Each key takes about 150 bytes besides its row, and one step of sorting this many
keys pauses the event loop for up to 8 ms.
"""
SLICE_ROWS: Final = 256
_SLICE_BYTES: Final = 512 * 1024
"""Maximum bytes that a checkpoint writes per event-loop iteration, which takes about half a millisecond."""
_REMOVED_MIN: Final = 16
"""Fewer removed keys than this are cheaper to look up than to remember as gaps (R96)."""
_OVERFLOW: Final = 1.5
_CROWDED: Final = 0.5
"""The fill of the new segment from which background writes wait for the end of the checkpoint."""
_RETRY_S: Final = 0.02
_BEHIND_S: Final = 1.0
"""How long the write-ahead log may stay full before new writes are rejected as overloaded.

The log fills up when the database cannot store its rows fast enough.
"""
_WITNESS_S: Final = 0.05
_INLINE_BYTES_MAX: Final = 16 * 1024
"""An unsynced group commit below this size is written on the event loop, which costs less than using a thread."""
_BARRIER: Final = "checkpoint"
"""The name of a metadata value that never exists. Removing it forces a group commit without changing anything."""

T = TypeVar("T")
SaveProgress = Callable[[Checkpoint, Checkpoint], None]
"""A function that durably saves, in a file outside the database, the log position that the database has reached.

Its second argument is where a start has resumed the log since then, if any. It blocks, and may run on any thread.
"""


def open_log(recovery: Recovery, database: Database, salt: int, segment_bytes: int, save: SaveProgress) -> LogWriter:
    """Open the write-ahead log for appending. This blocks. Then pass `recovery` to `LoggedRows.resume`.

    A log with a tail is resumed, and keeps its rows. Otherwise they move to the database, and a cycle begins.
    """
    folder = recovery.log
    tail = recovery.tail
    stored = recovery.checkpoint
    # A later recovery would take even a corrupt witness as a sign that the log had synced records. An unreadable one
    # must go too, because it cannot be overwritten in part.
    if (witness := folder.read(WITNESS)) is not None and record_at(witness, 0) is None:
        folder.remove(WITNESS)
    if tail is not None and tail.unproven_content is not None:  # nothing proves that the last record was synced
        # After a failed sync, the last records may be only in the page cache, where another sync skips them (R45).
        # They may also be acknowledged, so they go to a new file: a power cut could tear a write in place.
        folder.replace(tail.segment, tail.unproven_content)
    start = Checkpoint(stored.cycle + 1, salt, sequence=1) if tail is None else stored
    log = LogWriter(folder, start if tail is None else tail.position, segment_bytes)
    try:
        index = NameIndex(database, stored.cycle)
        if tail is None:
            pending = PendingRows()
            pending.update(recovery.rows)
            _store(database, pending, start, index)
            log.append({}, sync=True)  # A log without this record has lost its content.
            save(start, NO_CHECKPOINT)
        else:
            # The checkpoint stays the same, so it cannot tell these files from older copies. The log, the database and
            # the progress file therefore each record this start, once the one before has made it durable (R118).
            log.resume(tail.segment, tail.used_bytes)
            log.append({}, sync=True)
            _write_blocking(database, [index.opened(start.cycle), _item(tail.position, RESUMED_KEY)])
            database.flush()  # This also syncs a checkpoint that a killed process has left in the page cache.
            save(start, tail.position)
    except BaseException:
        log.close()
        raise
    return log


def _store(database: Database, pending: PendingRows, checkpoint: Checkpoint, index: NameIndex) -> None:
    """Write the `pending` rows and then the log position `checkpoint` to the database, and flush it. This blocks."""
    while items := pending.first(SLICE_ROWS, _SLICE_BYTES):
        _write_blocking(database, items)
        pending.drop(len(items))
    is_log_closed = checkpoint.sequence == 0  # records are numbered from 1, so there is none to replay
    _write_blocking(database, [_item(checkpoint), index.closed() if is_log_closed else index.opened(checkpoint.cycle)])
    database.flush()


def _write_blocking(database: Database, items: list[Item]) -> None:
    while not database.write(items):
        time.sleep(_RETRY_S)


def _item(position: Checkpoint, key: bytes = CHECKPOINT_KEY) -> Item:
    return key, with_checksum(key, position.encode())


class LoggedRows:
    """A row store that appends each group commit to a write-ahead log, and later moves the rows to a database.

    Use it only on the event loop's thread.
    """

    def __init__(
        self,
        log: LogWriter,
        database: Database,
        loop: asyncio.AbstractEventLoop,
        syncer: Worker,
        flusher: Worker,
        fatal: Callable[[BaseException], None],
        save_progress: SaveProgress,
        name_cache_bytes: int,
    ) -> None:
        """Create the row store on `log` and `database`.

        The thread `syncer` writes the log, and the thread `flusher` flushes the database, so that a flush delays no
        commit.
        """
        self.log = log
        self.groups = GroupCommitter(loop.call_soon, self._write, fatal)
        self.index = NameIndex(database, log.position.cycle)
        self.syncs = 0
        self.before_append: Callback = lambda: None
        """A hook that the log-writing thread calls before it appends each group commit."""
        self.append_to_log: Callable[[Rows, bool], None] = log.append
        self.sync_log: Callback = log.sync
        self.probe_disk: Callback = log.probe
        """These are attributes so that fault injection can replace them, which the compiled `log` does not allow."""
        self._database = database
        self._names = NameCache(database, name_cache_bytes)
        self._save_progress = save_progress
        self._loop = loop
        self._syncer = syncer
        self._flusher = flusher
        self._append_job = self._append, self._on_appended, self.groups.failed
        """The job and callbacks with which a worker thread appends to the log.

        They are cached, because compiled code creates bound methods slowly.
        """
        self._current = PendingRows()
        self._previous = PendingRows()
        """The rows of the previous write-ahead log file. They stay in memory until all of them are in the database."""
        self._target: Checkpoint | None = None
        """The log position up to which rows are being moved to the database, or None if no checkpoint is running."""
        self._group = Group()
        """The batch of rows that is being appended to the log, or that waits for room in the log."""
        self._is_waiting = False
        self._is_probing = False
        self._is_switching = False
        self._requests: list[Callback] = []
        """Callbacks that wait for a checkpoint (a move of logged rows to the database) that has not started yet."""
        self._covered: list[Callback] = []
        """Callbacks to run when the current checkpoint (a move of logged rows to the database) has finished."""
        self._behind_timer: asyncio.TimerHandle | None = None
        self._is_witness_due = False
        self._is_stopped = False

    def resume(self, recovery: Recovery) -> None:
        """Serve the rows that `open_log` has left in the log, and repeat a checkpoint that was interrupted."""
        tail = recovery.tail
        if tail is None:
            return
        if tail.needs_both_segments:
            self._previous.update(recovery.rows)
            self._target = tail.position
            self._loop.call_soon(self._write_slice)
        else:
            self._current.update(recovery.rows)

    def get(self, key: bytes) -> bytes | None:
        """Return the row of `key` with its checksum, or None."""
        rows = self._pending(key)
        if rows is None:
            return self._database.get(key)
        row = rows[key]
        return None if row is None else with_checksum(key, row)

    def load(self, key: bytes) -> KeyState | None:
        """Return the state stored under `key`, or None. Raises DamagedRow if the row is corrupt."""
        rows = self._pending(key)
        row = self._database.get(key) if rows is None else rows[key]
        if row is None:
            return None
        return decode(key, row) if rows is None else decode_content(key, row, len(row))

    def _pending(self, key: bytes) -> Rows | None:
        """Return the rows of the newest log segment that has `key`, if any has."""
        if key in self._current.rows:
            return self._current.rows
        return self._previous.rows if key in self._previous.rows else None

    def scan(
        self, start: bytes, end: bytes, reverse: bool, convert: Callable[[bytes, bytes], T]
    ) -> Generator[tuple[bytes, T]]:
        """Yield each key with start <= key < end and `convert(key, row)`, in key order or its reverse.

        The rows are as they were when the first one was requested.
        """
        previous = self._previous
        current = self._current
        older = previous.snapshot(start, end, reverse)
        newer = current.snapshot(start, end, reverse)
        stored = self._database.scan(start, end, reverse)
        try:
            items: Iterator[Item] = stored if older is None else merge_newer(iter(older), stored, reverse)
            if newer is not None:
                items = merge_newer(iter(newer), items, reverse)
            for key, row in items:
                if row is not None:
                    yield key, convert(key, row)
        finally:
            stored.close()
            if older is not None:
                previous.release(older)
            if newer is not None:
                current.release(newer)

    def keys_by_name(
        self, start: bytes, end: bytes, reverse: bool, count: int, headers: dict[bytes, bytes] | None = None
    ) -> list[bytes] | None:
        """Return the first `count` row keys with start <= name < end, as `Engine.keys_by_name` does."""
        if not self.index.is_complete:
            return None
        start = name_codec.bound(start)
        end = name_codec.bound(end)
        listing = self._stored_listing(start, end, reverse, count, headers)
        if listing is None:
            return None
        for pending in (self._previous, self._current):
            logged = pending.first_entries(start, end, reverse, count) if pending.rows else []
            if logged is None:
                return None
            listing.add_logged(logged, pending.rows)
        keys = listing.keys()
        return None if listing.removals >= _REMOVED_MIN and self._are_mostly_removed(keys) else keys

    def _stored_listing(
        self, start: bytes, end: bytes, reverse: bool, count: int, headers: dict[bytes, bytes] | None
    ) -> NameListing | None:
        stored_headers: list[bytes] = []
        if headers is None and not reverse:
            cached = self._names.first(start, end, count)
            return None if cached is None else NameListing(cached[0], cached[1], reverse, count, None, stored_headers)
        entries = self._database.first_keys(start, end, reverse, count, None if headers is None else stored_headers)
        if entries is None:
            return None
        return NameListing(entries, name_codec.row_keys(entries), reverse, count, headers, stored_headers)

    def _are_mostly_removed(self, keys: list[bytes]) -> bool:
        removed = 0
        for key in keys:
            rows = self._pending(key)
            if rows is not None and rows[key] is None:
                removed += 1
        return removed >= _REMOVED_MIN and 2 * removed > len(keys)

    def cached_names_bytes(self) -> int:
        """Return the present size of the name cache."""
        return self._names.size_bytes

    def may_have_rows(self, start: bytes, end: bytes) -> bool:
        """Return whether any row may exist with start <= key < end.

        The result can be True for an empty range if the removal of a row has not reached the database yet.
        """
        return self._current.has(start, end) or self._previous.has(start, end) or self._database.has(start, end)

    def freeze(self, end: bytes) -> FrozenRows:
        """Snapshot the rows with keys below `end`, and return a function that yields them from a given key on."""
        stored = self._database.freeze(end)
        previous = self._previous.freeze(end)
        current = self._current.freeze(end)
        return logged_first(
            [current, previous], lambda start: merge_newer(current(start), merge_newer(previous(start), stored(start)))
        )

    def checkpoint(self, callback: Callback) -> None:
        """Call `callback` once all rows that were submitted so far are in the database's files."""

        def request() -> None:
            self._requests.append(callback)
            self._form_group()

        self.groups.remove_meta(_BARRIER, sync=False, callback=request)

    def stop(self) -> None:
        """Stop starting background work, as a step of the shutdown.

        Call it after `groups` has been closed. Call `finish` once both worker threads are idle.
        """
        self._is_stopped = True

    def finish(self) -> None:
        """Move all rows to the database and remove the log, so that the next start has nothing to replay. This blocks.

        It works on copies, so it may run on another thread while the event loop still reads rows.
        """
        self.sync_log()
        pending = PendingRows()
        pending.update(self._previous.rows | self._current.rows)
        closed = self.log.position._replace(sequence=0)
        _store(self._database, pending, closed, self.index)
        self._save_progress(closed, NO_CHECKPOINT)
        self.log.remove()

    # -- Group commits

    def _write(self, group: Group) -> None:
        self._group = group
        log = self.log
        fill = max(log.used_bytes / log.segment_bytes, len(self._current.rows) / SEGMENT_ROWS_MAX)
        if self._target is None:
            if fill >= 1 or self._requests:
                self._begin_checkpoint()
        elif fill >= _CROWDED:
            self.groups.is_crowded = True
            if fill >= 1 and self._behind_timer is None:
                self._behind_timer = self._loop.call_later(_BEHIND_S, self._on_behind)
            if fill >= _OVERFLOW:
                self._is_waiting = True
                if not self._is_probing:
                    self._probe()
                return
        if group.sync or self._is_switching or group.bytes >= _INLINE_BYTES_MAX:
            job, on_done, on_error = self._append_job
            self._syncer.submit(job, on_done, on_error)
        else:
            try:
                self.append_to_log(group.rows, False)
            except OSError as error:
                self.groups.failed(error)
                return
            self._loop.call_soon(self.groups.completed)
        self._current.update(group.rows)

    def _append(self) -> None:
        self.before_append()
        if self._is_switching:
            self.log.switch_segment()
        # A new segment's first record is always synced. The database will name its position, and recovery would take
        # a log without that record for a damaged one.
        self.append_to_log(self._group.rows, self._group.sync or self._is_switching)

    def _on_appended(self) -> None:
        if self._group.sync:
            self.syncs += 1
            if not self._is_witness_due:
                self._is_witness_due = True
                self._loop.call_later(_WITNESS_S, self._write_witness)
        if self._is_switching:
            self._is_switching = False
            self._loop.call_soon(self._write_slice)
        self.groups.completed()

    def _write_witness(self) -> None:
        self._is_witness_due = False
        if self._is_running:
            self._syncer.submit(self.log.write_witness, None, self.groups.failed)

    def _probe(self) -> None:
        """Test the disk while a group waits for room, so that the wait counts against the disk only if that is slow."""
        self._is_probing = self._is_waiting and self._is_running
        if self._is_probing:
            self._syncer.submit(self.probe_disk, self._on_probed, self.groups.failed)

    def _on_probed(self) -> None:
        self.groups.probe_count += 1
        self._loop.call_later(_RETRY_S, self._probe)

    def _form_group(self) -> None:
        self.groups.remove_meta(_BARRIER, sync=False, callback=None)

    @property
    def _is_running(self) -> bool:
        return not self._is_stopped and self.groups.failure is None

    # -- Checkpoints

    def _begin_checkpoint(self) -> None:
        self._target = self.log.position
        self._previous, self._current = self._current, PendingRows()
        self._covered, self._requests = self._requests, []
        self._is_switching = True

    def _write_slice(self) -> None:
        if not self._is_running:
            return
        items = self._previous.first(SLICE_ROWS, _SLICE_BYTES)
        self._names.clear()
        assert self._target is not None
        try:
            is_written = self._database.write(items or [_item(self._target)])
        except Exception as error:
            self.groups.failed(error)
            return
        if not is_written:
            self._loop.call_later(_RETRY_S, self._write_slice)
        elif items:
            self._previous.drop(len(items))
            self._loop.call_soon(self._write_slice)
        else:
            self._previous = PendingRows()
            self._flusher.submit(self._flush, self._end_checkpoint, self.groups.failed)

    def _flush(self) -> None:
        target = self._target
        assert target is not None
        self._database.flush()
        self._save_progress(target, NO_CHECKPOINT)

    def _end_checkpoint(self) -> None:
        if not self._is_running:
            return
        self._target = None
        self.groups.is_behind = self.groups.is_crowded = False
        if self._behind_timer is not None:
            self._behind_timer.cancel()
            self._behind_timer = None
        covered, self._covered = self._covered, []
        if self._is_waiting:
            self._is_waiting = False
            self._write(self._group)
        elif self._requests:
            self._form_group()
        for callback in covered:
            callback()

    def _on_behind(self) -> None:
        self.groups.is_behind = True
