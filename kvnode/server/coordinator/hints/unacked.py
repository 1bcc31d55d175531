"""Track recently sent keys until a heartbeat acknowledges them, so that lost updates can be turned into hints.

Eventual writes and commit notifications are sent without waiting for a reply. A link delivers in order, so a heartbeat
reply proves that everything sent before the heartbeat was received. Received data is assumed to be on disk a second
later, and anti-entropy covers slower disks. Keys are grouped into periods of about a second, so tracking a request
costs only one dictionary operation.

Suppose that periods end at 10 s, 11 s and 12 s, and that a node answers the heartbeat of 12.5 s. What was sent before
11.5 s then counts as stored, which covers the first two periods. If the link fails now, the keys of the third period
and of the current one become hints.

At most `keys_max` keys are tracked. Beyond that, the keys of the oldest period are dropped early, and counted as
forgotten.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Final

PERIOD_S: Final = 1.0
_SYNC_S: Final = 1.0
"""Time that a replica is assumed to need to make a received update durable."""


class _Period:
    """The keys of a period that has ended, each with the bitmask of its recipients."""

    def __init__(self, ended_s: float, keys: dict[bytes, int]) -> None:
        self.ended_s = ended_s
        self.keys = keys


class UnackedKeys:
    """The recently sent keys that not all replicas have acknowledged, each with the bitmask of its recipients."""

    def __init__(self, keys_max: int) -> None:
        self.keys: dict[bytes, int] = {}
        """The keys of the current period, each with the bitmask of its recipients. Senders add them directly."""
        self.forgotten = 0
        """Number of keys dropped before all nodes had acknowledged them."""
        self._keys_max = keys_max
        self._period_began_s = 0.0
        self._closed: deque[_Period] = deque()
        """The earlier periods, oldest first. Those without keys are left out."""
        self._stored_before_s: defaultdict[int, float] = defaultdict(float)
        """Maps a node's index to a monotonic time. Everything sent to that node before then counts as stored."""

    def acknowledge(self, index: int, sent_s: float) -> None:
        """Record that node `index` has replied to the heartbeat sent at `sent_s`."""
        self._stored_before_s[index] = max(self._stored_before_s[index], sent_s - _SYNC_S)

    def tick(self, now_s: float, up: int) -> None:
        """End the current period if it is due, and drop old ones. `up` is the bitmask of the connected nodes."""
        if now_s - self._period_began_s >= PERIOD_S:
            self.close(now_s)
        self._drop_acknowledged(now_s, up)
        self._drop_excess()

    def _drop_acknowledged(self, now_s: float, up: int) -> None:
        # A disconnected node cannot acknowledge anything, so waiting for it would keep every period.
        connected = [index for index in range(up.bit_length()) if up & (1 << index)]
        stored_before_s = min([self._stored_before_s[index] for index in connected], default=now_s)
        while self._closed and self._closed[0].ended_s < stored_before_s:
            self._closed.popleft()

    def _drop_excess(self) -> None:
        excess = self.held - self._keys_max
        while self._closed and excess > 0:
            oldest = self._closed.popleft()
            excess -= len(oldest.keys)
            self.forgotten += len(oldest.keys)
        if excess > 0:  # the current period alone exceeds the limit
            self.forgotten += len(self.keys)
            self.keys = {}

    def close(self, now_s: float) -> None:
        """End the current period, so that a later heartbeat can acknowledge it, and start a new one."""
        self._period_began_s = now_s
        if self.keys:
            self._closed.append(_Period(now_s, self.keys))
            self.keys = {}

    @property
    def held(self) -> int:
        """Number of tracked keys. A key that was sent in several periods counts several times."""
        return len(self.keys) + sum(len(period.keys) for period in self._closed)

    def latest_recipients(self, key: bytes) -> int:
        """Return the bitmask of the recipients of `key` in this period or the one before. They may not have synced."""
        if key in self.keys:
            return self.keys[key]
        if not self._closed:
            return 0
        newest = self._closed[-1]
        is_previous_period = newest.ended_s == self._period_began_s
        return newest.keys.get(key, 0) if is_previous_period else 0

    def unacknowledged(self, index: int) -> list[dict[bytes, int]]:
        """Return the keys of each closed period that node `index` has not acknowledged. They no longer change."""
        stored_before_s = self._stored_before_s[index]
        return [period.keys for period in self._closed if period.ended_s >= stored_before_s]
