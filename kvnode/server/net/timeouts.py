"""A single periodic timer that drives the timeouts of all links of a listener or dialer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from kvnode.server.net.connection import LINGER_S, SocketLink
from kvnode.server.runtime import Runtime, TimerHandle

_POLL_S: Final = 0.01


class LinkTicker:
    """A timer that drives the timeouts of a set of links.

    Every `period_s` seconds, it calls each link's `tick` method, oldest link first. It then calls `on_tick`.
    """

    def __init__(self, runtime: Runtime, period_s: float, on_tick: Callable[[], None]) -> None:
        self.links: dict[SocketLink, None] = {}
        self._runtime = runtime
        self._period_s = period_s
        self._on_tick = on_tick
        self._timer: TimerHandle | None = None

    def start(self) -> None:
        """Start the periodic timer."""
        self._timer = self._runtime.timers.call_later(self._period_s, self._tick)

    def _tick(self) -> None:
        self.start()
        for link in tuple(self.links):
            link.tick(self._period_s)
        self._on_tick()

    async def close(self, code: str, reason: str) -> None:
        """Close all links and stop the timer.

        Each peer has a short time to read the GOODBYE, after which its connection is reset.
        """
        for link in tuple(self.links):
            link.close(code, reason)
        await self.until(lambda: not self.links, LINGER_S)
        for link in tuple(self.links):
            link.abort(code, reason)
        await self.until(lambda: not self.links, LINGER_S)
        if self._timer is not None:
            self._timer.cancel()

    async def until(self, is_done: Callable[[], bool], timeout_s: float) -> bool:
        """Poll `is_done` every 10 ms, and return whether it became true within `timeout_s`."""
        clock = self._runtime.clock
        timers = self._runtime.timers
        loop = asyncio.get_running_loop()
        deadline_s = clock.monotonic_s() + timeout_s
        while not is_done():
            if clock.monotonic_s() >= deadline_s:
                return False
            woken: asyncio.Future[None] = loop.create_future()
            timers.call_later(_POLL_S, lambda woken=woken: woken.done() or woken.set_result(None))  # type: ignore[misc]
            await woken
        return True
