"""Keeps a client that writes one key again and again from starving the key's other writers.

The winner of a conflict can send its next write before the others learn that they lost, so it could win forever. After
a conflict, a client therefore pauses after 1 write, then after 2, 4 and so on. A client without conflicts pauses too,
first after `WINS_MIN` writes, because it may be such a winner.
"""

from __future__ import annotations

from typing import Final

from kvclient import runtime

WINS_MIN: Final = 8


class Yielding:
    """Counts one client's successful conditional writes of one key, and says when to pause."""

    def __init__(self, wins_max: int) -> None:
        """`wins_max` is the greatest number of writes between two pauses."""
        self._wins_max = wins_max
        self._wins = 0
        self._wins_before_pause = WINS_MIN

    def lose(self) -> None:
        """Record a conflict."""
        self._wins = 0
        self._wins_before_pause = 1

    def win(self, took_s: float) -> float:
        """Record a success, and return the seconds to pause: none, or about as many as the write took."""
        self._wins += 1
        if self._wins < self._wins_before_pause:
            return 0.0
        self._wins = 0
        self._wins_before_pause = min(2 * self._wins_before_pause, self._wins_max)
        return took_s * (0.5 + runtime.fraction())
