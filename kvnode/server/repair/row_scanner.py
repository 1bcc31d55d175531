"""A slow, repeating scan of all local rows that finds background work which is not tracked in memory.

The listeners are the proposal resolver, the purge coordinator, the replica's tombstone handling and transaction
recovery. Each batch of rows is read from a fresh snapshot, so the scan does not pin old data on disk. If a key's state
in memory is newer than its row, listeners get the state in memory.

Each listener has its own cursor, and listeners at the same position share the reads. A listener without capacity keeps
its position, and later alternates with the others. Every listener therefore sees every row, a slow one blocks no other,
and the read rate stays constant. A listener that is between scans joins the first one that starts again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from kvnode.core.model.record import KeyState
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Rng

ROWS = 256
"""Maximum rows per batch. Reading a batch takes 0.5 ms (on a busy node) to 1 ms (on an idle one)."""
REST_S = 0.2
"""Pause between batches, which gives 1,280 rows per second at 0.5% of a core. Smaller batches would cost more, because
the CPU caches are cold after each pause.
"""
BATCH_BYTES = 1 << 20
"""Maximum bytes of row data per batch. 256 keys with full deduplication tables would take 150 KiB each."""
_FIRST_S = 2.0
_END = b"\xff\xff"


class RowReader(Protocol):
    """A listener that receives every scanned row."""

    @property
    def has_room(self) -> bool:
        """Whether the listener can take more rows. If not, its scan is paused."""

    def on_row(self, key: bytes, key_state: KeyState) -> None:
        """Handle one scanned row."""


class _Cursor:
    """One listener's position in its scan."""

    __slots__ = ("from_s", "listener", "next")

    def __init__(self, listener: RowReader, from_s: float) -> None:
        self.listener = listener
        self.next = b""
        """The key at which the scan resumes. If empty, the listener waits until `from_s` for its next scan."""
        self.from_s = from_s


class RowScanner:
    """Scans all local rows in small batches and passes them to its listeners."""

    def __init__(
        self,
        registers: Registers,
        rng: Rng,
        pause_s: float,
        listeners: Sequence[RowReader],
        now_s: float,
    ) -> None:
        """Create a scanner that waits about `pause_s` seconds between the end of one scan and the start of the next."""
        self._registers = registers
        self._rng = rng
        self._pause_s = pause_s
        from_s = now_s + _FIRST_S * (1.0 + rng.random())
        self._cursors = [_Cursor(listener, from_s) for listener in listeners]
        self._rests_until_s = from_s
        self.scans = 0
        """Number of times that any cursor has reached the end of the rows."""

    def tick(self, now_s: float) -> None:
        """Read one batch of rows for the next listener that is ready. Raises DamagedRow.

        Other listeners that are at the same scan position and have room receive the same batch.
        """
        if now_s < self._rests_until_s:
            return
        for cursor in self._cursors:
            if (cursor.next or cursor.from_s <= now_s) and cursor.listener.has_room:
                start = cursor.next
                break
        else:
            return
        self._rests_until_s = now_s + REST_S
        here = [cursor for cursor in self._cursors if cursor.next == start and cursor.listener.has_room]
        self._cursors = [cursor for cursor in self._cursors if cursor not in here] + here  # round-robin
        rows, is_end = self._registers.scans.some_rows(start, _END, ROWS, BATCH_BYTES)
        for key, key_state in rows:
            if not self._registers.is_row_key(key):
                continue  # written with a different partition count
            for cursor in here:
                cursor.listener.on_row(key, key_state)
        self.scans += is_end
        from_s = now_s + self._pause_s * (0.9 + 0.2 * self._rng.random()) if is_end else now_s
        for cursor in here:
            cursor.next = b"" if is_end else rows[-1][0] + b"\0"
            cursor.from_s = from_s
