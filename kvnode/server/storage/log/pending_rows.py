"""The rows of one log segment that are not yet in the database, with snapshots for scans.

A write costs one dictionary update. Keys are sorted in steps, because sorting a whole segment would pause the event
loop for tens of milliseconds. A row's checksum is computed only when the row is scanned or moved to the database, so a
row that is overwritten before then never needs one.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice
from typing import Final

from kvnode.server.storage import name_codec
from kvnode.server.storage.log.records import Rows
from kvnode.server.storage.row_codec import with_checksum
from kvnode.server.storage.snapshot import FrozenRows

UNSORTED_MAX: Final = 4096
"""Maximum number of new keys that one step sorts."""
_INDEXED_MAX: Final = 16_384
"""Maximum number of keys that one listing sorts by name. This takes about as long as a listing without the index."""
_INSERTED_MAX: Final = 128
"""Up to this many new keys are inserted into the sorted key list one by one, which is cheaper than sorting it again."""
_RUNS_MAX: Final = 32
"""Maximum number of insertions with which new keys are merged into the sorted key list.

One insertion adds a run of consecutive keys. If many keys remain at the limit, the whole list is sorted again instead.
"""

Item = tuple[bytes, bytes | None]
"""A tuple of a key and its encoded row, including the checksum. The row is None if it was removed."""


class Snapshot:
    """An iterator over a range of pending rows. It copies its remaining rows only if they are about to change."""

    def __init__(self, keys: list[bytes], rows: Rows, at: int, end: int, reverse: bool = False) -> None:
        self._keys = keys
        self._rows = rows
        self._at = at
        self._end = end
        self._reverse = reverse

    def __iter__(self) -> Iterator[Item]:
        while self._at < self._end:
            if self._reverse:
                self._end -= 1
                key = self._keys[self._end]
            else:
                key = self._keys[self._at]
                self._at += 1
            row = self._rows[key]
            yield key, None if row is None else with_checksum(key, row)

    def detach(self) -> None:
        """Copy the snapshot's remaining keys and rows, so that later writes do not affect it."""
        keys = self._keys[self._at : self._end]
        rows = self._rows
        self._rows = {key: rows[key] for key in keys}
        self._keys = keys
        self._at = 0
        self._end = len(keys)


