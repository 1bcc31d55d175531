"""The policies that hide a slow node: hedged requests (R104) and outlier ejection (R105). They do no I/O.

A request is *hedged* when it is repeated on another replica because its reply is overdue (Dean and Barroso, "The Tail
at Scale").

A node is *ejected* after hedges have overtaken several of its requests. Routing then avoids the node until it has
answered several probes in time. Hedges are good evidence because they compare two nodes on the same request. Average
latency would mislead, because a healthy node with a hot key is slow too.

Waits are counted in timer callbacks instead of seconds, so that a stall of the client is not blamed on a node.
"""

from __future__ import annotations

from typing import Final

NEVER: Final = 0
"""The value of the argument `hedge` that turns hedging off, so an overdue request is not sent to a second replica.

It is used for requests that must not be repeated, or that are expected to wait.
"""
READ: Final = 1
WRITE: Final = 2
"""A strong write, or an eventual one with W > 1."""
LOCAL_WRITE: Final = 3
"""An eventual write that waits for no other node than its coordinator.

Its latency is kept apart. If the links between the nodes are slow, it would make every other write look overdue. Those
would then move to another coordinator, where they take no order with the key's other calls (R224).
"""
TRANSACTION: Final = 4
"""A multi-key transaction, which is hedged only from an avoided node.

On a healthy node it is slow because of its size, a queue or a lock, and a second coordinator would add to that load.
"""

CHECK_S: Final = 0.01
"""Interval at which a connection with pending requests looks for overdue ones."""
DELAY_S_MIN: Final = 0.02
DELAY_S_MAX: Final = 1.0
DELAY_S_INITIAL: Final = 0.5
"""The delay before a request is hedged. It applies only until some node has `SAMPLES_MIN` latency samples."""
SAMPLES_MIN: Final = 8
TRANSACTION_DELAY_S: Final = 2.5
"""A transaction is overdue after this long, or after half of its timeout, when it has left a busy node's queue."""
READ_TRIPS: Final = 2
"""For a client with a zone, the minimum delay before a read is hedged, in round trips to the farthest node."""
WRITE_TRIPS: Final = 4
"""The minimum delay before a write is hedged, as a multiple of the round-trip time to the farthest node.

It applies only to a client with a zone. Most requests of such a client stay within the zone, so their measured latency
is too low an estimate for a strong request.
"""
BUDGET_SHARE: Final = 0.03
BUDGET_MAX: Final = 64.0
"""Maximum number of hedged requests that a client can save up. Each ordinary request earns `BUDGET_SHARE` of one."""

STRIKES_MAX: Final = 4
STRIKE_INTERVAL_S: Final = 0.05
"""Minimum time between two strikes against a node, so that one short pause does not get it ejected from routing.

A node gets a strike when a hedged copy of its request is answered first by another node.
"""
FORGIVE_REQUESTS: Final = 20
"""One strike against a node is removed after this many requests without a new strike.

A node gets a strike when another node answers a hedged request first. Routing avoids a node with too many strikes.
"""
PROBES_MIN: Final = 4
EJECTION_TICKS_MIN: Final = 8
EJECTION_TICKS_MAX: Final = 120


class Latency:
    """The smoothed mean and deviation of one node's latency, as TCP computes them (RFC 6298)."""

    def __init__(self) -> None:
        self.samples = 0
        self._mean_s = 0.0
        self._deviation_s = 0.0

    def note(self, latency_s: float) -> None:
        """Add a sample."""
        if not self.samples:
            self._mean_s = latency_s
        self.samples += 1
        self._deviation_s += (abs(latency_s - self._mean_s) - self._deviation_s) / 4
        self._mean_s += (latency_s - self._mean_s) / 8

    @property
    def bound_s(self) -> float:
        """A latency that few requests exceed."""
        return self._mean_s + 4 * self._deviation_s


