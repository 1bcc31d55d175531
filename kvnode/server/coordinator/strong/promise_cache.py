"""Cache of the promises left by successful Paxos rounds, which let a key's next round skip the prepare phase."""

from __future__ import annotations

from itertools import islice
from typing import Final

from kvnode.core.paxos.proposer import CachedPromise

_PROMISE_BYTES: Final = 300
"""Estimated memory overhead of one cached promise, excluding its key and its eventual write."""
_EVICTED_SHARE: Final = 64
"""A full cache evicts `1 / _EVICTED_SHARE` of its promises at once.

Promises are evicted in bulk because finding the first key of a dictionary can take O(n) time.
"""


class PromiseCache:
    """An LRU cache of promises by row key. A cached promise lets the key's next round start in phase 2 (R19).

    A promise is safe at any age (P3), so entries do not expire, and losing one only costs a prepare. The cache is not
    persisted, because R19 requires a restart to discard it. It holds at most `promises_max` promises and `bytes_max`
    bytes.
    """

    def __init__(self, promises_max: int, bytes_max: int) -> None:
        self._promises_max = promises_max
        self._bytes_max = bytes_max
        self._held: dict[bytes, CachedPromise] = {}
        self._bytes = 0

    def take(self, key: bytes) -> CachedPromise | None:
        """Remove and return the key's promise, or None. A promise may be used only once."""
        cached = self._held.get(key)
        if cached is not None:
            del self._held[key]
            self._bytes -= _entry_bytes(key, cached)
        return cached

    def peek(self, key: bytes) -> CachedPromise | None:
        """Return the key's promise without using it, or None."""
        return self._held.get(key)

    def clear(self) -> None:
        """Discard all promises."""
        self._held.clear()
        self._bytes = 0

    def keep(self, key: bytes, cached: CachedPromise) -> None:
        """Store the promise from a successful round, evicting the least recently used ones if necessary."""
        self.take(key)
        self._held[key] = cached
        self._bytes += _entry_bytes(key, cached)
        while self._held and (len(self._held) > self._promises_max or self._bytes > self._bytes_max):
            for oldest in list(islice(self._held, 1 + len(self._held) // _EVICTED_SHARE)):
                self.take(oldest)


def _entry_bytes(key: bytes, cached: CachedPromise) -> int:
    return _PROMISE_BYTES + len(key) + len(cached.overlay)
