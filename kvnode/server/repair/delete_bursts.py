"""Detects bulk deletes and mass expiries, during which the purge leaves tombstones for later.

The first steps of a purge cost more CPU time than an eventual delete, so starting them at once would more than halve
the rate of a `delete_prefix`. Those steps are not urgent, because the tombstone must stay for `gc_grace` anyway.

Pauses draw on an allowance that is refilled only between bursts, and only while the purge is not behind. No pattern of
deletes can therefore starve the purge.
"""

from __future__ import annotations

from typing import Final

WINDOW_S: Final = 1.0
DELETES_MIN: Final = 200
"""Number of deletes within one window that make it part of a burst."""
PAUSE_S_MAX: Final = 60.0
"""The longest time for which a burst of deletes can pause the purge. Longer bursts count as normal load."""
REFILL: Final = 0.25
"""Seconds of pause that the tombstone purge earns for each second without a burst of deletes.

The purge spends this allowance by pausing during bursts. At this rate, it runs at least 80% of the time.
"""


class DeleteBursts:
    """Detects bursts of eventual deletes or of expiries on this node, by counting them in fixed time windows."""

    def __init__(self, now_s: float) -> None:
        self.deletes = 0
        """The deletes of the current window. The caller increments it."""
        self._window_ends_s = self._checked_s = now_s
        self._is_in_burst = False
        self._allowance_s = PAUSE_S_MAX

    def should_pause(self, now_s: float, *, is_behind: bool = False) -> bool:
        """Return whether the purge should pause for a burst of deletes. Call it on every tick.

        Returns False once the allowance of time for pausing is used up, even during a burst.
        """
        refill = 0.0 if is_behind else REFILL
        gained_s = (now_s - self._checked_s) * (-1.0 if self._is_in_burst else refill)
        self._allowance_s = min(PAUSE_S_MAX, max(0.0, self._allowance_s + gained_s))
        self._checked_s = now_s
        if self.deletes >= DELETES_MIN:
            self._is_in_burst = True
        if now_s >= self._window_ends_s:
            self._is_in_burst = self.deletes >= DELETES_MIN
            self.deletes = 0
            self._window_ends_s = now_s + WINDOW_S
        return self._is_in_burst and self._allowance_s > 0
