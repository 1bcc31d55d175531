"""Detect TLS from a connection's first byte, so that one port serves both TLS and plaintext (S1).

A TLS handshake occupies the event loop for 1-2 ms, which delays all other connections. Only a few handshakes therefore
start in each iteration of the loop. Connections are authenticated later, by the `listener` module and the node.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from kvclient.net.addressing.tls import FIRST_BYTE, Channel
from kvnode.server.net.connection import SocketLink

HANDSHAKES_PER_ITERATION: Final = 4


class HandshakeLimiter:
    """Starts a few queued TLS handshakes per loop iteration. The listener's limit on pending connections bounds the
    queue.
    """

    def __init__(self) -> None:
        self._waiting: deque[Callable[[], None]] = deque()

    def submit(self, start: Callable[[], None]) -> None:
        """Queue a callback that starts a handshake, to run in a later loop iteration."""
        self._waiting.append(start)
        if len(self._waiting) == 1:
            asyncio.get_running_loop().call_soon(self._start_some)

    def _start_some(self) -> None:
        for start in [self._waiting.popleft() for _ in range(min(HANDSHAKES_PER_ITERATION, len(self._waiting)))]:
            start()
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._start_some)


class TlsDetector(asyncio.Protocol):
    """A temporary protocol that inspects a connection's first byte, then hands over to a TLS channel or to the link."""

    def __init__(self, link: SocketLink, context: ssl.SSLContext, limiter: HandshakeLimiter) -> None:
        self._link = link
        self._context = context
        self._limiter = limiter
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Open the link, so that its limits and timeouts apply from now on. Called by asyncio."""
        self._transport = cast(asyncio.Transport, transport)
        self._link.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        """Switch to TLS or plaintext, depending on the first byte. Called by asyncio."""
        if data[0] == FIRST_BYTE and self._link.is_open:
            self._transport.pause_reading()
            self._limiter.submit(partial(self._start_handshake, data))
        else:
            self._transport.set_protocol(self._link)
            self._link.data_received(data)

    def _start_handshake(self, data: bytes) -> None:
        if not self._link.is_open:
            return
        channel = Channel(self._link, self._context, is_server=True)
        channel.attach(self._transport)
        self._link.set_transport(cast(asyncio.Transport, channel))
        self._transport.set_protocol(channel)
        self._transport.resume_reading()
        channel.data_received(data)

    def eof_received(self) -> bool | None:
        """Forward the EOF to the link. Called by asyncio."""
        return self._link.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        """Forward the disconnection to the link. Called by asyncio."""
        self._link.connection_lost(exc)
