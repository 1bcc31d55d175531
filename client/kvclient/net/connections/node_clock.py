"""Estimates a node's clock from the time in its WELCOME and in each PONG."""

from __future__ import annotations

import asyncio
from math import inf

from kvclient import runtime


class NodeClock:
    """An estimate of one node's clock that may be up to one round trip ahead of it, but is never behind.

    Expiry times are computed from this estimate, and a key must not expire early, because it may be a lock (R81).
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._can_freeze = isinstance(loop, asyncio.BaseEventLoop)  # uvloop and the simulator have their own clocks
        self.offset_ms = 0.0
        """The node's time minus this machine's monotonic time."""
        self._rtt_s = inf
        self.rtt_s = 0.0
        """The shortest recent round trip to the node."""

    def real_s(self, loop_s: float) -> float:
        """Convert a loop time to real monotonic time. They differ while a library such as freezegun patches `time`."""
        if self._can_freeze and runtime.is_time_patched():
            runtime.warn_if_frozen(self._loop.time)
            return loop_s - self._loop.time() + runtime.monotonic_s()
        return loop_s

    def time_ms(self, now_s: float) -> int:
        """Return the node's time at the loop time `now_s`, in milliseconds since 1970."""
        return int(self.real_s(now_s) * 1000 + self.offset_ms)

    def learn(self, sent_s: float, now_s: float, node_ms: int) -> None:
        """Update the estimate of the node's clock from a reply that carried the node's time, `node_ms`.

        The request was sent at `sent_s` and answered at `now_s`, both converted by `real_s`. A sample is ignored if its
        round trip was much longer than the shortest one.
        """
        rtt_s = max(0.0, now_s - sent_s)
        if rtt_s <= 2 * self._rtt_s + 0.001:
            self._rtt_s = self.rtt_s = min(rtt_s, self._rtt_s)
            self.offset_ms = node_ms + rtt_s * 1000 - now_s * 1000

    def accept_next(self) -> None:
        """Accept the next sample, however long its round trip is."""
        self._rtt_s = inf
