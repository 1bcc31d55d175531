"""Adaptive limits on the transactions and the large writes that a node coordinates at once (R209).

Such a request is cheap to start and expensive to finish. A transaction needs two Paxos rounds for each key, even if it
aborts. Without a limit, a burst makes every request miss its deadline, and leaves the nodes with the remaining work.

A *window* is a weighted semaphore with one queue for each tenant. A request's *weight* is its number of keys plus
its size in units of `WEIGHT_BYTES`. A request of any weight gets a *place* while the window has any room. A
waiting request holds no lock, so a window cannot cause a deadlock.

The limit follows the latency, like a congestion window. It grows while requests wait and the running ones end within
half of a target duration, and shrinks while they exceed that target.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvclient.wire import codes
from kvnode.config import Limits
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.coordinator.request import LARGE_BYTES, Request
from kvnode.server.coordinator.scheduling.backlog import Rounds
from kvnode.server.coordinator.scheduling.tenant_queues import TenantQueues

WEIGHT_BYTES: Final = 16 * 1024
LIMIT_MIN: Final = 16
LIMIT_INITIAL: Final = 64
LIMIT_MAX: Final = 4096
STALLED_S: Final = 5.0
"""A request loses its place after this long without progress, so that a silent replica stops no others."""
_SMALL_WEIGHT_MAX: Final = 16
_TARGET_TRIPS: Final = 16
"""Round trips that are added to the target duration. A transaction needs up to half as many on idle nodes."""
_WEIGHT_PER_TRIP: Final = 16
"""The target gets one more round trip for this much weight, because a heavy request is sent in parts."""

AnyWrite = m.Mutate | m.Write | m.Merge


class Place:
    """A running request's share of a window. The request should end within `target_s`."""

    def __init__(self, weight: int, now_s: float, target_s: float) -> None:
        self.weight = weight
        self.target_s = target_s
        self.entered_s = self.progressed_s = now_s
        self.has_progressed = False
        """Whether a step of the request has ended since the last tick. The place's holder sets it."""


class Window:
    """The running requests of one class, and those that wait for their turn."""

    def __init__(self, rpcs: RpcTable, rounds: Rounds, limits: Limits, what: str, share: float = 1.0) -> None:
        """Create a window for the requests called `what`, whose target duration is `share` of `round_timeout_s`."""
        self._timeout_share = share
        self._rpcs = rpcs
        self._rounds = rounds
        self._limits = limits
        self._rejection_text = (
            f"too many {what} are waiting on this node; retry later, and send fewer or smaller ones at once"
        )
        self._limit = LIMIT_INITIAL
        self._latency_s = 0.0
        self._weight = 0
        self._places: dict[Place, None] = {}
        self._waiting: TenantQueues[tuple[float, Callable[[], None]]] = TenantQueues()
        self._is_armed = False
        self._resumed: Request | None = None
        """The request that is being resumed, and so may pass the waiting ones."""

    def admits(self, request: Request) -> bool:
        """Return whether `request` may `enter`. If not, it must `wait`."""
        return request is self._resumed or (self._weight < self._limit and not self._waiting.count)

    def wait(self, request: Request, resume: Callable[[], None]) -> None:
        """Call `resume` when it is the turn of `request`, or reject it once half of its timeout has passed."""
        until_s = wait_ends_s(self._rpcs, self._limits, request)
        if until_s > self._rpcs.event_clock.now_s():
            request.has_passed_gates = True
            self._waiting.add(request, (until_s, resume))
        else:
            request.fail(codes.OVERLOADED, self._rejection_text)

    def enter(self, write: AnyWrite, weight: int) -> Place:
        """Return a place for `write`. If the caller does not `leave` it, it is freed as a stalled one."""
        place = Place(weight, self._rpcs.event_clock.now_s(), self._target_s(write, weight))
        self._places[place] = None
        self._weight += weight
        return place

    def _target_s(self, write: AnyWrite, weight: int) -> float:
        trips = _TARGET_TRIPS + weight // _WEIGHT_PER_TRIP
        half_s = _half_timeout_s(write)
        work_s = min(self._limits.round_timeout_s, half_s)
        distant_s = self._timeout_share * work_s + trips * self._rpcs.peers.health_table.farthest_s
        # The distance follows slower links only after minutes. The latency may be due to load, so it counts
        # only where it alone explains a longer duration, and only up to the timeout.
        return max(distant_s, self._timeout_share * min(trips * self._latency_s, 2 * half_s))

    def _follow_latency(self) -> None:
        """Accept a higher latency only while few requests run, or their own queues would keep raising the target."""
        latency_s = self._rpcs.peers.health_table.latency_s(self._rpcs.peers.responsive)
        if latency_s < self._latency_s or self._limit <= LIMIT_INITIAL:
            self._latency_s = latency_s

    def leave(self, place: Place) -> None:
        """Free a place, and adapt the limit to the time for which it was held."""
        took_s = self._rpcs.event_clock.now_s() - place.entered_s
        step = min(self._limit, place.weight) // 2
        if took_s > place.target_s:
            self._limit = max(LIMIT_MIN, self._limit - step)
        elif took_s < place.target_s / 2 and self._waiting.count:
            self._limit = min(LIMIT_MAX, self._limit + (2 * step if took_s < place.target_s / 4 else step))
        self._free(place)

    def _free(self, place: Place) -> None:
        if place in self._places:
            del self._places[place]
            self._weight -= place.weight
        if self._waiting.count and not self._is_armed:
            self._is_armed = True
            self._rpcs.pause(self._resume_together, 0.0)

    def _resume_together(self) -> None:
        self._is_armed = False
        self._rounds.start_together(self._resume)

    def _resume(self) -> None:
        while self._weight < self._limit and not self._rpcs.is_stopped and (taken := self._waiting.take()) is not None:
            self._resumed, (_, resume) = taken
            resume()
        self._resumed = None

    def tick(self, now_s: float) -> None:
        """Free the places of stalled requests, and reject the requests whose wait has ended."""
        if self._places:
            self._follow_latency()
        for place in list(self._places):
            if place.has_progressed:
                place.has_progressed = False
                place.progressed_s = now_s
            elif now_s - place.progressed_s > STALLED_S:
                self._free(place)
        if self._waiting.count:
            self._waiting.reject(lambda waiting: waiting[0] <= now_s, self._rejection_text)


