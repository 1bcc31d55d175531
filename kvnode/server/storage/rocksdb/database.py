"""Stores rows in RocksDB through the `rocksdict` binding, with RocksDB's own write-ahead log turned off.

rocksdict holds the GIL while it reads or writes, and releases it while it flushes, compacts or closes. A stalled write
would therefore freeze the whole node, even on another thread, so a write that would stall is rejected instead.

Workarounds, each covered by a test:
- An iterator stops silently at a corrupt block, so its status is checked at the end.
- The iterators of a rocksdict snapshot ignore the snapshot. One iterator is kept instead, whose view never changes.
- An iterator refers to the bytes of its upper bound without owning them, and `set_iterate_lower_bound` sets the upper
  bound. A reverse scan therefore compares the keys itself.
- RocksDB does not name every corrupt file, so the file is searched for.
- rocksdict reopens a database with its original options and without filters, unless the column family is given options
  explicitly.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from rocksdict import Rdict, RdictIter, ReadOptions, WriteBatch, WriteOptions

from kvnode.config import Limits
from kvnode.server.storage import name_codec, row_codec
from kvnode.server.storage.database import SKIPPED_KEYS_MAX, DiskUse
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.log.pending_rows import Item
from kvnode.server.storage.rocksdb import erasure, space
from kvnode.server.storage.rocksdb.errors import storage_error
from kvnode.server.storage.rocksdb.options import database_options
from kvnode.server.storage.rocksdb.views import views_of
from kvnode.server.storage.sizes import Sizes
from kvnode.util import files

_INCOMPLETE = "Result incomplete"
"""The text in RocksDB's error message when a write would have to wait, or a seek would skip too many keys.

