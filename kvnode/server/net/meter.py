"""The counters of one connection, which the request path increments and `kvnode.server.top` collects.

Every call is *counted*, which is cheap. A few are also *recorded* with their key and duration: the large ones, the slow
ones, and a sample of the others. `Meter.count` tells the caller which.
"""

from __future__ import annotations

from math import inf
from typing import Any, Final

LARGE_BYTES: Final = 16 * 1024
"""A call whose value and reply are smaller is never listed as large."""


class Meter:
    """What a connection has carried since it was last collected."""

    __slots__ = ("calls", "first_s", "next_sample", "received_bytes", "record", "sent_bytes", "slow_s")

    def __init__(self) -> None:
        self.first_s = inf
        """The monotonic time of the connection's first call, which `reset` keeps."""
        self.calls = 0
        self.received_bytes = 0
        self.sent_bytes = 0
        self.record: Any = None
        """The collector's record of the calls, or None if the connection has made none since it was collected."""
        self.slow_s = -inf
        """A slower call is recorded. It starts at minus infinity, so that the first call creates `record`."""
        self.next_sample = 0
        """The value of `calls` from which a sampled call is recorded."""

    def count(self, is_sampled: bool, size_bytes: int, took_s: float) -> bool:
        """Count a call, and return whether it must be recorded."""
        self.calls += 1
        return took_s > self.slow_s or size_bytes >= LARGE_BYTES or (is_sampled and self.calls >= self.next_sample)

    def reset(self) -> None:
        """Begin again, after the counts have been collected."""
        self.calls = self.received_bytes = self.sent_bytes = self.next_sample = 0
        self.record = None
        self.slow_s = -inf
