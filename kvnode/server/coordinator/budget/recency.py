"""Choose the least recently used (LRU) keys of a store, with bounded memory and without writes (R131, R158).

Each node evicts from some of the partitions, and keeps their most recently used keys in an in-memory LRU list. Expired
keys in the list are evicted first. Keys outside the list come second, and are found by scanning the rows. Their last
use was before that of every listed key, or before this node took over their partition. The unexpired keys in the list
come last. The order is therefore exact while the list has room for all keys.

`Recency.oldest` summarizes the oldest keys for the other nodes, and `bytes_used_before` reads that summary.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from typing import Final

from kvclient.wire.values import body_expires_ms
from kvnode.core.merkle import live_size
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import partition_of, partition_prefix, prefix_of
from kvnode.core.paxos.register import visible_body
from kvnode.server.replica.register_cache import Registers

_ENTRY_BYTES: Final = 300
"""Memory overhead of one key in the LRU list."""
_SCAN_ROWS: Final = 256
_SCAN_BYTES: Final = 1 << 20
_EXPIRED_MAX: Final = 1024
"""Maximum number of expiry times that one call of `Recency.expire` examines."""
_SUMMARIZED_MAX: Final = 256
"""Maximum number of least recently used keys that a budget report describes in detail."""


class _Use:
    """The time at which a key in the LRU list was last used, and its value's size and expiry at that time."""

    __slots__ = ("at_s", "expires_ms", "size_bytes")

    def __init__(self, at_s: float, size_bytes: int, expires_ms: int) -> None:
        self.at_s = at_s
        self.size_bytes = size_bytes
        self.expires_ms = expires_ms


