"""Queue the admitted requests that have not started yet, share the node fairly, and shed load when it is overloaded.

Requests are either *quick* or *slow*, such as a scan, which `slow_requests` paces. Each class has its own share of the
event loop and one queue per *tenant* (a user, or a connection without one), so a request never waits behind one of the
other class (R135). Messages from other nodes are never delayed, because they belong to work that has already started.

*Quick* requests are the requests for one key. A limited number of them start in each iteration, and those that start
together share Paxos rounds (R14). A quick request is rejected (NOT_APPLIED, nothing was sent) if its expected wait
exceeds half of its timeout. Once the queue has been non-empty for a whole second, it is also rejected if its expected
wait exceeds `WAIT_S_MAX`. No quick request starts while the replica's load meter is full (R192).

A burst is therefore worked off however long it takes. Under sustained overload, the admitted requests finish in time
and the others are rejected immediately. The expected wait is that of the tenant's own queue, so the busy tenant bears
the delay and the rejections. At its limit on requests, a node rejects the newest request of the longest queue.

While the queue is empty, the first quick request in every `SHARE_S` costs one event-loop callback, and each further one
costs one comparison.

The shedding follows CoDel (Nichols and Jacobson, "Controlling Queue Delay", 2012): overload is detected by how long a
queue persists, not by its length. Unlike CoDel, it rejects new arrivals rather than queued requests, whose wait would
be wasted.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from kvclient.wire import codes
from kvnode.server.cluster.error_boundary import ErrorBoundary
from kvnode.server.cluster.peers import Link
from kvnode.server.coordinator.request import Request, RequestHandlers
from kvnode.server.coordinator.scheduling.slow_requests import SlowRequests, Work
from kvnode.server.coordinator.scheduling.tenant_queues import TenantQueues
from kvnode.server.replica.load_meter import LoadMeter
from kvnode.server.runtime import Runtime

SHARE_S: Final = 0.004
"""Length of the time slice in which arriving requests start at once. Requests that arrive after it are queued.

The slice is long enough to start `SHARE_MAX` writes in pure Python. With a shorter one, writes that arrive together
could need two Paxos rounds (R14) and two disk syncs instead of one.
"""
SHARE_MIN: Final = 8.0
SHARE_MAX: Final = 64.0
"""Maximum number of queued requests that start in one event-loop iteration.

The actual number drops towards `SHARE_MIN` when Paxos rounds take much longer than usual, because completing a request
costs about ten times as much as starting it. It also drops while requests are being rejected, because rejections are
sent only once per iteration. At `SHARE_MIN`, an iteration is roughly half as long, and throughput is 4 to 20% lower.
"""
PERSISTENT_S: Final = 1.0
WAIT_S_MAX: Final = 1.0
"""Under sustained load, a request is rejected if its expected wait in the queue is longer than this.

Load counts as sustained once the queue has been non-empty for a second. The limit is this high because a few hundred
closed-loop clients form a harmless, permanent queue, with a wait of half a second on a slow machine.
"""
WAIT_S: Final = 0.1
"""Threshold for the extra duration of Paxos rounds under load.

