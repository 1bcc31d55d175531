"""Fair queue for expensive requests (SCAN, STATUS, EXPLAIN, repair): at most one runs per event-loop iteration.

Tenants are served round-robin, each in arrival order (R135). If the queue is idle, a request runs immediately. While
others are waiting, each request is followed by a pause as long as it took, which leaves half of the time for other
work. The queued requests of a disconnected client are dropped.

Requests that are usually short, such as the scan of one partition, run back to back until they have used `_SLICE_S`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from kvclient.wire import codes
from kvnode.server.cluster.error_boundary import ErrorBoundary
from kvnode.server.coordinator.request import Request, tenant_of
from kvnode.server.runtime import Runtime

Work = Callable[[], None]
_SLICE_S: Final = 0.001
_SLICE_REQUESTS_MAX: Final = 32


class SlowRequestQueue:
    """Runs expensive requests one at a time. Queued requests count as in flight, so `admission` limits their number."""

    def __init__(self, runtime: Runtime, errors: ErrorBoundary) -> None:
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._errors = errors
        self._waiting: dict[object, deque[tuple[Request, Work, bool]]] = {}
        """The queued requests of each tenant, in round-robin order."""
        self._is_busy = False
        self._spent_s, self._count = 0.0, 0
        """The time and the number of the requests since the last pause."""

    def submit(self, request: Request, work: Work, is_short: bool = False) -> None:
        """Call `work`, which replies to `request`: immediately if the queue is idle, and otherwise once it is next."""
        if self._is_busy:
            self._waiting.setdefault(tenant_of(request.link), deque()).append((request, work, is_short))
            return
        self._run(work, is_short)
        if self._waiting:
            self._drain()

    def _run(self, work: Work, is_short: bool) -> None:
        self._is_busy = True
        started_s, may_continue = self._clock.monotonic_s(), False
        try:
            work()
            may_continue = is_short
        finally:
            self._spent_s += self._clock.monotonic_s() - started_s
            self._count += 1
            if may_continue and self._spent_s < _SLICE_S and self._count < _SLICE_REQUESTS_MAX:
                self._is_busy = False
            elif self._waiting:
                self._timers.call_later(self._spent_s, self._next)
            else:
                self._timers.call_soon(self._next)

    def _next(self) -> None:
        self._is_busy, self._spent_s, self._count = False, 0.0, 0
        self._drain()

    def _drain(self) -> None:
        while self._waiting and not self._is_busy:
            tenant = next(iter(self._waiting))
            queued = self._waiting.pop(tenant)
            request, work, is_short = queued.popleft()
            if queued:
                self._waiting[tenant] = queued  # move the tenant to the back of the queue
            if request.link.is_open:
                self._errors.run(request, partial(self._run, work, is_short))
            else:
                request.fail(codes.NOT_CONNECTED, "the client has disconnected")
