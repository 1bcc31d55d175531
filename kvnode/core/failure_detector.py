"""Phi accrual failure detector, fed with heartbeat replies.

Phi is -log10 of the probability that a reply arrives even later than now, assuming that the intervals between replies
are normally distributed like the recent ones. At the threshold phi = 8, one suspicion in 100 million is wrong under
that assumption. Process pauses and garbage collection violate it, so the standard deviation is taken to be at least a
quarter of the heartbeat interval.

Suspicion affects only the order in which replicas are queried and when hints are stored, never safety. A false
suspicion costs a little work, and a late one a little latency.

Source: Hayashibara et al., "The phi accrual failure detector" (2004).
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from functools import partial
from typing import Final

THRESHOLD: Final = 8.0
_SAMPLES: Final = 64
"""Number of intervals kept per node: about a minute of heartbeats by default."""
_DEVIATION_MIN: Final = 0.25
"""Minimum standard deviation, as a fraction of the nominal heartbeat interval."""
_ERFC_SIGMAS_MAX: Final = 25.0
"""Beyond this many standard deviations, `erfc` is too close to 0 for a logarithm, and its asymptote is used instead."""
_erfc: Final = math.erfc
_log10: Final = math.log10


def compute_phi(sigmas: float) -> float:
    """Return phi for a delay that exceeds the mean interval by `sigmas` standard deviations."""
    if sigmas < _ERFC_SIGMAS_MAX:
        return max(0.0, -_log10(0.5 * _erfc(sigmas / math.sqrt(2.0))))
    return sigmas * sigmas / 2.0 / math.log(10.0) + math.log10(sigmas * math.sqrt(2.0 * math.pi))


class _Arrivals:
    """Arrival statistics of one node's heartbeat replies."""

    __slots__ = ("deviation_s", "intervals_s", "last_s", "mean_s")

    def __init__(self, interval_s: float) -> None:
        self.intervals_s: deque[float] = deque(maxlen=_SAMPLES)
        self.last_s: float | None = None
        self.mean_s = interval_s
        self.deviation_s = interval_s * _DEVIATION_MIN


class FailureDetector:
    """A phi accrual failure detector for a node's peers.

    Its methods identify a peer by its node index, and take the current monotonic time as `now_s`.
    """

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._arrivals: defaultdict[int, _Arrivals] = defaultdict(partial(_Arrivals, interval_s))

    def record_heartbeat(self, index: int, now_s: float) -> None:
        """Record a heartbeat reply from node `index`."""
        node = self._arrivals[index]
        last_s, node.last_s = node.last_s, now_s
        if last_s is None or now_s < last_s:
            return
        intervals_s = node.intervals_s
        intervals_s.append(now_s - last_s)
        count = len(intervals_s)
        node.mean_s = mean_s = sum(intervals_s) / count
        variance = sum((interval_s - mean_s) ** 2 for interval_s in intervals_s) / count
        node.deviation_s = max(math.sqrt(variance), self._interval_s * _DEVIATION_MIN)

    def lost(self, index: int) -> None:
        """Stop expecting heartbeats from a disconnected node, so that the outage is not sampled as an interval."""
        self._arrivals[index].last_s = None

    def discount_pause(self, pause_s: float) -> None:
        """Record that this node was paused for `pause_s` seconds, so that the pause does not count against its peers.

        No heartbeat reply could be received during the pause.
        """
        for node in self._arrivals.values():
            if node.last_s is not None:
                node.last_s += pause_s

    def phi(self, index: int, now_s: float) -> float:
        """Return the suspicion level of node `index`, or 0 if no heartbeat is expected from it."""
        node = self._arrivals[index]
        if node.last_s is None:
            return 0.0
        return compute_phi((now_s - node.last_s - node.mean_s) / node.deviation_s)

    def suspects(self, now_s: float) -> int:
        """Return a bitmask of the nodes whose phi has reached `THRESHOLD`."""
        return sum(1 << index for index in self._arrivals if self.phi(index, now_s) >= THRESHOLD)
