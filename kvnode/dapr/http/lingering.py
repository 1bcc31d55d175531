"""Lingering close (RFC 9112, section 9.6), so that a client that is still sending receives the last response.

A closed socket answers further data with a TCP reset, and the client then reports the reset instead of the response. So
the gateway first shuts down only its sending side, and discards input until the client closes or a limit is reached.
"""

from __future__ import annotations

import asyncio
import socket

LINGER_S = 5.0
"""Maximum seconds for which a socket lingers."""
LINGERING_MAX = 32
"""Maximum number of lingering sockets. They use half of the file descriptors that `fd_limits` reserves."""
_READ_BYTES = 1 << 16


class LingeringSockets:
    """The sockets of closed connections whose input is still being discarded."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._timers: dict[socket.socket, asyncio.TimerHandle] = {}
        self._is_closed = False

    def add(self, transport: asyncio.BaseTransport) -> None:
        """Keep the socket of `transport` open. If too many sockets linger, close the oldest.

        Call it from `Protocol.connection_lost`. At that point, asyncio and uvloop have flushed or discarded the
        transport's write buffer, but have not closed its socket.
        """
        if self._is_closed:
            return
        if len(self._timers) >= LINGERING_MAX:
            self._remove(next(iter(self._timers)))
        try:
            kept: socket.socket = transport.get_extra_info("socket").dup()
        except OSError:  # No descriptor is free, so the connection closes at once.
            return
        self._timers[kept] = self._loop.call_later(LINGER_S, self._remove, kept)
        self._loop.add_reader(kept, self._discard_input, kept)
        try:
            kept.shutdown(socket.SHUT_WR)
        except OSError:  # The client has reset the connection.
            self._remove(kept)

    def close(self) -> None:
        """Close all sockets, and keep no further ones."""
        self._is_closed = True
        for kept in tuple(self._timers):
            self._remove(kept)

    def _discard_input(self, kept: socket.socket) -> None:
        try:
            if not kept.recv(_READ_BYTES):
                self._remove(kept)
        except BlockingIOError:
            pass
        except OSError:
            self._remove(kept)

    def _remove(self, kept: socket.socket) -> None:
        self._timers.pop(kept).cancel()
        self._loop.remove_reader(kept)
        kept.close()
