"""The rows that were written to the database but are not in its file yet, like a memtable of RocksDB."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final

from kvnode.server.storage import name_codec
from kvnode.server.storage.log.pending_rows import UNSORTED_MAX, Item, merge_sorted
from kvnode.server.storage.log.records import Rows

_KEYS_MAX: Final = 130_000
"""The keys of a log segment and their index entries fit. More would make one step of sorting them too long."""


class WriteBuffer:
    """Rows by key. Their keys are sorted in steps, so that no step pauses the event loop for long."""

    def __init__(self) -> None:
        self.rows: Rows = {}
        """None marks a removal."""
        self.scans = 0
        """The number of open scans. While there is one, the buffer must not change, so a writer takes a copy."""
        self._bytes = 0
        # Rows arrive in key order, and index entries do not. Apart, a scan of rows never pays for sorting entries.
        self._row_keys = _SortedKeys()
        self._index_keys = _SortedKeys()

    def is_full(self, bytes_max: int) -> bool:
        """Return whether the buffer must be flushed before it takes more rows."""
        return self._bytes >= bytes_max or len(self.rows) >= _KEYS_MAX

    def copy(self) -> WriteBuffer:
        """Return a buffer with the same rows, and without scans."""
        copy = WriteBuffer()
        copy.rows = self.rows.copy()
        copy._bytes = self._bytes
        copy._row_keys = self._row_keys.copy()
        copy._index_keys = self._index_keys.copy()
        return copy

    def update(self, items: Sequence[Item]) -> None:
        """Add or replace rows."""
        rows = self.rows
        row_keys = self._row_keys
        index_keys = self._index_keys
        changes = dict(items)
        new_keys = [key for key in changes if key not in rows]
        row_keys.added += [key for key in new_keys if key < name_codec.PREFIX]
        index_keys.added += [key for key in new_keys if key >= name_codec.PREFIX]
        rows.update(changes)
        self._bytes += sum(map(len, changes)) + sum(map(len, filter(None, changes.values())))
        for keys in (row_keys, index_keys):
            if len(keys.added) >= UNSORTED_MAX:
                keys.sort()

    def between(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[Item]:
        """Return an iterator over the rows and removals with start <= key < end, in key order or its reverse."""
        sorted_lists = [self._row_keys.sort()] if start < name_codec.PREFIX else []
        sorted_lists += [self._index_keys.sort()] if end > name_codec.PREFIX else []
        spans = [(keys, range(bisect_left(keys, start), bisect_left(keys, end))) for keys in sorted_lists]
        step = -1 if reverse else 1
        rows = self.rows
        return ((keys[at], rows[keys[at]]) for keys, span in spans[::step] for at in span[::step])


class _SortedKeys:
    """Distinct keys, which are sorted on demand."""

    def __init__(self) -> None:
        self.added: list[bytes] = []
        self._sorted: list[bytes] = []

    def sort(self) -> list[bytes]:
        """Return all keys in order."""
        if self.added:
            merge_sorted(self._sorted, sorted(self.added))
            self.added.clear()
        return self._sorted

    def copy(self) -> _SortedKeys:
        """Return an independent copy."""
        copy = _SortedKeys()
        copy.added = self.added.copy()
        copy._sorted = self._sorted.copy()
        return copy
