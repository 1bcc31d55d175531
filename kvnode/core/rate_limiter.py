"""Rate limiter for repair traffic: a token bucket with AIMD control of its rate.

One limiter per node covers read repair, hint delivery, anti-entropy and proposal resolution. It limits both bytes and
operations. Received repairs count too (`charge`), so a node that receives repairs from six peers has little capacity
left for sending its own.

The *share* is the fraction of the configured rate that is currently allowed. It follows client latency by additive
increase, multiplicative decrease: it is halved when p99 exceeds 1.5 times the baseline, and raised a little otherwise.
The baseline is the p99 measured while no repair runs. During repair the baseline follows a lower p99 immediately and a
higher one slowly, so that a heavier client load does not throttle repair permanently.

Invariants:
- The share never falls below `SHARE_MIN`, because a cluster that never repairs is worse than a slow one.
- A cost larger than the whole bucket is allowed while the bucket is positive, and leaves the bucket negative.

Source: Chiu & Jain, "Analysis of the Increase and Decrease Algorithms for Congestion Avoidance" (1989).
"""

from __future__ import annotations

from typing import Final

SHARE_MIN: Final = 1 / 16
_INCREASE: Final = 0.1
_SLOWDOWN_FACTOR: Final = 1.5
"""The repair rate is halved when the clients' p99 latency exceeds its baseline by this factor."""
_BASELINE_MS_MIN: Final = 7.0
"""Lower bound for the baseline p99 latency of client requests, in milliseconds.

Smaller latencies are dominated by garbage collection and scheduling, so they must not throttle repair.
"""
SAMPLES_MIN: Final = 20
"""Minimum number of requests in a latency observation.

With fewer, the node counts as idle and the allowed repair rate rises.
"""
_SMOOTHING: Final = 0.3
_DRIFT: Final = 1.01
_DRIFT_AT_MIN: Final = 1.15
"""The factor by which the baseline latency may grow per observation while repair is throttled to its minimum.

The baseline estimates the clients' p99 latency without repair traffic. At the minimum rate, repair cannot be the cause
of a high p99, so the baseline should rise to the observed p99 quickly.
"""
DEFICIT_MAX_S: Final = 10.0
"""Maximum deficit of the token bucket, measured in seconds of repair at the full rate.

Repairs that arrive from other nodes are charged to the bucket and can make it negative. A sender waits at most this
long before it sends more.
"""
_BUCKET_S: Final = 0.1
"""The capacity of the token bucket, measured in seconds of repair at the full rate.

It is small, because a larger burst of repairs would increase client latency.
"""


class RateLimiter:
    """A token bucket that limits the bytes and operations per second spent on repair."""

    __slots__ = (
        "_bytes",
        "_bytes_per_s",
        "_filled_s",
        "_operations",
        "_operations_per_s",
        "_was_used",
        "baseline_ms",
        "share",
        "used_bytes",
        "used_operations",
    )

    def __init__(self, bytes_per_s: float, operations_per_s: float, now_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._operations_per_s = operations_per_s
        self._bytes = bytes_per_s * _BUCKET_S
        self._operations = operations_per_s * _BUCKET_S
        self._filled_s = now_s
        self._was_used = False
        self.share = 1.0
        self.baseline_ms = 0.0
        """Estimated p99 client latency without repair traffic; 0 until the first observation."""
        self.used_bytes = 0
        self.used_operations = 0

    def take(self, now_s: float, size_bytes: int, operations: int = 1) -> bool:
        """Consume the cost of one repair and return True, or return False if the caller must retry later."""
        self._fill(now_s)
        if self._bytes <= 0.0 or self._operations <= 0.0:
            self._was_used = True  # A throttled repair still counts as repair activity.
            return False
        self._spend(size_bytes, operations)
        return True

    def charge(self, now_s: float, size_bytes: int, operations: int = 1) -> None:
        """Deduct the cost of a repair that another node has sent from the token bucket, which may become negative.

        The deficit is capped at `DEFICIT_MAX_S` seconds of repair, because a sender never waits longer than that before
        it sends more. Without the cap, the deficit would keep growing, and this node could never send its own repairs.
        """
        self._fill(now_s)
        bytes_min = min(self._bytes, -DEFICIT_MAX_S * self._bytes_per_s)
        operations_min = min(self._operations, -DEFICIT_MAX_S * self._operations_per_s)
        self._spend(size_bytes, operations)
        self._bytes = max(self._bytes, bytes_min)
        self._operations = max(self._operations, operations_min)

    def wait_s(self, now_s: float) -> float:
        """Return the seconds until `take` can succeed, or 0 if it can succeed now."""
        self._fill(now_s)
        bytes_s = -self._bytes / (self._bytes_per_s * self.share) if self._bytes <= 0.0 else -1.0
        operations_s = -self._operations / (self._operations_per_s * self.share) if self._operations <= 0.0 else -1.0
        deficit_s = max(bytes_s, operations_s)
        if deficit_s < 0.0:
            return 0.0
        self._was_used = True  # A throttled repair still counts as repair activity.
        return deficit_s + 0.001

    def _fill(self, now_s: float) -> None:
        elapsed_s = (now_s - self._filled_s) * self.share
        if elapsed_s > 0.0:
            bytes_max = self._bytes_per_s * _BUCKET_S
            operations_max = self._operations_per_s * _BUCKET_S
            self._bytes = min(bytes_max, self._bytes + elapsed_s * self._bytes_per_s)
            self._operations = min(operations_max, self._operations + elapsed_s * self._operations_per_s)
        self._filled_s = max(self._filled_s, now_s)

    def _spend(self, size_bytes: int, operations: int) -> None:
        self._bytes -= size_bytes
        self._operations -= operations
        self.used_bytes += size_bytes
        self.used_operations += operations
        self._was_used = True

    def on_latency(self, p99_ms: float, samples: int) -> None:
        """Adjust the allowed repair rate to the p99 latency of the `samples` client requests since the last call.

        Call this whenever `SAMPLES_MIN` requests have completed, at least once and at most a few times per second.
        """
        was_used, self._was_used = self._was_used, False
        if samples < SAMPLES_MIN:
            self.share = min(1.0, self.share + _INCREASE)
            return
        if not self.baseline_ms:
            self.baseline_ms = p99_ms
        elif not was_used:
            self.baseline_ms += (p99_ms - self.baseline_ms) * _SMOOTHING
        is_slowed = was_used and p99_ms > max(self.baseline_ms, _BASELINE_MS_MIN) * _SLOWDOWN_FACTOR
        if was_used:
            drift = _DRIFT_AT_MIN if self.share <= SHARE_MIN else _DRIFT
            self.baseline_ms = min(p99_ms, self.baseline_ms * drift)
        self.share = max(SHARE_MIN, self.share / 2) if is_slowed else min(1.0, self.share + _INCREASE)

    def invariants(self) -> None:
        """Raise AssertionError if the allowed fraction of the rate, or a token bucket, is out of bounds."""
        assert SHARE_MIN <= self.share <= 1.0
        assert self._bytes <= self._bytes_per_s * _BUCKET_S
        assert self._operations <= self._operations_per_s * _BUCKET_S
