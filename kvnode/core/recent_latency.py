"""The percentiles of a node's request latency over the last 10 seconds, for `kvnode status`.

Each second has a histogram with logarithmic buckets, as in DDSketch. A request of 400 ms that ends at second 17.3 is
counted in the histogram of second 17, and is forgotten at second 27. The period therefore does not depend on the number
of requests, which falls in an incident.

A percentile is within 1% of a recorded duration. A histogram has buckets from 1 µs to an hour, and a longer request
counts as an hour.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

PERIOD_S: Final = 10
_SHORTEST_S: Final = 1e-6
_BUCKET_WIDTH: Final = math.log(1.02)
"""The upper bound of each bucket is 1.02 times its lower bound."""
_LONGEST_S: Final = 3600.0
_BUCKETS: Final = int(math.log(_LONGEST_S / _SHORTEST_S) / _BUCKET_WIDTH) + 1


class _Second:
    """The histogram of the requests that ended in one second."""

    def __init__(self, start_s: float) -> None:
        self.start_s = start_s
        self.counts: list[int] = [0] * _BUCKETS


class RecentLatency:
    """The durations of the requests that ended in the last `PERIOD_S` seconds."""

    def __init__(self) -> None:
        self._current = _Second(0.0)
        self._seconds: deque[_Second] = deque([self._current], maxlen=PERIOD_S)

    def add(self, took_s: float, weight: int, now_s: float) -> None:
        """Record the duration of a request that has just ended, and that stands for `weight` requests."""
        if now_s >= self._current.start_s + 1.0:
            self._current = _Second(float(int(now_s)))
            self._seconds.append(self._current)
        bucket = int(math.log(min(max(took_s, _SHORTEST_S), _LONGEST_S) / _SHORTEST_S) / _BUCKET_WIDTH)
        self._current.counts[bucket] += weight

    def percentile_s(self, fraction: float, now_s: float) -> float:
        """Return the duration that `fraction` of the requests did not exceed, or 0 if there was no request."""
        recent = [second.counts for second in self._seconds if second.start_s > now_s - PERIOD_S]
        counts: list[int] = list(map(sum, zip(*recent, strict=True)))
        quicker = int(fraction * sum(counts))
        for bucket, count in enumerate(counts):
            quicker -= count
            if quicker < 0:
                return _SHORTEST_S * math.exp((bucket + 0.5) * _BUCKET_WIDTH)
        return 0.0
