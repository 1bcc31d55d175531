"""Limits the strong writes that one client has in flight for one key (R209).

A key's queue and its deduplication table have room for about a thousand writes of all clients. A rejected write that
backs off keeps the outcomes of all later ones in that table, so that still more are rejected. Excess writes therefore
wait here, without an operation id. Each rejection narrows the key's window, and each freed place widens it a little.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from kvclient.errors import Overloaded

IN_FLIGHT_MIN: Final = 8
"""The narrowest window. A client with no more writes of a key than this backs off after a rejection instead."""
IN_FLIGHT_MAX: Final = 256
"""The writes that fill one Paxos round. As many again may have begun before the key became hot."""
WAITING_MAX: Final = 65_536
_GROWTH: Final = 1 / 64


class _Window:
    def __init__(self) -> None:
        self.limit = float(IN_FLIGHT_MAX)
        self.count = 0
        self.reason = "the nodes cannot take this many writes of one key now: make fewer at once"
        self.waiting: deque[asyncio.Future[bool]] = deque()


class HotKeys:
    """A window for each key that has too many strong writes. Only the event loop changes it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.running: dict[bytes, _Window] = {}
        """The windows of the keys that have a write between `enter` and `leave`."""

    async def enter(self, name: bytes, until_s: float, limit: int = IN_FLIGHT_MAX, rejection: str = "") -> None:
        """Narrow a key's window to at most `limit`, and wait for a place in it.

        Raises Overloaded at `until_s`, with the text of the key's latest `rejection`, which may name a full disk.
        """
        if (window := self.running.get(name)) is None:
            window = self.running[name] = _Window()
        window.reason = rejection or window.reason
        if limit < window.limit:
            window.limit = limit
        if window.count + 1 <= window.limit:
            window.count += 1
            return
        if len(window.waiting) < WAITING_MAX:
            turn: asyncio.Future[bool] = self._loop.create_future()
            window.waiting.append(turn)
            timer = self._loop.call_at(until_s, _refuse, turn)
            try:
                if await turn:
                    return
            except asyncio.CancelledError:
                if not turn.cancelled() and turn.result():
                    self.leave(name)
                raise
            finally:
                timer.cancel()
        raise Overloaded(window.reason)

    def leave(self, name: bytes) -> None:
        """Free a place, and admit the writes that have waited longest."""
        window = self.running[name]
        window.count -= 1
        window.limit = min(window.limit + _GROWTH, IN_FLIGHT_MAX)
        while window.waiting and window.count + 1 <= window.limit:
            if not (turn := window.waiting.popleft()).done():
                turn.set_result(True)
                window.count += 1
        if not window.count:
            del self.running[name]


def _refuse(turn: asyncio.Future[bool]) -> None:
    if not turn.done():
        turn.set_result(False)
