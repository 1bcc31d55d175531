"""Find the deleted and expiring keys that the purge has no room to track, by reading their partitions when due.

For each partition, the sweep keeps only the earliest time at which such a key needs work. Any number of keys therefore
costs constant memory, and a partition in which nothing is due is not read.

A batch is read at every call of `tick` while the batches yield work. Otherwise the sweep runs at the pace of the row
scanner.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvnode.core.model.record import KeyState
from kvnode.server.repair.row_scanner import BATCH_BYTES, REST_S, ROWS
from kvnode.server.replica.register_cache import Registers

INTERVAL_S: Final = 10.0
"""Minimum time between two readings of one partition."""
_YIELD_MIN: Final = 1 / 16
"""Fraction of a batch that must need work for the next batch to follow without a pause."""


class Sweep:
    """Reads the partitions that have untracked keys, each when its first key is due."""

    def __init__(self, registers: Registers, offer: Callable[[bytes, KeyState], bool]) -> None:
        """`offer` receives each row, and returns whether it needs work now. It calls `note` for a row due later."""
        self._registers = registers
        self._offer = offer
        self._due_s: dict[bytes, float] = {}
        """For each partition, by its row key prefix, the monotonic time at which to read it."""
        self._read_s: dict[bytes, float] = {}
        self._next = b""
        """The row key at which the current reading resumes, or empty."""
        self._rests_until_s = 0.0

    def note(self, key: bytes, due_s: float) -> None:
        """Have the partition of `key` read at the monotonic time `due_s`, or earlier."""
        prefix = key[:2]
        due_s = max(due_s, self._read_s.get(prefix, due_s - INTERVAL_S) + INTERVAL_S)
        self._due_s[prefix] = min(due_s, self._due_s.get(prefix, due_s))

    def tick(self, now_s: float) -> None:
        """Read one batch, if a partition is due. Raises DamagedRow."""
        if now_s < self._rests_until_s or not (self._next or self._begin(now_s)):
            return
        rows, is_end = self._registers.scans.some_rows(self._next, self._next[:2] + b"\xff", ROWS, BATCH_BYTES)
        self._next = b"" if is_end else rows[-1][0] + b"\0"
        if sum([self._offer(key, state) for key, state in rows]) < _YIELD_MIN * len(rows):
            self._rests_until_s = now_s + REST_S * (len(rows) / ROWS if is_end else 1.0)

    def _begin(self, now_s: float) -> bool:
        due_s, prefix = min([(due_s, prefix) for prefix, due_s in self._due_s.items()], default=(now_s + REST_S, b""))
        if due_s > now_s:
            self._rests_until_s = now_s + REST_S
            return False
        del self._due_s[prefix]
        self._read_s[prefix], self._next = now_s, prefix
        return True
