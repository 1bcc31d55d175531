"""The rows that were written to the database but are not in its file yet, like a memtable of RocksDB."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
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
        self.readers = 0
        """The number of open scans. While there is one, the buffer must not change, so a writer takes a copy."""
        self._bytes = 0
        # Rows arrive in key order, and index entries do not. Apart, a scan of rows never pays for sorting entries.
        self._sorted: tuple[list[bytes], list[bytes]] = [], []
        self._unsorted: tuple[list[bytes], list[bytes]] = [], []

    def is_full(self, bytes_max: int) -> bool:
        """Return whether the buffer must be flushed before it takes more rows."""
        return self._bytes >= bytes_max or len(self.rows) >= _KEYS_MAX

    def copy(self) -> WriteBuffer:
        """Return a buffer with the same rows, and without readers."""
        copy = WriteBuffer()
        copy.rows, copy._bytes = self.rows.copy(), self._bytes
        for target, source in zip(copy._sorted + copy._unsorted, self._sorted + self._unsorted, strict=True):
            target += source
        return copy

    def update(self, items: Iterable[Item]) -> None:
        """Add or replace rows."""
        rows, unsorted, index_start = self.rows, self._unsorted, name_codec.PREFIX
        for key, row in items:
            if key not in rows:
                unsorted[key >= index_start].append(key)
            rows[key] = row
            self._bytes += len(key) + len(row or b"")
        for part, keys in enumerate(unsorted):
            if len(keys) >= UNSORTED_MAX:
                self._sort(part)

    def between(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[Item]:
        """Return an iterator over the rows and removals with start <= key < end, in key order or its reverse."""
        spans = []
        for part in range(start >= name_codec.PREFIX, 1 + (end > name_codec.PREFIX)):
            keys = self._sort(part)
            spans.append((keys, range(bisect_left(keys, start), bisect_left(keys, end))))
        step, rows = -1 if reverse else 1, self.rows
        return ((keys[at], rows[keys[at]]) for keys, span in spans[::step] for at in span[::step])

    def _sort(self, part: int) -> list[bytes]:
        if added := self._unsorted[part]:
            merge_sorted(self._sorted[part], sorted(added))
            added.clear()
        return self._sorted[part]
