"""What a connection is until its first byte has come, which says whether it is TLS (S1).

Decides: that one port takes both, and how many handshakes begin in one turn of the event loop: each takes a millisecond
or two, which whoever is in would wait for.  Leaves to others: who may come in, and as what (`listener`, and the node).
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from kvclient.net.tls import FIRST_BYTE, Channel
from kvnode.net.connection import Link

HANDSHAKES_A_TURN: Final = 4


class Porter:
    """Lets those in who wait, a few in each turn.  They are strangers, of whom there is a greatest number."""

    def __init__(self) -> None:
        self._waiting: deque[Callable[[], None]] = deque()

    def ring(self, enter: Callable[[], None]) -> None:
        """Call `enter` in one of the next turns."""
        self._waiting.append(enter)
        if len(self._waiting) == 1:
            asyncio.get_running_loop().call_soon(self._open)

    def _open(self) -> None:
        for enter in [self._waiting.popleft() for _ in range(min(HANDSHAKES_A_TURN, len(self._waiting)))]:
            enter()
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._open)


class Doorstep(asyncio.Protocol):
    """Stands before an accepted link, and steps aside."""

    def __init__(self, link: Link, context: ssl.SSLContext, porter: Porter) -> None:
        self._link, self._context, self._porter = link, context, porter
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Let the link count from now on; asyncio calls this."""
        self._transport = cast(asyncio.Transport, transport)
        self._link.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        """Step aside; asyncio calls this."""
        if data[0] == FIRST_BYTE and self._link.is_open:
            self._transport.pause_reading()
            self._porter.ring(partial(self._shake_hands, data))
        else:
            self._transport.set_protocol(self._link)
            self._link.data_received(data)

    def _shake_hands(self, data: bytes) -> None:
        if not self._link.is_open:
            return
        channel = Channel(self._link, self._context, is_server=True)
        channel.attach(self._transport)
        self._link.go_over(cast(asyncio.Transport, channel))
        self._transport.set_protocol(channel)
        self._transport.resume_reading()
        channel.data_received(data)

    def eof_received(self) -> bool | None:
        """Pass it on; asyncio calls this."""
        return self._link.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass it on; asyncio calls this."""
        self._link.connection_lost(exc)
