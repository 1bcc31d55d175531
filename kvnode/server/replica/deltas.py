"""The row deltas that this replica has stored, and reads of rows with their deltas applied (R95).

`kvnode.server.storage.row_delta` defines the encoding. All deltas are also held in memory, so a read costs no second
lookup. A delta normally lasts milliseconds, until the commit of its tombstone replaces the row.

At most `_COUNT_MAX` deltas are held, over rows that a clean stop has room to write in full; older releases do not know
deltas. Beyond that, the caller writes whole rows.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from itertools import islice
from typing import Final

from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState
from kvnode.server.storage import row_delta
from kvnode.server.storage.engine import Engine

_COUNT_MAX: Final = 16_384
_BYTES_MIN: Final = 4 << 20
_BYTES_MAX: Final = 128 << 20
_FREE_PART: Final = 4
"""The free disk space divided by this limits the total size of the rows that have deltas."""
_LINGER_S: Final = 10.0
"""Age from which a delta may be merged into its row to make room for newer deltas.

A delta lasts that long if its tombstone is waiting for a quorum, or if it holds a promise.
"""


class _Held:
    __slots__ = ("encoded", "row_bytes", "since_s")

    def __init__(self, encoded: bytes, row_bytes: int, since_s: float) -> None:
        self.encoded = encoded
        self.row_bytes = row_bytes
        self.since_s = since_s


class Deltas:
    """Writes, applies and removes the deltas of one storage engine."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.held: dict[bytes, _Held] = {
            row_delta.key_of(name): _Held(encoded, 0, 0.0) for name, encoded in engine.scan_meta(row_delta.PREFIX)
        }
        """The deltas by row key, oldest first."""
        self.is_closed = False
        """Set when the node stops. Messages that arrive while it drains must not leave new deltas."""
        self._row_bytes = 0
        self._row_bytes_max = _BYTES_MIN
        self._superseded: list[bytes] = []
        self._now_s = 0.0

    def apply(self, key: bytes, row: KeyState) -> KeyState:
        """Return the stored state of a key, given its row. Raises DamagedRow."""
        held = self.held.get(key)
        return row if held is None else row_delta.apply(key, row, held.encoded)

    def apply_all(
        self, rows: Generator[tuple[bytes, KeyState], None, None]
    ) -> Generator[tuple[bytes, KeyState], None, None]:
        """Yield the rows of a scan with their deltas applied."""
        try:
            for key, row in rows:
                yield key, self.apply(key, row)
        finally:
            rows.close()

    def is_current(self, key: bytes) -> bool:
        """Return whether the key's delta applies to its row. After a crash, the row may be the newer of the two."""
        row = self._engine.load(key) or EMPTY_KEY_STATE
        return self.apply(key, row) is not row

    def encode(self, key: bytes, state: KeyState, row_bytes: int) -> bytes:
        """Return the delta from the key's row to `state`, or empty bytes if the whole row must be written.

        No write of the key's whole row may be in flight, because the delta refers to the row that is readable now.
        """
        is_full = len(self.held) >= _COUNT_MAX or self._row_bytes + row_bytes > self._row_bytes_max
        if self.is_closed or (is_full and self.held and key not in self.held):
            return b""
        return row_delta.encode(self._engine.load(key) or EMPTY_KEY_STATE, state)

    def put(self, key: bytes, encoded: bytes, row_bytes: int, sync: bool, callback: Callable[[], None]) -> None:
        """Write a result of `encode`, after `supersede` has dropped the key's previous delta."""
        self.held[key] = _Held(encoded, row_bytes, self._now_s)
        self._row_bytes += row_bytes
        self._engine.put_meta(row_delta.name_of(key), encoded, sync=sync, callback=callback)

    def supersede(self, key: bytes) -> None:
        """Drop the key's delta, because the caller is about to replace or remove the row.

        The stored copy is removed later, so that no crash keeps the removal and loses the new row.
        """
        held = self.held.pop(key, None)
        if held is not None:
            self._row_bytes -= held.row_bytes
            self._superseded.append(key)

    def remove_superseded(self) -> None:
        """Remove the stored deltas whose rows have been replaced."""
        for key in self._superseded:
            if key not in self.held:
                self._engine.remove_meta(row_delta.name_of(key), sync=False, callback=None)
        self._superseded.clear()

    def tick(self, now_s: float) -> list[bytes]:
        """Remove superseded deltas, and return the keys whose whole rows should be written to make room for more."""
        self._now_s = now_s
        self.remove_superseded()
        if len(self.held) * 2 < _COUNT_MAX and self._row_bytes * 8 < _BYTES_MIN:
            return []
        self._row_bytes_max = max(_BYTES_MIN, min(_BYTES_MAX, self._engine.free_bytes() // _FREE_PART))
        if (len(self.held) * 2 < _COUNT_MAX and self._row_bytes * 2 < self._row_bytes_max) or not self._engine.writable:
            return []
        return [key for key, held in islice(self.held.items(), 4) if held.since_s < now_s - _LINGER_S]
