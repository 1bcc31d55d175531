"""Limits the work of filling a cache to what its hits repay.

Scans of random keys in a store far larger than a cache would keep replacing entries that are never read again. A cache
therefore pays for each attempt to add an entry from a token bucket, which its hits refill. For example, a cache that
answers 1 of 100 lookups may try to add 4 entries for that hit. It may also try for one in 16 of the misses, so that it
finds new hot keys.
"""

from __future__ import annotations

from typing import Final

_MISS_TOKENS: Final = 1
_FILL_TOKENS: Final = 16
_HIT_TOKENS: Final = 4 * _FILL_TOKENS


class FillBudget:
    """A token bucket for one cache. It starts full, with the tokens to add `burst` entries."""

    def __init__(self, burst: int) -> None:
        self._tokens_max: int = burst * _FILL_TOKENS
        self._tokens: int = self._tokens_max

    def on_hits(self, count: int) -> None:
        """Note that the cache has supplied `count` entries."""
        self._tokens = min(self._tokens_max, self._tokens + count * _HIT_TOKENS)

    def on_misses(self, count: int) -> bool:
        """Note that the cache has lacked `count` entries, and return whether it may try to add them."""
        self._tokens += count * _MISS_TOKENS
        if self._tokens < count * _FILL_TOKENS:
            return False
        self._tokens -= count * _FILL_TOKENS
        return True
