"""Stores rows in SQLite, without ever making the event loop wait for a write or a sync (R94, R115, R250).

A write only enters a buffer in memory. A flush, on another thread, stores that buffer in key order. It commits whenever
the journal has grown by the size of a buffer, so a flush of scattered rows does not need a page of free space for each.

Reads look at the buffers, and then at a *reader*: a connection whose open transaction shows one committed state. Each
commit installs a new reader. A scan or a backup keeps the one that it started with, which makes it a snapshot. SQLite
cannot empty the journal while an old reader exists, so the journal of a long backup grows, up to a limit.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from kvnode.config import Limits
from kvnode.server.storage import name_codec
from kvnode.server.storage.database import SKIPPED_KEYS_MAX, DiskUse
from kvnode.server.storage.engine import Footprint
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.log.pending_rows import Item, overlay
from kvnode.server.storage.sizes import MIB, Sizes, free_bytes
from kvnode.server.storage.sqlite import files
from kvnode.server.storage.sqlite.blocks import END, PAGE_BYTES
from kvnode.server.storage.sqlite.reader import Reader
from kvnode.server.storage.sqlite.write_buffer import WriteBuffer
from kvnode.server.storage.sqlite.writer import BATCH_KEYS, Writer
from kvnode.util.files import sync_folder

JOURNAL_BYTES_MAX = 4 << 30
"""The size of the journal at which backups fail. SQLite searches the journal for each page that it reads."""
_BATCH_BYTES: Final = MIB
_OVERRUN_BYTES: Final = 4 * MIB
"""How far a transaction's journal may exceed its limit: by the pages of one batch, and those in the writer's cache."""
_CACHE_BYTES_MIN: Final = 6 * MIB
"""The least size of a reader's page cache, which holds the inner pages and the list of 100,000 blocks.

