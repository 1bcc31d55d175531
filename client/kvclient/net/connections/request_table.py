"""The pending requests of one connection: their numbers, deadlines and results.

There is no task or timer per request. One timer fires at the earliest deadline and expires all overdue requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Any, Final

from kvclient.net.connections.hedging import READ
from kvclient.net.connections.node_health import NodeHealth
from kvclient.net.connections.replies import EXPIRED, LOST, UNSENT, Pending
from kvclient.tasks import bare_context
from kvclient.wire.write_flags import request_number

_EXPIRY_INTERVAL_MIN_S: Final = 0.005


class RequestTable:
    """The pending requests of one connection, each of which gets exactly one final result.

    `on_expired` is called after requests have timed out.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, health: NodeHealth, on_expired: Callable[[], None]) -> None:
        self.pending: dict[int, Pending] = {}
        self.large: dict[int, int] = {}
        """Maps the number of each pending request with a large value to the size of that value in bytes."""
        self.large_write_bytes = 0
        """The total size of the large values that pending requests are sending to the node."""
        self.count = 0
        """How many requests have been added."""
        self.expired = 0
        """How many requests have reached their deadline without a reply."""
        self.timer_due_s = inf
        """When the latest deadline timer was due. A deadline that had already passed counts from the timer's start."""
        self._loop = loop
        self._health = health
        self._on_expired = on_expired
        self._expiry_at = inf
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._checked_count = 0
        self._on_next_request: Callable[[], None] | None = None

    def add(self, entry: Pending, is_convertible: bool = False) -> int:
        """Register a request, and return its number."""
        self.count += 1
        number = request_number(self.count, is_convertible)
        self.pending[number] = entry
        if entry.deadline_s < self._expiry_at:
            self._schedule_expiry(entry.deadline_s)
        return number

    def resolve(self, number: int, reply: Any) -> None:
        """Remove a request and deliver its result, unless it already has one."""
        entry = self.pending.pop(number, None)
        if entry is None:
            return
        entry.is_answered = True
        if self.large:
            self._unweigh(number, entry)
        if entry.sent_s:
            self._health.note_latency(entry.hedge, self._loop.time() - entry.sent_s)
        try:
            entry.future.set_result(reply)
        except asyncio.InvalidStateError:  # the caller has given up or failed over
            return

    def defer(self, number: int, wait_ms: int) -> None:
        """Postpone the hedge of a write by `wait_ms`, because its node has a reason to take that long (R245, R258)."""
        entry = self.pending.get(number)
        if entry is not None and wait_ms:
            entry.waited_s = -wait_ms / 1000
            entry.sent_s = 0.0  # the wait says nothing about the node's speed

    def withdraw(self, number: int) -> None:
        """Remove a request without a result, so that it can be added again later."""
        self._unweigh(number, self.pending.pop(number))

    def was_used(self) -> bool:
        """Return whether a request is pending, or was added since the previous call."""
        before, self._checked_count = self._checked_count, self.count
        return self.count > before or bool(self.pending)

    def call_at_next_request(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, when the next request is added. Use this method only while no request is pending."""
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_at = inf
        self._expiry_timer = None
        self._on_next_request = callback

    def weigh(self, number: int, size: int) -> None:
        """Record that a pending request sends or expects a large value."""
        self.large[number] = size
        self.large_write_bytes += 0 if self.pending[number].hedge == READ else size

    def _unweigh(self, number: int, entry: Pending) -> None:
        size = self.large.pop(number, 0)
        self.large_write_bytes -= 0 if entry.hedge == READ else size

    def fail_over(self) -> None:
        """Give the result LOST to each request that can be retried on another node."""
        for entry in self.pending.values():
            if not entry.wait_for_reply and not entry.future.done():
                entry.future.set_result(LOST)

    def close(self, unsent: set[int], *, has_all_replies: bool) -> None:
        """End all pending requests because the connection has closed.

        A request gets the result UNSENT if the node cannot have executed it, and otherwise LOST.

        Args:
            unsent: The numbers of the requests that were never written to the socket.
            has_all_replies: Whether the node has answered every request that it accepted on this connection. If so, it
                cannot have executed the other requests that were sent on this connection.
        """
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        pending = self.pending
        self.pending = {}
        self.large = {}
        self.large_write_bytes = 0
        for number, entry in pending.items():
            if not entry.future.done():
                is_unsent = number in unsent or (has_all_replies and not entry.is_adopted)
                entry.future.set_result(UNSENT if is_unsent else LOST)

    def _schedule_expiry(self, at_s: float) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
        self._expiry_at = at_s
        self.timer_due_s = max(at_s, self._loop.time())
        self._expiry_timer = self._loop.call_at(at_s, self._expire, context=bare_context())
        if (callback := self._on_next_request) is not None:
            self._on_next_request = None
            callback()

    def _expire(self) -> None:
        now_s = self._loop.time()
        next_at = inf
        count = len(self.pending)
        for number, entry in list(self.pending.items()):
            if entry.deadline_s <= now_s:
                self.expired += 1
                self.resolve(number, EXPIRED)
            elif entry.deadline_s < next_at:
                next_at = entry.deadline_s
        if len(self.pending) < count:
            self._on_expired()
        self._expiry_at = inf
        self._expiry_timer = None
        if next_at < inf:
            self._schedule_expiry(max(next_at, now_s + _EXPIRY_INTERVAL_MIN_S))
