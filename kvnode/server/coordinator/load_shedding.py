"""Load shedding: queue requests while the node is busy, and reject those that would wait too long.

Only part of each event-loop iteration is spent on starting new requests. A request is rejected (NOT_APPLIED, nothing
was sent) if its expected wait exceeds half of its timeout. Once the queue has been non-empty for a whole second, a
request is also rejected if its expected wait exceeds `WAIT_S_MAX`.

A burst is therefore worked off however long it takes, while under sustained overload admitted requests finish in time
and the others are rejected immediately. Messages from other nodes are never delayed, because they belong to work that
has already started. Requests that start in the same iteration share Paxos rounds (R14).

Each tenant (a user, or a connection without one) has its own queue, and the queues are served round-robin. The expected
wait is that of the request's own queue, so the busy tenant bears the delay and the rejections (R135). This is fair
queueing (Nagle, RFC 970), which drops from the longest queue when the node is full.

While the queue is empty, the first request in every `SHARE_S` costs one event-loop callback, and each further request
costs one comparison.

The approach follows CoDel (Nichols and Jacobson, "Controlling Queue Delay", 2012): overload is detected by how long a
queue persists, not by its length. Unlike CoDel, it rejects new arrivals rather than queued requests, whose wait would
be wasted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from kvclient.wire import codes
from kvnode.server.cluster.peers import Link
from kvnode.server.coordinator.request import Request, tenant_of
from kvnode.server.messages import Message
from kvnode.server.runtime import Runtime

SHARE_S: Final = 0.004
"""Time slice in which requests start without queueing; enough for `SHARE_MAX` writes in pure Python. Splitting a frame
across slices turns one Paxos round into two (R14), with two syncs.
"""
SHARE_MIN: Final = 8.0
SHARE_MAX: Final = 64.0
"""Bounds on the number of queued requests that start in one event-loop iteration.

Completing a request costs about ten times as much as starting it, so fewer start when rounds take much longer than
usual. Fewer also start while requests are being rejected, because rejections are sent once per iteration. The minimum
roughly halves the length of an iteration, and costs 4 to 20% of throughput.
"""
PERSISTENT_S: Final = 1.0
WAIT_S_MAX: Final = 1.0
"""Longest expected wait at which a request is still admitted, once the queue has been non-empty for a second.

A few hundred closed-loop clients form a persistent but harmless queue, which is half a second long on a slow machine.
"""
WAIT_S: Final = 0.1
"""If Paxos rounds take this much longer than usual, fewer queued requests are started per event-loop iteration."""
TEXT: Final = "this node is overloaded; retry later and reduce the request rate"
_SMOOTHING: Final = 0.1


class Rounds(Protocol):
    """The component that runs Paxos rounds for the started requests."""

    round_s: float
    """Recent average duration of a round. A request with less time left than this is not started."""

    def start_ready(self) -> None:
        """Start rounds for the requests submitted so far; no more will be submitted in this batch."""


class _Queue:
    """One tenant's requests in arrival order, each with its message and its monotonic deadline."""

    def __init__(self, tenant: object) -> None:
        self.tenant = tenant
        self.waiting: deque[tuple[Request, Message, float]] = deque()