The message has to be matched, because rocksdict provides no error codes.
"""


class RocksDatabase:
    """An open RocksDB database. See `kvnode.server.storage.database.Database` for the interface."""

    headers_from_bytes = 256
    """Beside a smaller value, a header would take too much of the disk."""

    def __init__(self, path: Path, limits: Limits) -> None:
        """Open or create the database in the directory `path`."""
        self._path = path
        try:
            self._sizes = Sizes.of(limits, path)
            options = database_options(limits, path)
            self.rdict = Rdict(str(path), options, {"default": options})
        except Exception as error:  # rocksdict raises the base class `Exception`.
            self._raise(error, f"the database in {path} cannot be opened")
        self._get = self.rdict.get
        self._scanning = ReadOptions()
        # A scan must not evict the working set from the cache. The type stub omits this argument.
        self._scanning.fill_cache(False)  # type: ignore[call-arg]
        self._listing = ReadOptions()
        self._listing.set_max_skippable_internal_keys(SKIPPED_KEYS_MAX)
        self._unlogged = WriteOptions()
        self._unlogged.disable_wal = True  # type: ignore[assignment, method-assign]
        self._unlogged.no_slowdown = True

    @property
    def sequence(self) -> int:
        """The number of keys that were ever written or removed."""
        return self.rdict.latest_sequence_number()

    def get(self, key: bytes) -> bytes | None:
        """Return the row of `key`, or None."""
        try:
            return self._get(key)
        except Exception as error:
            self._raise(error, f"the row of {row_codec.describe(key)} cannot be read")

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[Item]:
        """Yield the rows with start <= key < end, from a snapshot."""
        yield from self._rows_backwards(start, end) if reverse else self._rows_from(self._cursor(end), end, start)

    def has(self, start: bytes, end: bytes) -> bool:
        """Return whether there is a row with start <= key < end."""
        cursor = self._cursor(end)
        try:
            cursor.seek(start)
            if cursor.valid():
                return True
            cursor.status()
        except Exception as error:
            self._raise(error, f"the rows after {row_codec.describe(start)} cannot be read")
        finally:
            del cursor
        return False

    def first_keys(
        self, start: bytes, end: bytes, reverse: bool, count: int, headers: list[bytes] | None = None
    ) -> list[bytes] | None:
        """Return the first `count` keys with start <= key < end, or None if many removed keys are in the way."""
        self._listing.set_iterate_upper_bound(end)
        cursor = self.rdict.iter(self._listing)
        keys: list[bytes] = []
        try:
            if reverse:
                cursor.seek_to_last()
            else:
                cursor.seek(start)
            for _ in range(count):
                key = cursor.key()  # It is None at the end, and after an error.
                if key is None or key < start:
                    cursor.status()
                    break
                keys.append(key)
                if headers is not None:
                    headers.append(cursor.value())
                if reverse:
                    cursor.prev()
                else:
                    cursor.next()
        except Exception as error:
            if str(error).startswith(_INCOMPLETE):
                return None
            self._raise(error, f"the name index in {self._path} cannot be read")
        finally:
            del cursor
        return keys

    def freeze(self, end: bytes) -> Callable[[bytes], Generator[Item]]:
        """Snapshot the rows with keys below `end`, and return a function that yields them from a given key on."""
        return partial(self._rows_from, self._cursor(end), end)

    def _cursor(self, end: bytes) -> RdictIter:
        """Return an iterator over the keys below `end`. The caller must keep `end` alive as long as the iterator."""
        self._scanning.set_iterate_upper_bound(end)  # Each iterator has its own copy of the options.
        return self.rdict.iter(self._scanning)

    def _rows_from(self, cursor: RdictIter, end: bytes, start: bytes) -> Generator[Item]:
        try:
            cursor.seek(start)
            while cursor.valid():
                start = cursor.key()
                yield start, cursor.value()
                cursor.next()
            cursor.status()
        except Exception as error:
            self._raise(error, f"the rows after {row_codec.describe(start)} cannot be read")
        finally:
            del cursor

    def _rows_backwards(self, start: bytes, end: bytes) -> Generator[Item]:
        cursor = self._cursor(end)
        reached = end
        try:
            cursor.seek_to_last()
            while cursor.valid() and (reached := cursor.key()) >= start:
                yield reached, cursor.value()
                cursor.prev()
            cursor.status()
        except Exception as error:
            self._raise(error, f"the rows before {row_codec.describe(reached)} cannot be read")
        finally:
            del cursor

    def write(self, items: Sequence[Item], *, has_index: bool = True) -> bool:
        """Write rows and their index entries to a memtable, atomically. Return False if RocksDB is stalling writes."""
        batch = WriteBatch(raw_mode=True)
        for key, row in items:
            if row is None:
                batch.delete(key)
            else:
                batch[key] = row
        written, removed = name_codec.changes(items if has_index else (), self.headers_from_bytes)
        for entry, header in written:
            batch[entry] = header
        for entry in removed:
            batch.delete(entry)
        try:
            self.rdict.write(batch, self._unlogged)
        except Exception as error:
            if str(error).startswith(_INCOMPLETE):
                return False
            self._raise(error, f"the database in {self._path} cannot be written")
        return True

    def flush(self) -> None:
        """Make all written rows durable. This blocks, but releases the GIL.

        On macOS, RocksDB's `fsync` leaves its files in the drive's cache. Syncing the directory empties that cache.
        """
        try:
            self.rdict.flush(True)
        except Exception as error:  # This also reports corruption that a compaction has found.
            self._raise(error, f"the database in {self._path} cannot be flushed")
        files.sync_folder(self._path)

    def measure(self, is_tight: bool) -> DiskUse:
        """Measure the files."""
        return space.measure(self.rdict, self._path, self._sizes, is_tight)

    def compact(self, start: bytes, end: bytes, all_blobs: bool, is_cancelled: Callable[[], bool]) -> None:
        """Rewrite the files that hold the keys from `start` to `end`. RocksDB cannot cancel that."""
        space.compact(self.rdict, start, end, all_blobs)

    def erase(self, is_cancelled: Callable[[], bool]) -> str:
        """Replace the manifest, and wait until the files that compactions have replaced are deleted."""
        try:
            return erasure.erase(self.rdict, self._path, self._remove_durably, is_cancelled)
        except (OSError, StorageError) as error:
            return str(error)

    def _remove_durably(self, key: bytes) -> None:
        self.write([(key, None)], has_index=False)  # If writes are stalled, the flush waits, and the caller repeats.
        self.flush()

    def close(self) -> None:
        """Close the database. No other thread may be using it."""
        self.rdict.close()

    def _raise(self, error: Exception, problem: str) -> NoReturn:
        raise storage_error(str(error), problem, self._path, self._find_damaged) from error

    def _find_damaged(self) -> str | None:
        with suppress(Exception), views_of(self._path, may_write=True) as views:  # The database may not be open.
            return views.find_damaged(self.rdict)
        return None
