"""Fair queue for expensive requests (SCAN, STATUS, EXPLAIN, repair): at most one runs per event-loop iteration.

Tenants are served round-robin, each in arrival order (R135). If the queue is idle, a request runs immediately. While
others are waiting, each request is followed by a pause as long as it took, which leaves half of the time for other
work. The queued requests of a disconnected client are dropped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from kvclient.wire import codes
from kvnode.server.cluster.error_boundary import ErrorBoundary
from kvnode.server.coordinator.request import Request, tenant_of
from kvnode.server.runtime import Runtime

Work = Callable[[], None]


class SlowRequestQueue:
    """Runs expensive requests one at a time. Queued requests count as in flight, so `admission` limits their number."""

    def __init__(self, runtime: Runtime, errors: ErrorBoundary) -> None:
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._errors = errors
        self._waiting: dict[object, deque[tuple[Request, Work]]] = {}
        """The queued requests of each tenant, in round-robin order."""
        self._is_busy = False

    def submit(self, request: Request, work: Work) -> None:
        """Call `work`, which replies to `request`: immediately if the queue is idle, and otherwise once it is next."""
        if self._is_busy:
            self._waiting.setdefault(tenant_of(request.link), deque()).append((request, work))
            return
        self._is_busy = True
        started_s = self._clock.monotonic_s()
        try:
            work()
        finally:
            if self._waiting:
                self._timers.call_later(self._clock.monotonic_s() - started_s, self._next)
            else:
                self._timers.call_soon(self._next)

    def _next(self) -> None:
        self._is_busy = False
        while self._waiting and not self._is_busy:
            tenant = next(iter(self._waiting))
            queued = self._waiting.pop(tenant)
            request, work = queued.popleft()
            if queued:
                self._waiting[tenant] = queued  # move the tenant to the back of the queue
            if request.link.is_open:
                self._errors.run(request, partial(self.submit, request, work))
            else:
                request.fail(codes.NOT_CONNECTED, "the client has disconnected")
