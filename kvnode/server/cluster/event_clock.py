"""The time of the current event, which is a frame of messages or a timer.

One frame can hold hundreds of requests, and each needs the time. Its handlers therefore share one reading of each
clock. Outside an event, every call reads the clock.
"""

from __future__ import annotations

from kvnode.server.runtime import Clock


class EventClock:
    """Reads the node's clocks once for each event.

    An event lasts from `Batcher.hold` to `Batcher.release`, which clear the readings. `Batcher` is a subclass, so that
    this costs no further call.
    """

    def __init__(self, clock: Clock) -> None:
        self._wall_ms = clock.wall_ms
        self._monotonic_s = clock.monotonic_s
        self._holds = 0
        """The number of nested events that are being handled."""
        self._now_ms = 0
        """The current event's wall-clock time, or 0 until that is read."""
        self._now_s = -1.0
        """The current event's monotonic time, or -1 until that is read."""

    def now_ms(self) -> int:
        """Return the cluster's wall-clock time."""
        now_ms = self._now_ms or self._wall_ms()
        if self._holds:
            self._now_ms = now_ms
        return now_ms

    def now_s(self) -> float:
        """Return the monotonic time."""
        now_s = self._now_s if self._now_s >= 0.0 else self._monotonic_s()
        if self._holds:
            self._now_s = now_s
        return now_s
