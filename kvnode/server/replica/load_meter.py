"""Backpressure for loading large rows from disk (R192).

A request of a few bytes, such as a delete, can make a replica load megabytes, and a changed row keeps its old value in
memory until the change is durable. The meter therefore counts the bytes of the large rows that are loaded. At its limit
it is *full* until the next group commit ends, and whatever could load more rows waits for that, in order of arrival.

A row's size is unknown before it is loaded, so the last load may exceed the limit. Smaller rows are not counted,
because the limits on the number of requests bound their total.

Joining the states of large CRDTs takes far longer than receiving them, so a step of joins also fills the meter, until
the next event-loop iteration (R221).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from kvnode.config import Limits
from kvnode.core.model.crdt import STEP_BYTES_MAX

COUNTED_BYTES_MIN: Final = 32 * 1024
"""The size from which a row counts as large."""
JOINED_BYTES_MIN: Final = 2048
"""The size from which a CRDT counts as large."""
_LOAD_BYTES_MAX: Final = 8 << 20
"""Working on more large rows at once would block the event loop for longer, however large the cache is."""
_FULL_S_MAX: Final = 0.25
"""The longest wait for the group commit. A stalled disk must not stop reads and heartbeats."""


def load_bytes_max(limits: Limits) -> int:
    """Return how many bytes of large rows a node works on at once."""
    return min(limits.register_bytes_max // 8, _LOAD_BYTES_MAX)


class LoadMeter:
    """Counts the bytes of recently loaded large rows, and resumes the work that waits for room."""

    def __init__(self, bytes_max: int, when_written: Callable[[Callable[[], None]], None]) -> None:
        """Create an empty meter. `when_written` calls its argument once all earlier writes are on disk."""
        self.is_full = False
        self.bytes_max = bytes_max
        self._when_written = when_written
        self.after_joins: Callable[[Callable[[], None]], object] = when_written
        """Schedules the end of the pause after a step of joins. A node sets it, so that they await no slow disk."""
        self._loaded_bytes = self._joined_bytes = 0
        self._fills = 0
        """How often the meter has become full. A callback carries this number, and empties only its own fill."""
        self._now_s = self._full_since_s = 0.0
        self._waiting: deque[Callable[[], None]] = deque()

    def add(self, size_bytes: int) -> None:
        """Count a large row that has just been loaded."""
        self._loaded_bytes += size_bytes
        if self._loaded_bytes >= self.bytes_max and not self.is_full:
            self._when_written(partial(self._empty, self._become_full()))

    def add_join(self, size_bytes: int) -> None:
        """Count a join of CRDT states with this total size. Both sides of a step's worth of joins fill the meter."""
        if size_bytes < JOINED_BYTES_MIN:
            return
        self._joined_bytes += size_bytes
        if self._joined_bytes >= 2 * STEP_BYTES_MAX and not self.is_full:
            self.after_joins(partial(self._end_joins, self._become_full()))

    def _become_full(self) -> int:
        self.is_full = True
        self._full_since_s = self._now_s
        self._fills += 1
        return self._fills

    def _end_joins(self, fill: int) -> None:
        if self._loaded_bytes >= self.bytes_max:  # the loads have reached their own limit meanwhile
            self._when_written(partial(self._empty, fill))
        else:
            self._empty(fill, self._loaded_bytes)

    def when_free(self, resume: Callable[[], None]) -> None:
        """Call `resume` once the meter has room. A caller has at most one callback waiting."""
        assert self.is_full, "only the end of a full meter calls back"
        self._waiting.append(resume)

    def tick(self, now_s: float) -> None:
        """Empty the meter if it has waited too long for the disk."""
        self._now_s = now_s
        if self.is_full and now_s - self._full_since_s >= _FULL_S_MAX:
            self._empty(self._fills)

    def _empty(self, fill: int, unwritten_bytes: int = 0) -> None:
        # After a timeout, the group commit's late callback must not empty the meter that has filled again.
        if fill == self._fills and self.is_full:
            self.is_full = False
            self._loaded_bytes = unwritten_bytes
            self._joined_bytes = 0
            while self._waiting and not self.is_full:
                self._waiting.popleft()()
