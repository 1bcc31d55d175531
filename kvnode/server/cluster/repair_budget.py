"""The rate limit that hinted handoff, anti-entropy, proposal resolution and purging share on one node.

This module connects the algorithm in `core.rate_limiter` to the node's clock and to the latency of client requests.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.status import RepairBudgetStatus
from kvnode.config import Limits
from kvnode.core.rate_limiter import SAMPLES_MIN, RateLimiter
from kvnode.server.metrics import Statistics
from kvnode.server.runtime import Clock

_OBSERVE_S: Final = 0.25
_OBSERVE_S_MAX: Final = 1.0
"""Client latency is evaluated as soon as there are enough samples, but at intervals between `_OBSERVE_S` and this."""
_RECEIVING_S: Final = 1.0
_BEHIND: Final = 8.0
"""Factor by which low-priority background work slows down while this node is receiving hints."""


class RepairBudget:
    """A node's rate limit for repair traffic. Call `take` or `wait_s` before sending, and `charge` after receiving."""

    def __init__(self, limits: Limits, clock: Clock, statistics: Statistics) -> None:
        self._clock = clock
        self._statistics = statistics
        now_s = clock.monotonic_s()
        self.budget = RateLimiter(limits.repair_bytes_per_s, limits.repair_operations_per_s, now_s)
        self._observed_s = now_s
        self._used = (0, 0)
        self._in_use = (0.0, 0.0)
        self._received_s = -_RECEIVING_S
        self._rates = (limits.repair_bytes_per_s, limits.repair_operations_per_s)

    def take(self, size_bytes: int, operations: int = 1) -> bool:
        """Return whether a repair of this cost may be sent now, and if so, deduct the cost."""
        return self.budget.take(self._clock.monotonic_s(), size_bytes, operations)

    def charge(self, size_bytes: int, operations: int = 1) -> None:
        """Deduct the cost of a repair unconditionally, for example one that another node has sent."""
        self.budget.charge(self._clock.monotonic_s(), size_bytes, operations)

    def charge_incoming(self, size_bytes: int, operations: int) -> float:
        """Deduct the cost of received hints, and return how many seconds the sender should wait before sending more."""
        self._received_s = self._clock.monotonic_s()
        self.charge(size_bytes, operations)
        return self.wait_s()

    def wait_s(self) -> float:
        """Return the seconds until `take` succeeds again, or 0 if it does now."""
        return self.budget.wait_s(self._clock.monotonic_s())

    @property
    def slowness(self) -> float:
        """The factor by which low-priority background work should lengthen its pauses.

        It grows as client latency reduces the allowed share of the budget, and is much higher while this node receives
        hints.
        """
        is_receiving = self._clock.monotonic_s() - self._received_s < _RECEIVING_S
        return (_BEHIND if is_receiving else 1.0) / self.budget.share

    def tick(self, now_s: float) -> None:
        """Adapt the budget to the latency of client requests, up to four times a second."""
        elapsed_s = now_s - self._observed_s
        if elapsed_s < _OBSERVE_S or (self._statistics.samples < SAMPLES_MIN and elapsed_s < _OBSERVE_S_MAX):
            return
        self._observed_s = now_s
        p99_ms, samples = self._statistics.recent_p99_ms()
        budget = self.budget
        budget.on_latency(p99_ms, samples)
        used = (budget.used_bytes, budget.used_operations)
        self._in_use = ((used[0] - self._used[0]) / elapsed_s, (used[1] - self._used[1]) / elapsed_s)
        self._used = used

    def stats(self) -> RepairBudgetStatus:
        """Return the STATUS fields: the current repair rates, and the used and allowed fractions of the budget."""
        bytes_per_s, operations_per_s = self._in_use
        used = max(bytes_per_s / self._rates[0], operations_per_s / self._rates[1])
        return {
            "bytes_per_s": round(bytes_per_s),
            "operations_per_s": round(operations_per_s),
            "used": round(used, 3),
            "allowed": round(self.budget.share, 3),
        }