class Backlog:
    """The client requests that were admitted but have not started yet."""

    def __init__(self, runtime: Runtime, begin: Callable[[Request, Message], None], rounds: Rounds) -> None:
        """Create an empty queue. `begin` is called to start a request."""
        self._rounds = rounds
        self.until_s = 0.0
        """Monotonic time before which a request may bypass the queue, because the queue is empty and the current time
        slice is not used up. A slice may span several event-loop iterations.
        """
        self.is_shedding = False
        """True while some tenant's new requests are rejected, regardless of their timeouts."""
        self._runtime = runtime
        self._begin = begin
        self._count = 0
        self._queues: dict[object, _Queue] = {}
        """The queues by tenant. None of them is empty."""
        self._turns: deque[_Queue] = deque()
        """The same queues, in the order in which they will be served."""
        self._longest = _Queue(None)
        """The longest queue, approximately. To avoid a search, it is compared only with the queue of a new request."""
        self._is_armed = False
        self._share = SHARE_MAX
        self._usual_s = 0.0
        """Baseline duration of a round, measured while the queue is empty."""
        self._each_s = 0.0
        """Average time between the starts of two queued requests."""
        self._began_s = self._begun = 0.0
        """The time and request count from which the average interval between request starts (`_each_s`) is computed.

        The elapsed time and the count are halved periodically, so that old samples lose weight.
        """
        self._is_persistent = False
        """Becomes true once requests have been queueing for a second, and false once they have not for a second."""
        self._since_s = 0.0
        """The last monotonic time at which the queueing delay agreed with `_is_persistent`: long if that is true, and
        short if it is false.
        """

    def __len__(self) -> int:
        return self._count

    def sheds(self, link: Link) -> bool:
        """Return whether a new request on `link` would be rejected regardless of its timeout."""
        return self._is_persistent and self._expected_wait_s(self._queues.get(tenant_of(link))) > WAIT_S_MAX

    def make_room(self, link: Link) -> bool:
        """Reject the newest request of the longest queue in favour of one on `link`, and return whether it did.

        The longest queue must remain at least as long as the tenant's own, and as the number of requests in flight on
        `link`. Both include the new request, and the latter also includes scans and requests that have started.
        """
        own = self._queues.get(tenant_of(link))
        queued = 0 if own is None else len(own.waiting)
        if own is not None and queued > len(self._longest.waiting):
            self._longest = own
        longest = self._longest.waiting
        if len(longest) <= max(queued + 1, link.requests):
            return False
        self._count -= 1
        longest.pop()[0].fail(codes.OVERLOADED, TEXT)
        return True

    def open(self, request: Request) -> bool:
        """If the queue is idle, open a new time slice for `request`, and return True. The caller then starts it."""
        if self._is_armed:
            return False
        self._arm()
        self.until_s = request.started_s + SHARE_S
        return True

    def take(self, request: Request, message: Message, timeout_s: float) -> None:
        """Start, queue or reject a request that arrived after `until_s`, the end of the current time slice.

        If the queue is idle, the request starts at once and opens a new slice. It is rejected if its expected wait
        exceeds half of `timeout_s`, or exceeds `WAIT_S_MAX` under sustained overload.
        """
        now_s = request.started_s
        if self.open(request):
            self._begin(request, message)
            return
        self.until_s = 0.0
        tenant = tenant_of(request.link)
        queue = self._queues.get(tenant)
        wait_s = self._expected_wait_s(queue)
        is_shed = self._is_persistent and wait_s > WAIT_S_MAX
        if is_shed:
            self.is_shedding = True
            self._since_s = now_s  # the queue is short only because requests are being rejected
        if is_shed or wait_s > timeout_s / 2:
            request.fail(codes.OVERLOADED, TEXT)
            return
        if queue is None:
            queue = self._queues[tenant] = _Queue(tenant)
            self._turns.append(queue)
        queue.waiting.append((request, message, now_s + timeout_s))
        self._count += 1
        if queue is not self._longest and len(queue.waiting) > len(self._longest.waiting):
            self._longest = queue

    def _expected_wait_s(self, queue: _Queue | None) -> float:
        """Return the longest that a request would wait at the end of `queue`, given the current tenants.

        Each of them starts at most one request for each turn that this request needs.
        """
        turns = 1 if queue is None else len(queue.waiting) + 1
        return min(self._count, turns * len(self._queues)) * self._each_s

    def _arm(self) -> None:
        self._is_armed = True
        self._runtime.timers.call_soon(self._next)

    def _next(self) -> None:
        """Start one request of each tenant in turn, up to the limit for one event-loop iteration."""
        self._is_armed = False
        turns, clock, takes_s = self._turns, self._runtime.clock, self._rounds.round_s
        now_s = began_s = clock.monotonic_s()
        self._update_persistence(now_s, self._waited_s(now_s))
        if not self._count:
            # a process pause must not distort the estimate for the next queue
            self._began_s = self._begun = self._each_s = 0.0
            self._usual_s += _SMOOTHING / 10 * (takes_s - self._usual_s)
            return
        self._usual_s = min(self._usual_s, takes_s)
        is_late = takes_s > self._usual_s + WAIT_S
        is_short = is_late or self.is_shedding
        self._share = max(SHARE_MIN, 0.9 * self._share) if is_short else min(SHARE_MAX, self._share + 1.0)
        self._measure(began_s)
        begun = 0
        while self._count and begun < self._share:
            queue = turns.popleft()
            request, message, deadline_s = queue.waiting.popleft()
            self._count -= 1
            if queue.waiting:
                turns.append(queue)
            else:
                del self._queues[queue.tenant]
            if not request.link.is_open:
                request.fail(codes.NOT_CONNECTED, "the client has disconnected")
            elif now_s + takes_s >= deadline_s:
                request.fail(codes.DEADLINE_EXCEEDED)
            else:
                self._begin(request, message)
                begun += 1
            now_s = clock.monotonic_s()
        self._begun += begun
        self.is_shedding = False
        self._rounds.start_ready()
        if not self._count:
            self.until_s = now_s + SHARE_S
        self._arm()

    def _waited_s(self, now_s: float) -> float:
        """Return how long the first request of the next queue or of the longest has waited, whichever is longer."""
        if not self._count:
            return 0.0
        first = self._turns[0].waiting
        return now_s - min(first[0][0].started_s, (self._longest.waiting or first)[0][0].started_s)

    def _measure(self, now_s: float) -> None:
        """Update the estimate of the time between the starts of two queued requests."""
        self._began_s = self._began_s or now_s
        elapsed_s = now_s - self._began_s
        if elapsed_s > WAIT_S and self._begun:
            self._each_s = elapsed_s / self._begun
        if elapsed_s > 2 * PERSISTENT_S:
            self._began_s += elapsed_s / 2
            self._begun /= 2

    def _update_persistence(self, now_s: float, waited_s: float) -> None:
        """Update whether the node is under sustained load, given how long the oldest queued request has waited.

        The state changes once that wait has stayed above, or below, `WAIT_S / 5` for `PERSISTENT_S` seconds.
        """
        if (waited_s > WAIT_S / 5) is self._is_persistent:
            self._since_s = now_s
        elif now_s - self._since_s > PERSISTENT_S:
            self._is_persistent, self._since_s = not self._is_persistent, now_s