If rounds exceed their usual duration by this much, fewer queued requests start in each event-loop iteration.
"""
TEXT: Final = "this node is overloaded; retry later and reduce the request rate"
_SHARE_S_MAX: Final = 0.1
_SMOOTHING: Final = 0.1


class Rounds(Protocol):
    """The component that runs Paxos rounds for the started requests."""

    round_s: float
    """The recent average duration of a Paxos round.

    A queued request is not started if less time than this remains until its deadline.
    """

    def start_together(self, submit: Work) -> None:
        """Call `submit`, and start the rounds of the requests that it submits, so that they share messages."""


class Backlog:
    """The client requests that were admitted but have not started yet."""

    def __init__(
        self,
        runtime: Runtime,
        errors: ErrorBoundary,
        begin: Callable[[Request], None],
        rounds: Rounds,
        loads: LoadMeter,
    ) -> None:
        """Create an empty backlog. `begin` is called to start a request for a single key when its turn comes."""
        self._rounds = rounds
        self.loads = loads
        self.until_s = 0.0
        """The monotonic time until which single-key requests start at once instead of being queued.

        It marks the end of the current time slice, which may span several event-loop iterations. It is 0 while requests
        are queued.
        """
        self.is_shedding = False
        """True while some tenant's new requests are rejected, regardless of their timeouts."""
        self._runtime = runtime
        self._begin = begin
        self._quick: TenantQueues[float] = TenantQueues()
        """The queued requests for single keys, each with its monotonic deadline."""
        self._slow = SlowRequests(runtime, errors)
        self._is_armed = False
        self._share = SHARE_MAX
        self._usual_round_s = 0.0
        """The usual duration of a Paxos round, measured while no request is queued.

        Much longer rounds indicate overload.
        """
        self._start_interval_s = 0.0
        """Average time between the starts of two queued requests."""
        self._measured_since_s = self._measured_starts = 0.0
        """The beginning of the measurement of `_start_interval_s`, and the requests started since then.

        The elapsed time and the count are both halved periodically, so that old samples lose weight.
        """
        self._is_persistent = False
        """Whether the node is under sustained load.

        It becomes true once requests have been queueing for a second, and false after a second without queueing.
        """
        self._persistence_confirmed_s = 0.0
        """The last monotonic time at which the queueing delay agreed with the sustained-load flag `_is_persistent`.

        The flag flips once the delay has disagreed with it for `PERSISTENT_S`.
        """

    def __len__(self) -> int:
        return self._quick.count + self._slow.count

    # -- quick requests

    def sheds(self, link: Link) -> bool:
        """Return whether a new request on `link` would be rejected regardless of its timeout."""
        return self._is_persistent and self._expected_wait_s(link) > WAIT_S_MAX

    def make_room(self, link: Link) -> bool:
        """Make room for a new request on `link` by rejecting the newest request of a user with a much longer queue.

        Return whether a request was rejected.
        """
        return self._quick.displace(link, TEXT)

    def open(self, request: Request) -> bool:
        """Return whether `request` may start at once because nothing is queued. If so, the caller must start it.

        This also begins a time slice of `SHARE_S`, during which further requests start without queueing.
        """
        if self._is_armed or self.loads.is_full:
            return False
        self._arm()
        self.until_s = request.started_s + SHARE_S
        return True

    def take(self, request: Request, timeout_s: float) -> None:
        """Queue or reject a request for a single key that has arrived after `until_s`, and that `open` has declined.

        It is rejected if its expected wait exceeds half of `timeout_s`, or `WAIT_S_MAX` under sustained overload.
        """
        now_s = request.started_s
        self.until_s = 0.0
        wait_s = self._expected_wait_s(request.link)
        is_shed = self._is_persistent and wait_s > WAIT_S_MAX
        if is_shed:
            self.is_shedding = True
            self._persistence_confirmed_s = now_s  # the queue is short only because requests are being rejected
        if is_shed or wait_s > timeout_s / 2:
            request.fail(codes.OVERLOADED, TEXT)
        else:
            self._quick.add(request, now_s + timeout_s)
            if not self._is_armed:
                self._arm()

    def _expected_wait_s(self, link: Link) -> float:
        return self._quick.starts_ahead(link) * self._start_interval_s

    def _arm(self) -> None:
        self._is_armed = True
        self._runtime.timers.call_soon(self._next)

    def _next(self) -> None:
        """Start one request of each tenant in turn, up to the limit for one event-loop iteration."""
        if self.loads.is_full:
            self.loads.when_free(self._next)
            return
        self._is_armed = False
        quick = self._quick
        clock = self._runtime.clock
        round_s = self._rounds.round_s
        now_s = clock.monotonic_s()
        self._update_persistence(now_s, quick.waited_s(now_s))
        if not quick.count:
            # a process pause must not distort the estimate for the next queue
            self._measured_since_s = self._measured_starts = self._start_interval_s = 0.0
            self._usual_round_s += _SMOOTHING / 10 * (round_s - self._usual_round_s)
            return
        self._usual_round_s = min(self._usual_round_s, round_s)
        is_late = round_s > self._usual_round_s + WAIT_S
        if is_late or self.is_shedding:
            self._share = max(SHARE_MIN, 0.9 * self._share)
        else:
            self._share = min(SHARE_MAX, self._share + 1.0)
        self._measure_start_interval(now_s)
        self._rounds.start_together(self._begin_share)
        if not quick.count:
            self.until_s = clock.monotonic_s() + SHARE_S
        self._arm()

    def _begin_share(self) -> None:
        quick = self._quick
        clock = self._runtime.clock
        round_s = self._rounds.round_s
        now_s = clock.monotonic_s()
        begun = 0
        end_s = now_s + _SHARE_S_MAX
        while begun < self._share and not self.loads.is_full and (taken := quick.take()) is not None:
            request, deadline_s = taken
            if now_s + round_s >= deadline_s:
                request.fail(codes.DEADLINE_EXCEEDED)
            else:
                self._begin(request)
                begun += 1
            now_s = clock.monotonic_s()
            if now_s > end_s:  # large sets and transactions take long to parse (R221)
                break
        self._measured_starts += begun
        self.is_shedding = False

    def _measure_start_interval(self, now_s: float) -> None:
        """Update the estimate of the time between the starts of two queued requests."""
        self._measured_since_s = self._measured_since_s or now_s
        elapsed_s = now_s - self._measured_since_s
        if elapsed_s > WAIT_S and self._measured_starts:
            self._start_interval_s = elapsed_s / self._measured_starts
        if elapsed_s > 2 * PERSISTENT_S:
            self._measured_since_s += elapsed_s / 2
            self._measured_starts /= 2

    def _update_persistence(self, now_s: float, waited_s: float) -> None:
        """Update `_is_persistent`, the flag that says whether the node is under sustained load.

        `waited_s` is how long the oldest queued request has waited. The flag is set once that wait has stayed above
        `WAIT_S / 5` for `PERSISTENT_S` seconds. It is cleared once the wait has stayed below that threshold for
        `PERSISTENT_S` seconds.
        """
        if (waited_s > WAIT_S / 5) is self._is_persistent:
            self._persistence_confirmed_s = now_s
        elif now_s - self._persistence_confirmed_s > PERSISTENT_S:
            self._is_persistent = not self._is_persistent
            self._persistence_confirmed_s = now_s

    # -- slow requests

    def as_slow(self, handlers: RequestHandlers) -> RequestHandlers:
        """Return handlers that run `handlers` as slow requests, which must then reply instead of raising BadField."""
        return {kind: partial(self._handle_slowly, handle) for kind, handle in handlers.items()}

    def _handle_slowly(self, handle: Callable[[Request, Any], None], request: Request, message: Any) -> None:
        self.take_slow(request, partial(handle, request, message))

    def take_slow(self, request: Request, work: Work, is_short: bool = False) -> None:
        """Run a slow request now, or queue it if another slow request is running.

        `work` is a callback that carries out `request` and replies to it. `is_short` says that it usually ends quickly.
        """
        self._slow.submit(request, work, is_short)