class Windows:
    """The windows of one node. Smaller requests have their own, so that they never wait behind large ones."""

    def __init__(self, rpcs: RpcTable, rounds: Rounds, limits: Limits) -> None:
        self._small = Window(rpcs, rounds, limits, "transactions")
        self._large = Window(rpcs, rounds, limits, "large transactions")
        self.values = Window(rpcs, rounds, limits, "writes of large values", 0.5)  # a write is a single round
        self._medium_values = Window(rpcs, rounds, limits, "writes", 0.5)
        self._all = [self._small, self._large, self.values, self._medium_values]

    def of_value(self, size_bytes: int) -> Window:
        """Return the window for the write of a value above `WEIGHT_BYTES`."""
        return self.values if size_bytes > LARGE_BYTES else self._medium_values

    def of_transaction(self, weight: int) -> Window:
        """Return the window for a multi-key transaction."""
        return self._small if weight <= _SMALL_WEIGHT_MAX else self._large

    def tick(self, now_s: float) -> None:
        """Check the deadlines of all windows."""
        for window in self._all:
            window.tick(now_s)


def wait_ends_s(rpcs: RpcTable, limits: Limits, request: Request) -> float:
    """Return the monotonic time until which `request` may wait at a gate, the fence or a window.

    It keeps half of its timeout to run, or it could expire with an unknown outcome.
    """
    message = request.message
    now_ms = rpcs.event_clock.now_ms()
    if isinstance(message, m.Mutate) and (message.attempt <= 1 or message.deadline_ms >= now_ms):
        return rpcs.event_clock.now_s() + (message.deadline_ms - now_ms) / 1000 - _half_timeout_s(message)
    # EXPLAIN has no timeout, nor has a retry that comes after its deadline to learn its outcome (R24).
    has_timeout = not isinstance(message, m.Mutate | m.Explain)
    return request.started_s + (_half_timeout_s(message) if has_timeout else limits.timeout_s / 2)


def _half_timeout_s(message: Any) -> float:
    ms: int = message.deadline_ms - message.issued_at_ms if isinstance(message, m.Mutate) else message.timeout_ms
    return ms / 2000
