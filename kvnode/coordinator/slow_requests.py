"""Questions that cost more than a moment (SCAN, STATUS, EXPLAIN, COMPARE): one in each turn of the event loop.

Decides: whose question is next: clients are asked after one another, each for its oldest.  Leaves to others: admission,
which counts a question that waits like any other request (`admission`), and the answers (`scan`, `explain`).

The first question is answered at once.  While others wait, each is followed by a pause as long as it took: half of the
time is for everything else.  What a client had asked when it disconnected is forgotten.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from kvnode.cluster.error_boundary import ErrorBoundary
from kvnode.cluster.peers import Link
from kvnode.coordinator.request import Request
from kvnode.runtime import Runtime

Work = Callable[[], None]


class SlowRequestQueue:
    """The questions of one node; each is a request in flight, of which there is a greatest number."""

    def __init__(self, runtime: Runtime, defects: ErrorBoundary) -> None:
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._defects = defects
        self._waiting: dict[Link, deque[tuple[Request, Work]]] = {}
        """Whose turn is next, first."""
        self._is_busy = False

    def ask(self, request: Request, work: Work) -> None:
        """Call `work`, which answers the request, now or when its turn has come."""
        if self._is_busy:
            self._waiting.setdefault(request.link, deque()).append((request, work))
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
            link = next(iter(self._waiting))
            questions = self._waiting.pop(link)
            if not link.is_open:
                for request, _ in questions:
                    request.fail("not-connected", "the client has gone")
                continue
            request, work = questions.popleft()
            if questions:
                self._waiting[link] = questions  # behind the others
            self._defects.run(request, partial(self.ask, request, work))