class Hedging:
    """One client's hedging delays and budget, shared by its connections."""

    def __init__(self) -> None:
        self.delays_s = [DELAY_S_INITIAL] * TRANSACTION + [TRANSACTION_DELAY_S]
        """The seconds after which a request is overdue and may be hedged, indexed by the kind of request."""
        self.requests = 0
        """Number of requests sent since the hedging budget was last updated. Each one earns a fraction of a hedge."""
        self.has_healthy_node = False
        self.distance_s = 0.0
        """The round-trip time from the client to the farthest node, in seconds. It is 0 if the client has no zone."""
        self.silent: set[object] = set()
        """The timers of the connections on which no request was answered since a `GetMany` was overdue (R201)."""
        self._budget = BUDGET_MAX

    def adapt(self, reads: list[Latency], writes: list[Latency], local_writes: list[Latency]) -> None:
        """Recompute the delays from the latencies of all nodes."""
        read_s = max(_delay_s(reads), min(DELAY_S_MAX, READ_TRIPS * self.distance_s))
        least_s = min(DELAY_S_MAX, WRITE_TRIPS * self.distance_s)
        write_s = max(_delay_s(writes), least_s)
        local_write_s = max(_delay_s(local_writes, unmeasured_s=write_s), least_s)
        self.delays_s = [DELAY_S_INITIAL, read_s, write_s, local_write_s, TRANSACTION_DELAY_S]

    def note_overload(self) -> None:
        """Empty the budget after a rejection for overload. Hedges would add to the load that delays the replies."""
        self._budget = 0.0
        self.requests = 0
        self.silent.clear()

    def spend(self) -> bool:
        """Charge one hedged request to the budget. Return False if the budget does not allow another."""
        self._budget = min(BUDGET_MAX, self._budget + self.requests * BUDGET_SHARE)
        self.requests = 0
        if self._budget < 1:
            return False
        self._budget -= 1
        return True


def _delay_s(latencies: list[Latency], unmeasured_s: float = DELAY_S_INITIAL) -> float:
    """Return the delay before a request is hedged, which is twice the median of the nodes' `Latency.bound_s`.

    The median is used so that one slow node cannot raise the delay.
    """
    bounds = sorted(latency.bound_s for latency in latencies if latency.samples >= SAMPLES_MIN)
    if not bounds:
        return unmeasured_s
    return min(DELAY_S_MAX, max(DELAY_S_MIN, 2 * bounds[(len(bounds) - 1) // 2]))


class Outlier:
    """Decides whether to eject one node from routing because it is slower than the others.

    Requests avoid an ejected node. If the node is ejected again soon after its return, the ejection lasts twice as long
    as the previous one.
    """

    def __init__(self) -> None:
        self.is_ejected = False
        self.requests = 0
        """Number of requests sent to the node since its number of strikes last changed.

        A strike marks the node as slow. The node gets one when another node answers a hedged request first.
        """
        self._strikes = 0
        self._struck_s = -STRIKE_INTERVAL_S
        self._ejection_ticks = EJECTION_TICKS_MIN
        self._ticks = 0
        """Number of `tick` calls since the node was ejected from routing as slow, or was readmitted."""
        self._probes = 0
        self._has_timely_probe = False

    def strike(self, now_s: float, *, may_eject: bool) -> None:
        """Record a strike against this node, because another node has answered a hedged request first.

        With `may_eject`, a node that reaches `STRIKES_MAX` strikes is ejected, so that routing avoids it.
        """
        if self.is_ejected or now_s < self._struck_s + STRIKE_INTERVAL_S:
            return
        self._struck_s = now_s
        self.requests = 0
        self._strikes = min(STRIKES_MAX, self._strikes + 1)
        if self._strikes == STRIKES_MAX and may_eject:
            self.is_ejected = True
            self._strikes = self._ticks = self._probes = 0

    def note_probe(self, *, is_timely: bool) -> None:
        """Record whether the ejected node replied to a probe in time."""
        self._has_timely_probe = is_timely

    def tick(self) -> None:
        """Advance the slow-node detector by one timer tick.

        If routing avoids the node as slow, the caller must send it one probe per tick. The node is readmitted after
        enough timely replies. If routing does not avoid the node, a tick may remove one strike (a record of a slow
        reply).
        """
        self._ticks += 1
        if self.is_ejected:
            self._probes = self._probes + 1 if self._has_timely_probe else 0
            self._has_timely_probe = False
            if self._ticks >= self._ejection_ticks and self._probes >= PROBES_MIN:
                self.is_ejected = False
                self._ticks = 0
                self._ejection_ticks = min(EJECTION_TICKS_MAX, 2 * self._ejection_ticks)
            return
        if self._strikes and self.requests >= FORGIVE_REQUESTS:
            self._strikes = self._strikes - 1
            self.requests = 0
        if self._ticks >= EJECTION_TICKS_MAX:
            self._ejection_ticks = EJECTION_TICKS_MIN
