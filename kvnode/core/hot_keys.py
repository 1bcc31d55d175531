"""Hot-key detection in constant memory, with the Misra-Gries frequent-items algorithm.

Each tracked key has a counter. When all counters are in use, the median count is subtracted from every counter, which
frees half of them. A count is therefore too low by at most 2 / `COUNTERS_MAX` of all requests. `kvnode.server.metrics`
samples the requests.

Source: Misra and Gries, "Finding Repeated Elements" (1982).
"""

from __future__ import annotations

from collections import Counter
from typing import Final

COUNTERS_MAX: Final = 256
PERIOD_S: Final = 5.0
SHARE_MIN: Final = 0.01
"""The fraction of all requests that a key must receive to be reported as hot.

Below this fraction, a few hundred samples cannot distinguish a hot key from chance.
"""


class HotKeys:
    """Approximate request counts per key, for the current period and the previous one."""

    def __init__(self, now_s: float) -> None:
        self._counts: dict[bytes, int] = {}
        self._before: dict[bytes, int] = {}
        self._total = self._total_before = 0
        self._began_s = self._rotated_s = now_s

    def add(self, name: bytes, weight: int, now_s: float) -> None:
        """Count one sampled request that represents `weight` requests.

        The first sample of a key counts as 1 instead of `weight`. Otherwise, with very many keys, every sampled key
        would appear hot.
        """
        self._rotate(now_s)
        self._total += weight
        counts = self._counts
        before = counts.get(name)
        counts[name] = 1 if before is None else before + weight
        if len(counts) >= COUNTERS_MAX:
            median = sorted(counts.values())[COUNTERS_MAX // 2]
            self._counts = {kept: count - median for kept, count in counts.items() if count > median}

    def rates(self, now_s: float) -> list[tuple[bytes, float]]:
        """Return the recently hot keys with their requests per second, hottest first."""
        self._rotate(now_s)
        span_s = max(1.0, min(now_s - self._began_s, now_s - self._rotated_s + PERIOD_S))
        counts = Counter(self._before) + Counter(self._counts)
        least = max(1.0, SHARE_MIN * (self._total + self._total_before))
        return [(name, count / span_s) for name, count in counts.most_common() if count > least]

    def _rotate(self, now_s: float) -> None:
        periods = int((now_s - self._rotated_s) / PERIOD_S)
        if periods > 0:
            is_previous = periods == 1  # otherwise the previous period had no requests
            self._before = self._counts if is_previous else {}
            self._total_before = self._total if is_previous else 0
            self._counts = {}
            self._total = 0
            self._rotated_s += periods * PERIOD_S
