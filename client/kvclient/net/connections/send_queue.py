"""The requests that wait for room on one connection, because it has reached a limit.

They are sent in the order of their arrival. Large writes have their own queue, so that small requests do not wait for
their byte limit. A request that leaves the queue in any other way has had no effect.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Final

from kvclient.errors import Overloaded
from kvclient.net.connections.replies import UNSENT, ClientRequest, Pending, Reply
from kvclient.wire import codes
from kvclient.wire.client_messages import Failed

REQUESTS_MAX = 128 * 1024
BYTES_MAX = 1024 * 1024 * 1024
WAITING_SHARE: Final = 0.8
"""The share of its remaining time that a request may wait.

Under lasting overload, every request would otherwise be sent just before its deadline, and have an unknown outcome.
"""
may_wait: Final[ContextVar[Callable[[], bool] | None]] = ContextVar("may_wait", default=None)
"""A batch that repeats refused calls itself sets this, so that their timeouts do not run while they wait."""


class Waiting:
    """A request in a `SendQueue`. `sent_bytes` is the size of the value that it carries."""

    def __init__(self, entry: Pending, message: ClientRequest, size: int, sent_bytes: int) -> None:
        self.entry = entry
        self.message = message
        self.size = size
        self.sent_bytes = sent_bytes


class SendQueue:
    """A bounded queue of unsent requests, which drops those that are cancelled or have waited too long."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.count = 0
        self._bytes = 0
        self._loop = loop
        self._timers: OrderedDict[Waiting, asyncio.TimerHandle] = OrderedDict()

    def add(self, waiting: Waiting, node: str) -> None:
        """Append a request for `node`. Raises Overloaded if it cannot wait."""
        is_allowed = may_wait.get()
        is_full = self.count >= REQUESTS_MAX or self._bytes >= BYTES_MAX
        if is_full or (is_allowed is not None and not is_allowed()):
            raise Overloaded(self._describe(node))
        wait_s = WAITING_SHARE * (waiting.entry.deadline_s - self._loop.time())
        self._timers[waiting] = self._loop.call_later(max(0.0, wait_s), self._expire, waiting, node)
        self.count += 1
        self._bytes += waiting.sent_bytes
        waiting.entry.future.add_done_callback(partial(self._on_done, waiting))

    def first(self) -> Waiting:
        """Return the request that has waited longest."""
        return next(iter(self._timers))

    def remove(self, waiting: Waiting) -> None:
        """Remove a request, if it is still in the queue."""
        timer = self._timers.pop(waiting, None)
        if timer is not None:
            timer.cancel()
            self.count -= 1
            self._bytes -= waiting.sent_bytes

    def fail_over(self) -> None:
        """Give every request the result UNSENT, so that it can go to another node."""
        while self.count:
            self._end(self.first(), UNSENT)

    def _on_done(self, waiting: Waiting, future: object) -> None:
        self.remove(waiting)

    def _expire(self, waiting: Waiting, node: str) -> None:
        self._end(
            waiting,
            Failed(number=0, code=codes.OVERLOADED, outcome="not applied", is_final=0, text=self._describe(node)),
        )

    def _end(self, waiting: Waiting, reply: Reply) -> None:
        self.remove(waiting)
        if not waiting.entry.future.done():
            waiting.entry.future.set_result(reply)

    def _describe(self, node: str) -> str:
        return (
            f"the connection to {node} is full, and {self.count} requests with {self._bytes} bytes of values are"
            " waiting for it: send fewer at once"
        )
