"""Find the runs of tombstones that deletes leave, so that not even the first scan has to read them (R96).

For each partition, the finder remembers the range of recently deleted keys and reads it in the background. Each delete
pays for `_ROWS_PER_DELETE` rows, so scattered deletes in a large store cause little reading. A run that is not found
here is found by the first scan that passes it.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import body_is_absent
from kvnode.core.model.record import ENTRY_BODY_AT, KeyState
from kvnode.server.replica.gaps import is_deleted
from kvnode.server.replica.live_rows import RUN_MIN, LiveRows
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes

_ROWS_PER_DELETE: Final = 4
_STEPS_PER_TICK: Final = 256
"""Work limit of one tick, about 1.5 ms: a step for each row and each `_STEP_BYTES`, and `RUN_MIN` for each seek."""
_STEP_BYTES: Final = 16 * 1024
_GATHER_S: Final = 2.0
"""How long the deletes of a partition are gathered before their range is read."""


class _Deleted:
    """The range of a partition's keys that were deleted since it was last read."""

    __slots__ = ("due_s", "first", "last", "rows")

    def __init__(self, key: bytes) -> None:
        self.first = self.last = key
        self.rows = 0
        """Number of rows that may still be read."""
        self.due_s = 0.0


class GapFinder:
    """Reads the ranges of recent deletes, a few rows in each tick."""

    def __init__(self, registers: Registers) -> None:
        self._registers = registers
        self._deleted: dict[bytes, _Deleted] = {}
        self._ready: dict[bytes, _Deleted] = {}
        """The partitions with enough deletes for a gap, in the order in which they are due."""
        self._now_s = 0.0

    def on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """Note a key that was deleted."""
        is_absent = body_is_absent(after.overlay, ENTRY_BODY_AT) if after.overlay else after.committed.is_tombstone
        if not is_absent or (after.committed.body == before.committed.body and after.overlay == before.overlay):
            return  # a step of a purge leaves the tombstone as it was
        prefix = key[:2]
        ranges = self._registers.gaps.partitions.get(prefix)
        if (ranges is not None and ranges.end_of(key)) or not self._registers.is_row_key(key):
            return
        deleted = self._deleted.get(prefix)
        if deleted is None:
            deleted = self._deleted[prefix] = _Deleted(key)
        deleted.first, deleted.last = min(deleted.first, key), max(deleted.last, key)
        deleted.rows += _ROWS_PER_DELETE
        if deleted.rows >= RUN_MIN * _ROWS_PER_DELETE and prefix not in self._ready:
            deleted.due_s = self._now_s + _GATHER_S
            self._ready[prefix] = deleted

    def tick(self, now_s: float) -> None:
        """Read a part of the ranges that are due. Raises DamagedRow."""
        self._now_s = now_s
        if not self._ready:
            return
        reading, steps = LiveRows(self._registers), _STEPS_PER_TICK
        while steps > 0 and self._ready:
            prefix, deleted = next(iter(self._ready.items()))
            if deleted.due_s > now_s:
                break
            steps = self._read(reading, deleted, steps - RUN_MIN)
            if deleted.rows <= 0:
                del self._ready[prefix], self._deleted[prefix]
        reading.finish()

    def _read(self, reading: LiveRows, deleted: _Deleted, steps: int) -> int:
        """Read on until the first live key after the range, or until `steps` are used. Return the steps left."""
        rows = reading.rows(deleted.first, deleted.first[:2] + b"\xff")
        try:
            for key, stored in rows:
                steps -= 1 + held_bytes(stored) // _STEP_BYTES
                deleted.first, deleted.rows = key + b"\0", deleted.rows - 1
                if key > deleted.last and not is_deleted(self._registers.known(key)):
                    break
                if steps <= 0 or deleted.rows <= 0:
                    return steps
        finally:
            rows.close()
        deleted.rows = 0
        return steps
