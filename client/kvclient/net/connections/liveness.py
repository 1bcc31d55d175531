"""The failure detector of one connection. It does no I/O.

A node is *suspected* if it sends nothing for a second while a PING is outstanding. If the silence lasts for
`DEAD_TICKS` timer ticks, the connection is closed. Ticks are counted instead of seconds, so that a stall of the
client's event loop is not mistaken for a failure of the node.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

TICK_S: Final = 0.25
OVERDUE_TICKS: Final = 3
SUSPECT_TICKS: Final = 5
DEAD_TICKS: Final = 24
IDLE_TICKS: Final = 20
"""A node with no pending requests is pinged after it has been silent for this many ticks of `TICK_S` seconds."""
WATCH_TICKS: Final = 8
"""A node with only watches pending is pinged after it has been silent for this many ticks of `TICK_S` seconds."""
CLOCK_TICKS: Final = 240
"""Ticks (of `TICK_S`) between measurements of the node's clock on a busy connection."""


class Action(Enum):
    """What the connection has to do after a tick."""

    NOTHING = "nothing"
    MEASURE_CLOCK = "measure the node's clock again"
    PING = "send a PING"
    SUSPECT = "suspect the node"
    DISCONNECT = "abort the connection"


class Liveness:
    """A failure detector for one node. It counts the timer ticks for which the node has sent nothing."""

    def __init__(self) -> None:
        self._ticks = 0
        self._silent_ticks = 0
        self._ping_ticks = 0

    @property
    def is_pinging(self) -> bool:
        """True if the node has shown no sign of life since the last PING."""
        return self._ping_ticks > 0

    @property
    def has_become_overdue(self) -> bool:
        """True for the one tick at which a PING has been unanswered for about half a second."""
        return self._ping_ticks == OVERDUE_TICKS

    @property
    def silent_s(self) -> float:
        """The seconds for which the node has been silent, rounded up to a multiple of the check interval `TICK_S`."""
        return (self._silent_ticks + 1) * TICK_S

    @property
    def unanswered_s(self) -> float:
        """An upper bound on the seconds for which the current PING has been unanswered; 0 if there is none."""
        return (self._ping_ticks + 1) * TICK_S if self._ping_ticks else 0.0

    def note_ping(self) -> None:
        """Record that a PING was sent."""
        self._ping_ticks = 1

    def tick(self, *, has_progressed: bool, ping_after_ticks: int) -> Action:
        """Advance the failure detector by one tick, and return what the connection must do.

        `has_progressed` says whether data has moved on the connection since the last tick. A PING is due after
        `ping_after_ticks` ticks without progress.
        """
        self._ticks += 1
        if has_progressed:
            self._silent_ticks = self._ping_ticks = 0
            return Action.NOTHING if self._ticks % CLOCK_TICKS else Action.MEASURE_CLOCK
        self._silent_ticks += 1
        if not self._ping_ticks:
            return Action.PING if self._silent_ticks >= ping_after_ticks else Action.NOTHING
        self._ping_ticks += 1
        if self._ping_ticks > DEAD_TICKS:
            return Action.DISCONNECT
        return Action.SUSPECT if self._ping_ticks > SUSPECT_TICKS else Action.NOTHING
