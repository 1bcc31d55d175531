"""The keys that are asked for most, found in constant memory.

Decides: which keys are worth a counter, and how long ago is "lately".  Leaves to others: which requests are looked at
(`kvnode.metrics`).

When the counters are used up, all are lowered by their median, which frees half of them.  So a count is too low by at
most 2 / `COUNTERS_MAX` of all requests.

Source: Misra and Gries, "Finding Repeated Elements" (1982).
"""

from __future__ import annotations

from collections import Counter
from typing import Final

COUNTERS_MAX: Final = 256
PERIOD_S: Final = 5.0
SHARE_MIN: Final = 0.01
"""Of all requests: below that, a sample of some hundred cannot tell a hot key from a lucky one."""


class HotKeys:
    """Counts of names in the present period and in the one before it."""

    def __init__(self, now_s: float) -> None:
        self._counts: dict[bytes, int] = {}
        self._before: dict[bytes, int] = {}
        self._total = self._total_before = 0
        self._began_s = self._turned_s = now_s

    def add(self, name: bytes, weight: int, now_s: float) -> None:
        """Count a request that stands for `weight`.  The first of a name stands for itself alone: among very many keys,
        whichever happened to be sampled would look hot."""
        self._turn(now_s)
        self._total += weight
        counts = self._counts
        counts[name] = counts[name] + weight if name in counts else 1
        if len(counts) >= COUNTERS_MAX:
            median = sorted(counts.values())[COUNTERS_MAX // 2]
            self._counts = {kept: count - median for kept, count in counts.items() if count > median}

    def rates(self, now_s: float) -> list[tuple[bytes, float]]:
        """Return the names that stand out lately, each with its requests a second, the hottest first."""
        self._turn(now_s)
        span_s = max(1.0, min(now_s - self._began_s, now_s - self._turned_s + PERIOD_S))
        counts = Counter(self._before) + Counter(self._counts)
        least = max(1.0, SHARE_MIN * (self._total + self._total_before))
        return [(name, count / span_s) for name, count in counts.most_common() if count > least]

    def _turn(self, now_s: float) -> None:
        periods = int((now_s - self._turned_s) / PERIOD_S)
        if periods > 0:
            self._before, self._total_before = (self._counts, self._total) if periods == 1 else ({}, 0)
            self._counts, self._total = {}, 0
            self._turned_s += periods * PERIOD_S
