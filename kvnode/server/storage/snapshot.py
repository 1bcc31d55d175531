"""A snapshot of an engine's rows, which can be read in pages and in any order while writes continue (R115).

It includes all completed writes, and perhaps those of the group commit in progress. Until the snapshot is closed, its
rows keep using disk space and memory, even if they have been overwritten.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from kvnode.core.model.record import KeyState
from kvnode.server.storage import row_codec, row_delta

FrozenRows = Callable[[bytes], Iterator[tuple[bytes, bytes | None]]]
"""A function that iterates over a snapshot of the rows, beginning at the key that it is given.

It yields tuples of a key and its encoded row, in key order. The row is None if the key was removed. Each call
invalidates the previous call's iterator. The snapshot is released when the function is no longer referenced.
"""


def logged_first(segments: Sequence[FrozenRows], merged: FrozenRows) -> FrozenRows:
    """Return the rows of `merged`, but take the first from the log's `segments`, newest first, if it has the given key.

    A follower looks up keys that were written seconds ago (R263), and most of those then cost no seek in the database.
    """

    def rows_from(start: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        for segment in segments:
            first = next(segment(start), None)
            if first is not None and first[0] == start:
                yield first
                start += b"\0"
                break
        yield from merged(start)

    return rows_from


class Snapshot:
    """The key states that an engine held at one moment."""

    def __init__(self, rows: FrozenRows, deltas: Iterable[tuple[str, bytes]]) -> None:
        """Create a snapshot from `rows`, a function that yields the rows as they were at one moment.

        `deltas` holds the changes that were stored separately from those rows. Each is a tuple of its metadata name and
        its encoded bytes.
        """
        self._rows: FrozenRows | None = rows
        self._deltas = {row_delta.key_of(name): encoded for name, encoded in deltas}

    def page(
        self, start: bytes, end: bytes, rows_max: int, bytes_max: int
    ) -> tuple[list[tuple[bytes, KeyState]], bool]:
        """Return a tuple of the first rows with start <= key < end, and whether that range has more rows.

        The page ends after `rows_max` rows, or as soon as their total size reaches `bytes_max`. Raises DamagedRow and
        SnapshotLost.
        """
        assert self._rows is not None, "the snapshot is closed"
        states: list[tuple[bytes, KeyState]] = []
        for key, row in self._rows(start):
            if key >= end:
                break
            if row is None:
                continue
            if len(states) >= rows_max or bytes_max <= 0:
                return states, True
            states.append((key, self._state(key, row)))
            bytes_max -= len(key) + len(row)
        return states, False

    def lookup(self, keys: Iterable[bytes], bytes_max: int) -> tuple[list[tuple[bytes, KeyState]], bool]:
        """Return a tuple of the rows of those `keys` that have one, and whether `bytes_max` has left some keys unread.

        Raises DamagedRow and SnapshotLost.
        """
        assert self._rows is not None, "the snapshot is closed"
        states: list[tuple[bytes, KeyState]] = []
        for key in keys:
            if bytes_max <= 0:
                return states, True
            found, row = next(self._rows(key), (key, None))
            if found == key and row is not None:
                states.append((key, self._state(key, row)))
                bytes_max -= len(key) + len(row)
        return states, False

    def _state(self, key: bytes, row: bytes) -> KeyState:
        state = row_codec.decode(key, row)
        return row_delta.apply(key, state, self._deltas[key]) if key in self._deltas else state

    def close(self) -> None:
        """Release the files and the memory. Closing again has no effect."""
        self._rows = None
        self._deltas = {}
