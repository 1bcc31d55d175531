"""Limit the speed of repair on one node, with a shared rate limit and with pauses between batches (R144).

The rate limit always applies to read repair and proposal resolution. It applies to *transfers* (streaming, hinted
handoff and anti-entropy) only if the operator has configured it. Otherwise transfers run at full speed on an idle node,
and pause after each batch while the node has clients. The purge has its own pace (R230).

`core.rate_limiter` has the rate limit, and `duty_cycle` the pauses. This module adapts both to the clients' latency.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.status import RepairBudgetStatus
from kvnode.config import Limits
from kvnode.core.rate_limiter import SAMPLES_MIN, RateLimiter
from kvnode.server.cluster.duty_cycle import DutyCycle
from kvnode.server.metrics import Statistics
from kvnode.server.runtime import Clock, Timers

BYTES_PER_S: Final = 16 << 20
OPERATIONS_PER_S: Final = 6000
"""Default limit on repair operations per second. It does not apply to streaming, hints or anti-entropy."""
ROUND_BYTES: Final = 1024
"""The estimated cost of a Paxos round for repair, excluding its record."""
_IDLE_SAMPLES_MAX: Final = 1
"""Maximum number of client latency samples per second at which a node still counts as idle.

About one request in 15 is sampled.
"""
_OBSERVE_S: Final = 0.25
_OBSERVE_S_MAX: Final = 1.0
"""Maximum interval between two evaluations of client latency. With enough samples, they are more frequent."""
_RECEIVING_S: Final = 1.0
_BEHIND: Final = 8.0
"""Factor by which low-priority background work slows down while this node is receiving hints."""


class RepairBudget:
    """A node's rate limit for repair traffic. Call `take` or `wait_s` before sending, and `charge` after receiving."""

    def __init__(self, limits: Limits, clock: Clock, timers: Timers, statistics: Statistics) -> None:
        self._clock = clock
        self._statistics = statistics
        now_s = clock.monotonic_s()
        self.configure(limits)
        self.is_idle = True
        """Whether the node had next to no client requests in the latest observation."""
        self._duty_cycle = DutyCycle(timers, now_s)
        self._observed_s = now_s
        self._observed_bytes = self._observed_operations = 0
        """The limiter's totals at `_observed_s`."""
        self._bytes_per_s = self._operations_per_s = 0.0
        """The rates of repair between the last two observations."""
        self._received_s = -_RECEIVING_S

    def configure(self, limits: Limits) -> None:
        """Apply the repair rates in `limits`, and refill the rate limiter's token bucket."""
        self._limits_bytes = limits.repair_bytes_per_s > 0
        self._limits_operations = limits.repair_operations_per_s > 0
        self.is_configured = self._limits_bytes or self._limits_operations
        """Whether the operator has set a rate limit for repair.

        A configured limit also applies to streaming, hints and anti-entropy. Those transfers then use small batches.
        """
        self._bytes_per_s_max = limits.repair_bytes_per_s or BYTES_PER_S
        self._operations_per_s_max = limits.repair_operations_per_s or OPERATIONS_PER_S
        self.limiter = RateLimiter(self._bytes_per_s_max, self._operations_per_s_max, self._clock.monotonic_s())

    def take(self, size_bytes: int, operations: int = 1) -> bool:
        """Return whether a repair of this cost may be sent now, and if so, deduct the cost."""
        return self.limiter.take(self._clock.monotonic_s(), size_bytes, operations)

    def charge(self, size_bytes: int, operations: int = 1) -> None:
        """Deduct the cost of a repair unconditionally, for example one that another node has sent."""
        self.limiter.charge(self._clock.monotonic_s(), size_bytes, operations)

    def charge_incoming(self, size_bytes: int, operations: int) -> float:
        """Count received hints against the repair rate limit, and return the seconds that their sender should pause."""
        self._received_s = self._clock.monotonic_s()
        self.charge_transfer(size_bytes, operations)
        return self.transfer_wait_s()

    def take_transfer(self, size_bytes: int, operations: int) -> bool:
        """Return whether a batch of streaming, hints or anti-entropy may be sent now, and if so, deduct its cost.

        If the result is False, wait for `transfer_wait_s`.
        """
        if self.transfer_wait_s():
            return False
        self.charge_transfer(size_bytes, operations)
        return True

    def charge_transfer(self, size_bytes: int, operations: int) -> None:
        """Count a batch of streaming, hints or anti-entropy in the repair statistics.

        It is deducted from the rate limit only if the operator has configured that limit.
        """
        self.charge(size_bytes if self._limits_bytes else 0, operations if self._limits_operations else 0)
        self.limiter.used_bytes += 0 if self._limits_bytes else size_bytes
        self.limiter.used_operations += 0 if self._limits_operations else operations

    def rest_after(self, began_s: float) -> None:
        """Pause transfers after a batch of work that began at the monotonic time `began_s`."""
        now_s = self._clock.monotonic_s()
        if self.is_idle:
            self._duty_cycle.on_batch_while_idle(began_s, now_s)
        else:
            self.charge(0, 0)  # the limiter attributes a rise in latency only to repair that it knows of
            self._duty_cycle.on_batch_beside_clients(began_s, now_s, self.limiter.share)

    def transfer_wait_s(self) -> float:
        """Return the seconds until the next batch of a transfer may start, or 0 if it may now."""
        return max(self.rest_s(), self.wait_s() if self.is_configured else 0.0)

    def rest_s(self) -> float:
        """Return the seconds that remain of the pause that bulk transfers take after each batch, or 0."""
        return self._duty_cycle.rest_s(self._clock.monotonic_s())

    def wait_s(self) -> float:
        """Return the seconds until `take` succeeds again, or 0 if it does now."""
        return self.limiter.wait_s(self._clock.monotonic_s())

    @property
    def slowness(self) -> float:
        """The factor by which low-priority background work should lengthen its pauses.

        The factor grows when client latency rises. It is much higher while this node is receiving hints.
        """
        is_receiving = self._clock.monotonic_s() - self._received_s < _RECEIVING_S
        return (_BEHIND if is_receiving else 1.0) / self.limiter.share

    def tick(self, now_s: float) -> None:
        """Adapt the budget to the latency of client requests, up to four times a second."""
        elapsed_s = now_s - self._observed_s
        if elapsed_s < _OBSERVE_S or (self._statistics.samples < SAMPLES_MIN and elapsed_s < _OBSERVE_S_MAX):
            return
        self._observed_s = now_s
        p99_ms, samples = self._statistics.recent_p99_ms()
        self.is_idle = samples <= _IDLE_SAMPLES_MAX
        limiter = self.limiter
        limiter.on_latency(p99_ms, samples)
        self._bytes_per_s = (limiter.used_bytes - self._observed_bytes) / elapsed_s
        self._operations_per_s = (limiter.used_operations - self._observed_operations) / elapsed_s
        self._observed_bytes = limiter.used_bytes
        self._observed_operations = limiter.used_operations

    def stats(self) -> RepairBudgetStatus:
        """Return the STATUS fields: the current repair rates, and the used and allowed fractions of the budget."""
        used = max(self._bytes_per_s / self._bytes_per_s_max, self._operations_per_s / self._operations_per_s_max)
        if not self.is_configured:
            used = min(used, 1.0)  # transfers may exceed the rates
        return {
            "bytes_per_s": round(self._bytes_per_s),
            "operations_per_s": round(self._operations_per_s),
            "used": round(used, 3),
            "allowed": round(self.limiter.share, 3),
        }
