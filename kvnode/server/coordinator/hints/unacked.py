"""Track recently sent keys until a heartbeat acknowledges them, so that lost updates can be turned into hints.

Eventual writes and commit notifications are sent without waiting for a reply. A link delivers in order, so a heartbeat
reply proves that everything sent before the heartbeat was received. Received data is assumed to be on disk a second
later, and anti-entropy covers slower disks. Keys are grouped into periods of about a second, so tracking a request
costs only one dictionary operation.

At most `keys_max` keys are tracked. Beyond that, the keys of the oldest period are dropped early, and counted as
forgotten.
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Final

PERIOD_S: Final = 1.0
_SYNC_S: Final = 1.0
"""Time that a replica is assumed to need to make a received update durable."""


class UnackedKeys:
    """The recently sent keys that not all replicas have acknowledged, each with the bitmask of its recipients."""

    def __init__(self, keys_max: int) -> None:
        self.keys: dict[bytes, int] = {}
        """The keys sent in the current period of about a second, each with the bitmask of its recipients.

        Senders add their keys directly.
        """
        self.forgotten = 0
        """Number of keys dropped before all nodes had acknowledged them."""
        self._keys_max = keys_max
        self._since_s = 0.0
        self._closed: deque[tuple[float, dict[bytes, int]]] = deque()
        """A tuple of (end time, sent keys) for each finished period of about a second, oldest first."""
        self._acked_s: defaultdict[int, float] = defaultdict(float)
        """Maps a node's index to a monotonic time. Everything sent to that node before then counts as stored."""

    def acknowledge(self, index: int, sent_s: float) -> None:
        """Record that node `index` has replied to the heartbeat sent at `sent_s`."""
        self._acked_s[index] = max(self._acked_s[index], sent_s - _SYNC_S)

    def tick(self, now_s: float, up: int) -> None:
        """Start a new group of sent keys about once a second, and drop the groups that are fully acknowledged.

        `up` is the bitmask of the connected nodes. Only their acknowledgements are needed, because a disconnected node
        cannot send any.
        """
        if now_s - self._since_s >= PERIOD_S:
            self.close(now_s)
        closed = self._closed
        acked_s = min([self._acked_s[index] for index in range(up.bit_length()) if up >> index & 1], default=now_s)
        while closed and closed[0][0] < acked_s:
            closed.popleft()
        held = self.held
        while closed and held > self._keys_max:
            early = len(closed.popleft()[1])
            held -= early
            self.forgotten += early
        if held > self._keys_max:
            self.forgotten += len(self.keys)
            self.keys = {}

    def close(self, now_s: float) -> None:
        """End the current group of sent keys, so that a later heartbeat can acknowledge it, and start a new one."""
        self._since_s = now_s
        if self.keys:
            self._closed.append((now_s, self.keys))
            self.keys = {}

    @property
    def held(self) -> int:
        """Number of sent keys that are currently tracked.

        Keys are grouped by periods of about a second, so a key that was sent in several periods counts several times.
        """
        return len(self.keys) + sum(len(keys) for _, keys in self._closed)

    def latest_recipients(self, key: bytes) -> int:
        """Return the bitmask of the recipients of `key` in this period or the one before. They may not have synced."""
        closed = self._closed
        return self.keys.get(key, closed[-1][1].get(key, 0) if closed and closed[-1][0] == self._since_s else 0)

    def unacknowledged(self, index: int) -> list[dict[bytes, int]]:
        """Return the sent keys that node `index` has not acknowledged, grouped by periods of about a second.

        Each dictionary maps the keys of one finished period to the bitmask of their recipients. The dictionaries no
        longer change.
        """
        since_s = self._acked_s[index]
        return [keys for closed_s, keys in self._closed if closed_s >= since_s]