Each commit empties it.
"""
_RELEASE_WAIT_S: Final = 5.0
"""How long a commit on a full disk waits for the node to close its snapshots, which it does within a second."""
_STEP_BYTES: Final = 32 * MIB
_VACUUM_PAGES: Final = 256


class SqliteDatabase:
    """An open SQLite database. See `kvnode.server.storage.database.Database` for the interface."""

    def __init__(self, path: Path, limits: Limits) -> None:
        """Open or create the database in the directory `path`."""
        self._path = path
        self._cache_bytes = max(_CACHE_BYTES_MIN, limits.block_cache_bytes)
        self._failure: StorageError | None = None
        self._buffers: tuple[WriteBuffer, ...] = (WriteBuffer(),)
        """The buffer that takes writes, and then the one that is being flushed, if any."""
        self._buffers_lock = threading.Lock()
        self._writer_lock = threading.Lock()
        self._readers: weakref.WeakSet[Reader] = weakref.WeakSet()
        self._background: threading.Thread | None = None
        self._is_journal_pinned = False
        with self._writing("opened"):
            self._sizes = Sizes.of(limits, path)
            if not (path / files.DATABASE).exists():
                files.create(path)
            self._writer = Writer(path)
            self.sequence = self._writer.sequence
            self._size_bytes = self._writer.size_bytes()
            self._renew_reader()

    # -- Reads

    def get(self, key: bytes) -> bytes | None:
        """Return the row of `key`, or None."""
        # A flush installs its reader before it drops its buffer, so this order needs no lock.
        for buffer in self._buffers:
            if key in buffer.rows:
                return buffer.rows[key]
        return self._reader.get(key)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[Item, None, None]:
        """Yield the rows with start <= key < end, from a snapshot."""
        buffers, reader = self._snapshot()
        try:
            yield from self._rows(buffers, reader, start, end, reverse)
        finally:
            _release(buffers)

    def has(self, start: bytes, end: bytes) -> bool:
        """Return False only if there is no row with start <= key < end."""
        return self.first_keys(start, end, False, 1) != []

    def first_keys(self, start: bytes, end: bytes, reverse: bool, count: int) -> list[bytes] | None:
        """Return the first `count` keys with start <= key < end, or None if many removed keys are in the way."""
        keys: list[bytes] = []
        skipped = 0
        buffers, reader = self._snapshot()
        try:
            stored = ((key, b"") for key, _ in reader.items(start, end, reverse))  # This loads no large row.
            for key, row in self._merged(buffers, stored, start, end, reverse):
                if row is not None:
                    keys.append(key)
                    if len(keys) >= count:
                        break
                elif (skipped := skipped + 1) > SKIPPED_KEYS_MAX:
                    return None
        finally:
            _release(buffers)
        return keys[:count]

    def freeze(self, end: bytes) -> Callable[[bytes], Iterator[Item]]:
        """Snapshot the rows with keys below `end`. The snapshot pins the journal until the result is dropped."""
        buffers, reader = self._snapshot()
        return lambda start: self._rows(buffers, reader, start, end, False)

    def _snapshot(self) -> tuple[list[WriteBuffer], Reader]:
        """Return the buffers that have rows, oldest first, and the reader. They do not change until `_release`."""
        with self._buffers_lock:
            buffers = [buffer for buffer in reversed(self._buffers) if buffer.rows]
            for buffer in buffers:
                buffer.scans += 1
            return buffers, self._reader

    def _merged(
        self, buffers: list[WriteBuffer], items: Iterator[Item], start: bytes, end: bytes, reverse: bool
    ) -> Iterator[Item]:
        """Return `items` with the rows and removals of `buffers` laid over them."""
        for buffer in buffers:
            with self._buffers_lock:  # `between` sorts, and a flush calls it too.
                items = overlay(buffer.between(start, end, reverse), items, reverse)
        return items

    def _rows(
        self, buffers: list[WriteBuffer], reader: Reader, start: bytes, end: bytes, reverse: bool
    ) -> Iterator[Item]:
        merged = self._merged(buffers, reader.rows(start, end, reverse), start, end, reverse)
        return (item for item in merged if item[1] is not None)

    # -- Writes

    def write(self, items: Sequence[Item], *, has_index: bool = True) -> bool:
        """Write rows and their index entries to the buffer. If that is full, start a flush and return False."""
        if self._failure is not None:
            raise self._failure
        if self._buffers[0].is_full(self._sizes.buffer_bytes):
            self._flush_in_background()
            return False
        added, removed = name_codec.changes(items if has_index else ())
        changes = [*items, *((entry, b"") for entry in added), *((entry, None) for entry in removed)]
        with self._buffers_lock:
            if self._buffers[0].scans:
                self._buffers = self._buffers[0].copy(), *self._buffers[1:]
            self._buffers[0].update(changes)
            self.sequence += len(changes)
        return True

    def flush(self) -> None:
        """Make all written rows durable. A crash meanwhile keeps those with the lowest keys."""
        with self._writing("flushed"):
            with self._buffers_lock:
                items = self._buffers[0].between(b"", END)
                self._buffers = WriteBuffer(), self._buffers[0]
                self._writer.sequence = self.sequence
            committed_bytes = files.journal_bytes(self._path)
            for batch in _batches(items):
                if files.journal_bytes(self._path) - committed_bytes >= self._sizes.buffer_bytes:
                    self._commit()
                    committed_bytes = files.journal_bytes(self._path)
                self._writer.apply(batch)
            self._commit()
            with self._buffers_lock:
                self._buffers = self._buffers[:1]
            # Apple's build of SQLite turns a full sync into a barrier. This sync does empty the drive's cache.
            sync_folder(self._path)

    def compact(self, start: bytes, end: bytes, all_blobs: bool, is_cancelled: Callable[[], bool]) -> None:
        """Repack the blocks from `start` to `end`, and shrink the file. Each short step is a transaction."""
        has_free_pages = True
        with suppress(StorageError):  # The next write reports it.
            while has_free_pages and not is_cancelled():
                with self._writing("compacted"):
                    if start < min(end, END):
                        start = self._writer.repack(start)
                        if self._writer.has_changes:
                            self._commit()
                    else:
                        has_free_pages = self._writer.vacuum(_VACUUM_PAGES)
                        if self._writer.size_bytes() < self._size_bytes:
                            self._commit()
                time.sleep(0.001)  # Locks are not fair, so a waiting flush needs this chance.

    def measure(self, is_tight: bool) -> DiskUse:
        """Measure the files, and empty the journal if a backup that has ended left it full."""
        if self._is_journal_pinned and len(self._readers) == 1:
            self._flush_in_background()
        journal_bytes = files.journal_bytes(self._path)
        log_bytes = sum(file.stat().st_size for file in self._path.glob("*.wal")) if is_tight else 0
        footprint = Footprint(
            rows_bytes=self._size_bytes,
            compaction_bytes=self._transaction_bytes,
            steps=1 + self._size_bytes // _STEP_BYTES,
            is_journal_full=journal_bytes > JOURNAL_BYTES_MAX,
        )
        # A split block needs a second page even if it gained only one small row.
        split_bytes = min(self._size_bytes, self._sizes.compaction_bytes)
        needs_bytes = self._sizes.flush_needs(log_bytes) + split_bytes + self._transaction_bytes + self._owed_bytes()
        return DiskUse(footprint, needs_bytes, 0 if self._is_journal_pinned else journal_bytes)

    def close(self) -> None:
        """Close the database. Rows that were not flushed are dropped."""
        if self._background is not None:
            self._background.join()
        for reader in list(self._readers):
            reader.connection.close()
        self._writer.close()

    @property
    def _transaction_bytes(self) -> int:
        return self._sizes.buffer_bytes + _OVERRUN_BYTES

    def _owed_bytes(self) -> int:
        """Return by how much the file will grow when the journal is copied to it."""
        return max(0, self._size_bytes - (self._path / files.DATABASE).stat().st_size)

    @contextmanager
    def _writing(self, action: str) -> Iterator[None]:
        """Take the writer. A failure is final, because a retried sync can falsely report success (R45)."""
        with self._writer_lock:
            if self._failure is not None:
                raise self._failure
            try:
                yield
            except StorageError as error:
                self._failure = error
                raise
            except Exception as error:
                problem = f"the database in {self._path} cannot be {action}"
                self._failure = files.storage_error(error, problem, self._path)
                raise self._failure from error

    def _commit(self) -> None:
        self._writer.commit()
        self._size_bytes = self._writer.size_bytes()
        self._renew_reader()
        deadline_s = time.monotonic() + _RELEASE_WAIT_S
        # The next transaction would extend a pinned journal, and a write that finds no space stops the node.
        while not (is_empty := self._empty_journal()) and self._lacks_room() and time.monotonic() < deadline_s:
            time.sleep(0.01)
        self._is_journal_pinned = not is_empty

    def _empty_journal(self) -> bool:
        if not self._writer.copy_journal():
            return False
        self._renew_reader()  # A reader that starts now uses only the file, and so lets the journal be truncated.
        return self._writer.copy_journal(truncate=True)

    def _lacks_room(self) -> bool:
        return free_bytes(self._path) < self._owed_bytes() + 2 * self._transaction_bytes

    def _renew_reader(self) -> None:
        connection = files.connect(self._path / files.DATABASE, "mode=ro")
        reader = Reader(connection, self._path)
        weakref.finalize(reader, connection.close).atexit = False
        connection.executescript(
            f"PRAGMA cache_size = {self._cache_bytes // PAGE_BYTES}; PRAGMA cell_size_check = ON;"
            " PRAGMA mmap_size = 0; BEGIN"
        )
        reader.head()  # The first read fixes the state that the transaction sees.
        self._readers.add(reader)
        self._reader = reader

    def _flush_in_background(self) -> None:
        def flush() -> None:
            with suppress(StorageError):  # The next write reports it.
                self.flush()

        with self._buffers_lock:
            if self._background is None or not self._background.is_alive():
                self._background = threading.Thread(target=flush, name="kvnode-sqlite", daemon=True)
                self._background.start()


def _release(buffers: list[WriteBuffer]) -> None:
    for buffer in buffers:
        buffer.scans -= 1


def _batches(items: Iterator[Item]) -> Iterator[list[Item]]:
    batch: list[Item] = []
    size_bytes = 0
    for item in items:
        batch.append(item)
        size_bytes += len(item[1] or b"")
        if len(batch) == BATCH_KEYS or size_bytes >= _BATCH_BYTES:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch
