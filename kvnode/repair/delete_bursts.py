"""Detects bulk deletes, during which the purge leaves tombstones for later.

The first steps of a purge cost more CPU time than the eventual delete before them, so starting them at once would more
than halve the rate of a `delete_prefix`. They are not urgent, because the tombstone then stays for gc_grace anyway.
"""

from __future__ import annotations

from typing import Final

WINDOW_S: Final = 1.0
DELETES_MIN: Final = 200
"""Number of eventual deletes within one window that make it part of a burst."""
BURST_S_MAX: Final = 60.0
"""Deletes that go on for longer are the normal load, and the purge must keep up with them."""


class DeleteBursts:
    """Counts the eventual deletes that this node applies, in fixed windows."""

    def __init__(self) -> None:
        self.deletes = 0
        """The deletes of the current window. The caller increments it."""
        self._window_ends_s = 0.0
        self._began_s: float | None = None

    def is_in_burst(self, now_s: float) -> bool:
        """Return whether a burst is in progress that began less than `BURST_S_MAX` ago. Call it at every tick."""
        if self.deletes >= DELETES_MIN and self._began_s is None:
            self._began_s = now_s
        if now_s >= self._window_ends_s:
            if self.deletes < DELETES_MIN:
                self._began_s = None
            self.deletes, self._window_ends_s = 0, now_s + WINDOW_S
        return self._began_s is not None and now_s < self._began_s + BURST_S_MAX