class PendingRows:
    """The rows that are in the write-ahead log but not yet in the database, by key.

    It is used in two phases. First, `update` collects rows. Then `first` and `drop` take them out in key order, and
    `update` must not be called again.
    """

    def __init__(self) -> None:
        self.rows: Rows = {}
        """The encoded rows by key, without their checksums; None marks a removal. Callers must not modify it."""
        self._keys: list[bytes] = []
        """The keys of `rows` in sorted order; the newest may still be missing.

        The first `_dropped` keys have already been written to the database.
        """
        self._dropped = 0
        self._entries: list[bytes] = []
        """The sorted name index entries of the first `_indexed` keys of `rows`. Only listings extend it."""
        self._indexed = 0
        self._snapshots: set[Snapshot] = set()

    def update(self, rows: Rows) -> None:
        """Add or replace rows."""
        assert not self._dropped, "a new key could sort among those that have been taken out"
        if self._snapshots:
            self._detach()
        self.rows.update(rows)
        if len(self.rows) - len(self._keys) >= UNSORTED_MAX:
            self._sort()

    def first(self, rows_max: int, bytes_max: int) -> list[Item]:
        """Return the remaining rows with the lowest keys, in key order.

        The list ends after `rows_max` rows, or as soon as their total size reaches `bytes_max`.
        """
        self._sort()
        items: list[Item] = []
        rows = self.rows
        for key in self._keys[self._dropped : self._dropped + rows_max]:
            if (row := rows[key]) is None:
                items.append((key, None))
                continue
            items.append((key, with_checksum(key, row)))
            if (bytes_max := bytes_max - len(row)) <= 0:
                break
        return items

    def drop(self, count: int) -> None:
        """Mark the `count` lowest remaining rows as written to the database, so that scans skip them.

        They stay in `rows` for lookups by key.
        """
        self._dropped += count

    def has(self, start: bytes, end: bytes) -> bool:
        """Return whether there is a row or a removal with start <= key < end."""
        if not self.rows:
            return False
        self._sort()
        at: int = bisect_left(self._keys, start, self._dropped)
        return at < len(self._keys) and self._keys[at] < end

    def first_entries(self, start: bytes, end: bytes, reverse: bool, count: int) -> list[bytes] | None:
        """Return the first or, with `reverse`, the last `count` name index entries with start <= entry < end.

        Removed rows have entries too. Return None if there are more new keys than one call may sort.
        """
        entries = self._entries
        behind = len(self.rows) - self._indexed
        if behind > _INDEXED_MAX:
            some = islice(self.rows, self._indexed, self._indexed + _INDEXED_MAX)
            merge_sorted(entries, sorted(name_codec.entries(some)))
            self._indexed += _INDEXED_MAX
            return None
        if behind:
            merge_sorted(entries, sorted(name_codec.entries(islice(reversed(self.rows), behind))))
            self._indexed += behind
        at: int = bisect_left(entries, start)
        stop: int = bisect_left(entries, end, at)
        return entries[max(at, stop - count) : stop] if reverse else entries[at : min(stop, at + count)]

    def snapshot(self, start: bytes, end: bytes, reverse: bool = False) -> Snapshot | None:
        """Return the rows with start <= key < end, or None if there are none. Pass the result to `release` later."""
        if not self.rows:
            return None
        self._sort()
        at = bisect_left(self._keys, start, self._dropped)
        if (stop := bisect_left(self._keys, end, at)) == at:
            return None
        self._snapshots.add(snapshot := Snapshot(self._keys, self.rows, at, stop, reverse))
        return snapshot

    def freeze(self, end: bytes) -> FrozenRows:
        """Snapshot the rows with keys below `end`, and return a function that yields them from a given key on.

        The snapshot copies the list of keys, but not the bytes of the rows.
        """
        self._sort()
        keys = self._keys[self._dropped : bisect_left(self._keys, end, self._dropped)]
        rows = self.rows.copy()
        return lambda start: iter(Snapshot(keys, rows, bisect_left(keys, start), len(keys)))

    def release(self, snapshot: Snapshot) -> None:
        """Forget a snapshot that is no longer used."""
        self._snapshots.discard(snapshot)

    def _detach(self) -> None:
        while self._snapshots:
            self._snapshots.pop().detach()

    def _sort(self) -> None:
        if count := len(self.rows) - len(self._keys):  # A dictionary keeps the order in which keys were added.
            merge_sorted(self._keys, sorted(islice(reversed(self.rows), count)))


def merge_sorted(keys: list[bytes], added: list[bytes]) -> None:
    """Merge the sorted new keys `added` into the sorted list `keys`. Consecutive ones are inserted as one slice."""
    count = len(added)
    at = done = runs = 0
    while done < count:
        if runs >= _RUNS_MAX and count - done > _INSERTED_MAX:
            keys.extend(added[done:])
            keys.sort()
            return
        at = bisect_left(keys, added[done], at)
        stop = bisect_left(added, keys[at], done) if at < len(keys) else count
        keys[at:at] = added[done:stop]
        done = stop
        runs = runs + 1


def merge_newer(newer: Iterator[Item], older: Iterator[Item], reverse: bool = False) -> Iterator[Item]:
    """Merge two iterators in key order or its reverse. Of two items with the same key, yield the one from `newer`."""
    ahead = next(newer, None)
    for item in older:
        while ahead is not None and (ahead[0] > item[0] if reverse else ahead[0] < item[0]):
            yield ahead
            ahead = next(newer, None)
        if ahead is None or ahead[0] != item[0]:
            yield item
    if ahead is not None:
        yield ahead
        yield from newer
