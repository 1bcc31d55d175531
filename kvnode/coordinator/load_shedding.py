"""Load shedding: queue requests while the node is busy, and reject those that would wait too long.

Only part of each event-loop iteration is spent on starting new requests. A request is rejected (NOT_APPLIED, nothing
was sent) if its expected wait exceeds half of its timeout. Once the queue has been non-empty for a whole second, a
request is also rejected if its expected wait exceeds `WAIT_S_MAX`.

A burst is therefore worked off however long it takes, while under sustained overload admitted requests finish in time
and the others are rejected immediately. Messages from other nodes are never delayed, because they belong to work that
has already started. Requests that start in the same iteration share Paxos rounds (R14).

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
from kvclient.wire.messages import Message
from kvnode.coordinator.request import Request
from kvnode.runtime import Runtime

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


class Backlog:
    """The queue of client requests that were admitted but have not started yet."""

    def __init__(self, runtime: Runtime, begin: Callable[[Request, Message], None], rounds: Rounds) -> None:
        """Create an empty queue. `begin` is called to start a request."""
        self._rounds = rounds
        self.until_s = 0.0
        """Monotonic time before which a request may bypass the queue, because the queue is empty and the current time
        slice is not used up. A slice may span several event-loop iterations.
        """
        self.is_shedding = False
        """True while every new request is rejected, regardless of its timeout."""
        self._runtime = runtime
        self._begin = begin
        self._waiting: deque[tuple[Request, Message, float]] = deque()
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
        return len(self._waiting)

    def take(self, request: Request, message: Message, timeout_s: float) -> None:
        """Start, queue or reject a request that arrived after `until_s`, the end of the current time slice.

        If the queue is idle, the request starts at once and opens a new slice. It is rejected if its expected wait
        exceeds half of `timeout_s`, or exceeds `WAIT_S_MAX` under sustained overload.
        """
        now_s = request.started_s
        if not self._is_armed:
            self._arm()
            self.until_s = now_s + SHARE_S
            self._begin(request, message)
            return
        self.until_s = 0.0
        wait_s = len(self._waiting) * self._each_s
        self.is_shedding = self._is_persistent and wait_s > WAIT_S_MAX
        if self.is_shedding:
            self._since_s = now_s  # the queue is short only because requests are being rejected
        if self.is_shedding or wait_s > timeout_s / 2:
            request.fail(codes.OVERLOADED, TEXT)
        else:
            self._waiting.append((request, message, now_s + timeout_s))

    def _arm(self) -> None:
        self._is_armed = True
        self._runtime.timers.call_soon(self._next)

    def _next(self) -> None:
        """Start the oldest queued requests, up to the limit for one event-loop iteration."""
        self._is_armed = False
        waiting, clock, takes_s = self._waiting, self._runtime.clock, self._rounds.round_s
        now_s = began_s = clock.monotonic_s()
        self._update_persistence(now_s, now_s - waiting[0][0].started_s if waiting else 0.0)
        if not waiting:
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
        while waiting and begun < self._share:
            request, message, deadline_s = waiting.popleft()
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
        if not waiting:
            self.until_s = now_s + SHARE_S
        self._arm()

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