class Recency:
    """The order in which the keys of one store were last used, as far as this node has seen."""

    def __init__(self, store: bytes, registers: Registers) -> None:
        self._store = store
        self._registers = registers
        self.bytes_max = 0
        """Memory limit of the LRU list. Beyond it the oldest keys are dropped, and a scan finds them again."""
        self.listed_bytes = 0
        """The total size of the keys in the LRU list and their values, including the expired ones."""
        self.expired_bytes = 0
        self._listed: OrderedDict[bytes, _Use] = OrderedDict()
        """The LRU list: first the expired keys, then the others, least recently used first."""
        self._bytes = 0
        self._expiries: list[tuple[int, bytes]] = []
        """Heap of (expiry time, key) for the keys in the LRU list. It may also have entries for replaced values."""
        self._expired: set[bytes] = set()
        self._unscanned: set[int] = set()
        """The partitions that may have keys that are not in the LRU list."""
        self._cursor = b""
        """The row key at which the scan of a partition resumes, or empty."""
        self._found: list[bytes] = []
        """Eviction candidates from the latest batch of scanned rows: live keys that are not in the LRU list."""

    def on_read(self, key: bytes, now_s: float) -> None:
        """Make a row key the most recently used one, if it has a value that has not expired. Raises DamagedRow."""
        use = self._listed.get(key)
        if use is None:
            self.use(key, self._registers.get(key).latest, now_s)
        elif key not in self._expired:
            use.at_s = now_s
            self._listed.move_to_end(key)

    def use(self, key: bytes, state: KeyState, now_s: float) -> None:
        """Make a row key the most recently used one, or remove it from the list if it has no value."""
        if key in self._listed:
            self._remove(key)
        if not (size_bytes := live_size(key, state)):
            return
        expires_ms = body_expires_ms(visible_body(state))
        self._listed[key] = _Use(now_s, size_bytes, expires_ms)
        self._bytes += len(key) + _ENTRY_BYTES
        self.listed_bytes += size_bytes
        if expires_ms:
            heapq.heappush(self._expiries, (expires_ms, key))
        while self._bytes > self.bytes_max:
            self._unscanned.add(partition_of(self._remove(next(iter(self._listed)))))
        if len(self._expiries) > 2 * len(self._listed):
            self._expiries = [(use.expires_ms, listed) for listed, use in self._listed.items() if use.expires_ms]
            heapq.heapify(self._expiries)

    def _remove(self, key: bytes) -> bytes:
        size_bytes = self._listed.pop(key).size_bytes
        self._bytes -= len(key) + _ENTRY_BYTES
        self.listed_bytes -= size_bytes
        if key in self._expired:
            self._expired.remove(key)
            self.expired_bytes -= size_bytes
        return key

    def expire(self, now_ms: int) -> None:
        """Move the keys that have expired to the front of the LRU list, so that they are evicted first."""
        for _ in range(_EXPIRED_MAX):
            if not self._expiries or self._expiries[0][0] > now_ms:
                return
            expires_ms, key = heapq.heappop(self._expiries)
            use = self._listed.get(key)
            if use is not None and use.expires_ms == expires_ms and key not in self._expired:
                self._listed.move_to_end(key, last=False)
                self._expired.add(key)
                self.expired_bytes += use.size_bytes

    def follow(self, before: set[int], led: set[int]) -> None:
        """Update the LRU list after a change in the set of partitions from which this node evicts.

        `before` is the old set of partitions, and `led` is the new one.
        """
        if before - led:
            for key in [key for key in self._listed if partition_of(key) not in led]:
                self._remove(key)
        self._unscanned = (self._unscanned & led) | (led - before)

    def rescan(self, partitions: set[int]) -> None:
        """Schedule a scan of `partitions` for keys that are not in the LRU list."""
        self._unscanned |= partitions

    @property
    def may_have_unlisted(self) -> bool:
        """Whether a scan of the rows has found, or may still find, keys that are not in the LRU list."""
        return bool(self._found or self._cursor or self._unscanned)

    @property
    def needs_scan(self) -> bool:
        """Whether rows must be scanned before `pop`, because older keys may exist outside the LRU list."""
        return not self._found and bool(self._cursor or self._unscanned)

    @property
    def next_used_s(self) -> float | None:
        """The monotonic time at which the next key to evict was last used.

        It is None if there is no key to evict, or if that key is not in the LRU list.
        """
        return None if self._found or not self._listed else self._listed[next(iter(self._listed))].at_s

    def scan(self, now_ms: int) -> int:
        """Scan one batch of rows for keys that are not in the LRU list, and return the number of rows read.

        `needs_scan` must be true. Raises DamagedRow.
        """
        start = self._cursor or partition_prefix(self._unscanned.pop()) + self._store + b"\0"
        self._cursor = b""  # a damaged row ends the scan of its partition
        end = prefix_of(start) + self._store + b"\1"
        rows, is_end = self._registers.scans.some_rows(start, end, _SCAN_ROWS, _SCAN_BYTES)
        self._cursor = b"" if is_end else rows[-1][0] + b"\0"
        found = [
            (_has_expired(state, now_ms), key)
            for key, state in rows
            if key not in self._listed and live_size(key, state)
        ]
        self._found = [key for _, key in sorted(found)]  # `pop` takes the expired ones first
        return len(rows)

    def pop(self) -> bytes:
        """Remove and return the next key to evict, or empty bytes. The key may no longer have a value."""
        if self._found and not self._expired:
            key = self._found.pop()
            return b"" if key in self._listed else key
        return self._remove(next(iter(self._listed))) if self._listed else b""

    def oldest(self, now_s: float, wanted_bytes: int) -> list[tuple[int, int]]:
        """Summarize the unexpired keys of the LRU list as pairs of (idle milliseconds, cumulative bytes).

        Each pair means that keys of that total size have been unused for at least that long. The oldest keys come
        first, and each pair has at least 25% more bytes than the one before it. After about `wanted_bytes`, one last
        pair covers all remaining keys.
        """
        pairs: list[tuple[int, int]] = []
        total_bytes = 0
        for count, (key, use) in enumerate(self._listed.items()):
            if count >= _SUMMARIZED_MAX or total_bytes >= wanted_bytes:
                break
            if key not in self._expired:
                total_bytes += use.size_bytes
                if not pairs or 4 * total_bytes >= 5 * pairs[-1][1]:
                    pairs.append((max(0, round(1000 * (now_s - use.at_s))), total_bytes))
        return [*pairs, (0, self.listed_bytes - self.expired_bytes)]


def _has_expired(state: KeyState, now_ms: int) -> bool:
    return 0 < body_expires_ms(visible_body(state)) <= now_ms


def bytes_used_before(oldest: list[tuple[int, int]], idle_ms: float) -> int:
    """Return the total size of the keys that have been unused for longer than `idle_ms`.

    `oldest` is a summary from `Recency.oldest`. Each of its pairs holds an idle time in milliseconds, and the total
    size of the keys that have been idle for at least that long. Between the last two pairs, the result is interpolated
    linearly.
    """
    before_ms = before_bytes = 0
    for at, (pair_ms, total_bytes) in enumerate(oldest):
        if pair_ms <= idle_ms:
            if at and at == len(oldest) - 1:
                return before_bytes + int((total_bytes - before_bytes) * (before_ms - idle_ms) / (before_ms - pair_ms))
            break
        before_ms = pair_ms
        before_bytes = total_bytes
    return before_bytes
