"""Decides when a client is idle, so that thousands of idle clients cost their hosts and the nodes little (R129).

A client normally checks its connections four times a second. Without requests it *rests*, and wakes only to ping its
nodes. The next request ends the rest. That request is detected when it starts its connection's deadline timer, so the
requests of a busy client need no extra check.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from kvclient import runtime
from kvclient.net.connections.connection import NodeConnection
from kvclient.state.stalls import Stalls

REST_AFTER_S: Final = 1.0
IDLE_AFTER_S: Final = 5.0
"""Seconds without a request after which a client counts as idle. The client also pings its nodes at that point."""
PING_S: Final = 20.0
"""The longest interval between pings. A node may disconnect a client that is silent three times as long (R128)."""


class Activity:
    """Tracks when one client last had a request. `on_active` is called when the client stops being idle."""

    def __init__(self, loop: asyncio.AbstractEventLoop, stalls: Stalls, on_active: Callable[[], None]) -> None:
        self._loop = loop
        self._stalls = stalls
        self._on_active = on_active
        self._active_s = loop.time()
        self._ping_due_s = self._active_s + IDLE_AFTER_S
        self._rest: asyncio.Future[None] | None = None

    @property
    def is_idle(self) -> bool:
        """True after `IDLE_AFTER_S` without a request."""
        return self._loop.time() - self._active_s >= IDLE_AFTER_S

    def note_request(self) -> None:
        """Record that the client has just made a request, so that it no longer counts as idle."""
        was_idle = self.is_idle
        self._active_s = self._loop.time()
        self._ping_due_s = min(self._ping_due_s, self._active_s + IDLE_AFTER_S)
        self.end_rest()
        if was_idle:
            self._on_active()

    def end_rest(self) -> None:
        """Resume the client's periodic connection checks, if the method `rest` has suspended them."""
        if self._rest is not None and not self._rest.done():
            self._rest.set_result(None)
            self._stalls.expect_tick(0.0)

    async def rest(self, links: Collection[NodeConnection]) -> None:
        """Suspend the client's periodic connection checks until it sends a request or has to ping its nodes.

        Return at once if the client was recently active, or if one of `links` still needs the checks.
        """
        loop = self._loop
        if loop.time() - self._active_s < REST_AFTER_S or any(link.needs_ticks for link in links):
            return
        for link in links:
            link.requests.call_at_next_request(self.note_request)

        def ping() -> None:
            self._ping_due_s = loop.time() + PING_S * (1 - runtime.fraction() / 4)
            for link in links:
                link.ping()
            self.end_rest()

        self._stalls.expect_tick(max(0.0, self._ping_due_s - loop.time()))
        self._rest = loop.create_future()
        timer = loop.call_at(self._ping_due_s, ping)
        try:
            await self._rest
        finally:
            timer.cancel()
