"""Promises that chosen rounds have left behind, kept for the next round of their keys."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from kvnode.core.paxos.proposer import CachedPromise

_PROMISE_BYTES: Final = 300
"""Python objects of one cached promise beside its record."""


class PromiseCache:
    """The promises that chosen rounds have left behind, by row key: leave to begin the next round in phase 2 (R19).

    One is safe at any age (P3), so the cache needs no expiry; losing one costs a prepare.  It lives in memory only: a
    restart forgets all of them, as R19 demands.  Beyond `promises_max` of them, or `bytes_max` of the records that they
    carry, the one used longest ago goes.
    """

    def __init__(self, promises_max: int, bytes_max: int) -> None:
        self._promises_max = promises_max
        self._bytes_max = bytes_max
        self._held: OrderedDict[bytes, tuple[CachedPromise, int]] = OrderedDict()  # a dict finds its first key in O(n)
        self._bytes = 0

    def take(self, key: bytes) -> CachedPromise | None:
        """Return and forget the promise of a key: one use only."""
        held = self._held.pop(key, None)
        if held is None:
            return None
        self._bytes -= held[1]
        return held[0]

    def clear(self) -> None:
        """Forget all of them."""
        self._held.clear()
        self._bytes = 0

    def keep(self, key: bytes, cached: CachedPromise) -> None:
        """Keep the promise that a chosen round left behind, as the most recent one."""
        self.take(key)
        record = cached.record
        size_bytes = len(record.body) + len(record.window) + len(cached.overlay) + _PROMISE_BYTES
        self._held[key] = (cached, size_bytes)
        self._bytes += size_bytes
        while self._held and (len(self._held) > self._promises_max or self._bytes > self._bytes_max):
            self.take(next(iter(self._held)))
