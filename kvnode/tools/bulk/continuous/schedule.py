"""Decide when the follower takes its next snapshot, so that it does not keep harming the cluster's clients. No I/O.

The interval is usually `--every`. It is longer in two cases:

- A snapshot pauses all writes for the follower's round trip (R115). Long pauses may take 1% of the time, so a follower
  that is 50 ms away takes a snapshot at most every 5 s.
- A SQLite node copies its database if many writes arrive while a snapshot is open. If that happens twice in a row,
  snapshots may be open for a tenth of the time.

A single long pause or copy changes nothing, and the interval returns to `--every` as soon as the cause has gone.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from kvnode.tools.admin.output import duration

LONG_PAUSE_S = 0.025
PAUSED_SHARE = 0.01
PAUSE_INTERVAL_S_MAX = 60.0
OPEN_SHARE = 0.1
COPY_INTERVAL_S_MIN = 60.0
COPY_INTERVAL_S_MAX = 3600.0
RETRY_S = 2.0
"""The longest wait after a failure that has cost the cluster nothing."""
_PAUSES_IN_A_ROW = 3


class Cost(NamedTuple):
    """What one attempt at a point has cost the cluster, whether or not it succeeded."""

    paused_s: float = 0.0
    round_trip_s: float = 0.0
    open_s: float = 0.0
    """How long the snapshot was open."""
    copiers: tuple[str, ...] = ()
    """The nodes that have copied their database."""


class Schedule:
    """The interval between snapshots, and the reason if it is longer than the user has asked for."""

    def __init__(self, every_s: float) -> None:
        self.interval_s = every_s
        self.warning = ""
        """Why the interval is longer than `--every`, with the remedy, or ""."""
        self._every_s = every_s
        self._needed_s = 0.0
        """The shortest interval that the latest costs allow."""
        self._pauses_s = deque([0.0] * _PAUSES_IN_A_ROW, maxlen=_PAUSES_IN_A_ROW)
        self._last = Cost()

    @property
    def retry_s(self) -> float:
        """The time from the start of a failed attempt to the next one."""
        return max(self._needed_s, min(self._every_s, RETRY_S))

    def note(self, cost: Cost) -> None:
        """Adjust the interval to the cost of the latest attempt."""
        self._pauses_s.append(cost.paused_s)
        # A busy node may answer late once, but the distance will make every pause long.
        pause_s = max(min(self._pauses_s), min(cost.paused_s, cost.round_trip_s))
        limits = [(0.0, "")]  # each a shortest interval with its reason
        if pause_s > LONG_PAUSE_S:
            why = (
                f"each snapshot pauses the cluster's writes for {pause_s * 1000:.0f} ms; run the follower nearer to the"
                " nodes, and check that neither they nor the follower lack CPU time"
            )
            limits.append((min(PAUSE_INTERVAL_S_MAX, pause_s / PAUSED_SHARE), why))
        if cost.copiers and self._last.copiers:
            why = (
                f"each snapshot stays open for {duration(cost.open_s)}, which makes {', '.join(cost.copiers)} copy the"
                " SQLite database; raise --pace, or use RocksDB"
            )
            limits.append((min(COPY_INTERVAL_S_MAX, max(COPY_INTERVAL_S_MIN, cost.open_s / OPEN_SHARE)), why))
        self._needed_s, why = max(limits)
        if (open_s := min(cost.open_s, self._last.open_s)) > max(self._needed_s, 2 * self._every_s):
            self._needed_s, why = open_s, "reading a snapshot takes that long; raise --pace or --every"
        self._last = cost
        self.interval_s = max(self._every_s, self._needed_s)
        self.warning = ""
        if self._needed_s > self._every_s:
            self.warning = f"taking a point only every {duration(self.interval_s)}, because {why}"
