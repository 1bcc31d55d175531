"""Limits the strong writes that one client has in flight for one key (R209).

A key's queue and its deduplication table have room for about a thousand writes. A rejected write keeps the outcomes of
all later ones in that table while it backs off, so that still more are rejected. Excess writes therefore wait here, in
order, before they get an operation id. A key has no state here until it has reached the limit.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from kvclient.errors import Overloaded

IN_FLIGHT_MAX: Final = 256
"""The writes that fill one Paxos round. As many again may have begun before the key became hot."""
WAITING_MAX: Final = 65_536


class HotKeys:
    """A semaphore for each key that has too many strong writes. Only the event loop changes it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.running: dict[bytes, int] = {}
        """The number of writes between `enter` and `leave`, for each hot key."""
        self._waiting: dict[bytes, deque[asyncio.Future[bool]]] = {}

    async def enter(self, name: bytes, deadline_s: float) -> None:
        """Wait for a place among the writes of a key. Raises Overloaded after half of the remaining time."""
        running = self.running.get(name, 0)
        if running < IN_FLIGHT_MAX:
            self.running[name] = running + 1
            return
        if name not in self._waiting:
            self._waiting[name] = deque()
        if len(self._waiting[name]) >= WAITING_MAX or not await self._wait(name, deadline_s):
            raise Overloaded("too many of this client's writes wait for the same key: make fewer at once")

    async def _wait(self, name: bytes, deadline_s: float) -> bool:
        turn: asyncio.Future[bool] = self._loop.create_future()
        self._waiting[name].append(turn)
        timer = self._loop.call_later((deadline_s - self._loop.time()) / 2, _refuse, turn)
        try:
            return await turn
        except asyncio.CancelledError:
            if not turn.cancelled() and turn.result():
                self.leave(name)
            raise
        finally:
            timer.cancel()

    def leave(self, name: bytes) -> None:
        """Pass the place of a write that has ended to the one that has waited longest."""
        waiting = self._waiting.get(name)
        while waiting:
            if not (turn := waiting.popleft()).done():
                turn.set_result(True)
                return
        self.running[name] -= 1
        if not self.running[name]:
            del self.running[name]
            self._waiting.pop(name, None)


def _refuse(turn: asyncio.Future[bool]) -> None:
    if not turn.done():
        turn.set_result(False)
