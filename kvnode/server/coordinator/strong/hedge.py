"""How long a strong read waits for the replicas that it has asked first, before it asks the others too."""

from __future__ import annotations

from typing import Final

_SAMPLES: Final = 128
"""The number of response times from which the delay is computed."""


class Hedge:
    """Tracks the hedge delay: the p95 of replica response times, clamped to a range.

    Hedged reads are sampled too. Otherwise slow replies would be missing from the samples, and if all replicas were
    slow, every read would be hedged.
    """

    def __init__(self, shortest_s: float, longest_s: float) -> None:
        self.delay_s = longest_s
        self.shortest_s = shortest_s
        self._longest_s = longest_s
        self._samples: list[float] = []

    def observe(self, latency_s: float) -> None:
        """Add a sample, and recompute the delay once there are enough."""
        self._samples.append(latency_s)
        if len(self._samples) == _SAMPLES:
            self._samples.sort()
            self.delay_s = min(self._longest_s, max(self.shortest_s, self._samples[_SAMPLES * 95 // 100]))
            self._samples.clear()
