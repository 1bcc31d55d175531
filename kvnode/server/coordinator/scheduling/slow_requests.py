"""Paces the slow requests (SCAN, STATUS, EXPLAIN, repair), so that they leave time for the requests for keys (R135).

One runs per event-loop iteration, or immediately if no other is running. While others are waiting, each is followed by
a pause of its own duration. That leaves half of the time for other work.

Some slow requests are usually short, such as a page of keys. These run back to back for a *slice* of `_SLICE_S`, or
longer if other work has delayed them. If they really were short, the next slice starts in the next iteration, without a
pause. Slow requests are never rejected to shed load.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvnode.server.cluster.error_boundary import ErrorBoundary
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.scheduling.tenant_queues import TenantQueues
from kvnode.server.runtime import Runtime

_SLICE_S: Final = 0.001
_SLICE_S_MAX: Final = 0.05
"""The longest run of short slow requests, however long other work has delayed them."""
_SLICE_REQUESTS_MAX: Final = 32
"""Maximum number of slow requests, such as scans, that run back to back before other work gets a turn."""

Work = Callable[[], None]


class SlowRequests:
    """Runs one slow request at a time, and queues the others by tenant."""

    def __init__(self, runtime: Runtime, errors: ErrorBoundary) -> None:
        self._runtime = runtime
        self._errors = errors
        self._queued: TenantQueues[tuple[Work, bool]] = TenantQueues()
        """The queued requests, each with its work and whether that is usually short."""
        self._is_busy = False
        """True while a request is running, and during the pause after it."""
        self._slice_s, self._slice_requests = 0.0, 0
        """The total duration and the count of the requests in the current slice."""
        self._slice_s_max = _SLICE_S

    @property
    def count(self) -> int:
        """The number of queued requests."""
        return self._queued.count

    def submit(self, request: Request, work: Work, is_short: bool) -> None:
        """Call `work` now, or queue it if another request is running. `is_short` says that it usually ends quickly."""
        if self._is_busy:
            self._queued.add(request, (work, is_short))
        else:
            self._run(work, is_short)
            self._drain()

    def _run(self, work: Work, is_short: bool) -> None:
        clock = self._runtime.clock
        timers = self._runtime.timers
        self._is_busy = True
        started_s = clock.monotonic_s()
        may_continue = False
        try:
            work()
            may_continue = is_short
        finally:
            now_s = clock.monotonic_s()
            self._slice_s += now_s - started_s
            self._slice_requests += 1
            if may_continue and self._slice_s < self._slice_s_max and self._slice_requests < _SLICE_REQUESTS_MAX:
                self._is_busy = False
            elif self._queued.count and not (may_continue and self._slice_s < 2 * _SLICE_S):
                timers.call_later(self._slice_s, partial(self._begin_slice, now_s + self._slice_s))
            else:
                timers.call_soon(partial(self._begin_slice, now_s))

    def _begin_slice(self, due_s: float) -> None:
        # With a fixed slice, scans would starve on a node whose iterations are long, such as one that purges.
        delay_s = self._runtime.clock.monotonic_s() - due_s if self._queued.count else 0.0
        self._slice_s_max = min(_SLICE_S_MAX, max(_SLICE_S, delay_s / 2))
        self._is_busy = False
        self._slice_s = 0.0
        self._slice_requests = 0
        self._drain()

    def _drain(self) -> None:
        while not self._is_busy and (taken := self._queued.take()) is not None:
            request, (work, is_short) = taken
            self._errors.run(request, partial(self._run, work, is_short))
