"""A minimal HTTP server for scrapers and probes, with plaintext and TLS on one port and bounded resource use (S14).

Each connection carries one request without a body, which rules out request smuggling. The servers of
`prometheus_client` and the standard library are not used because they start an unlimited number of threads.

Invariants:
- An exception fails only its connection, and never stops the node.
- Handshakes, parsing and responses take at most the fraction `SHARE` of the node's time.
"""

from __future__ import annotations

import asyncio
import logging
import re
import ssl
import time
from collections import Counter
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple, cast

from kvclient.net.addressing.tls import FIRST_BYTE, Channel
from kvnode.server.net.listener import AddressError

CONNECTIONS_MAX: Final = 16
"""Maximum number of open HTTP connections, and also the size of the accept backlog.

It is small, so that both fit within the file descriptors that the node reserves.
"""
BYTES_MAX: Final = 32 * 1024
"""Maximum bytes received per connection: enough for a handshake with a certificate chain, and a browser's headers."""
SHARE: Final = 0.1
_LINE: Final = re.compile(r"([A-Z]+) (/[^ ?]*)(?:\?[^ ]*)? HTTP/1\.[01]")
_HEADERS: Final = {
    HTTPStatus.UNAUTHORIZED: "WWW-Authenticate: Bearer\r\n",
    HTTPStatus.METHOD_NOT_ALLOWED: "Allow: GET, HEAD\r\n",
}

_log = logging.getLogger("kvnode")


class Request(NamedTuple):
    """An HTTP request and its sender.

    Header names are in lower case. `certificate` is the client's verified certificate, or empty if it has none.
    """

    path: str
    headers: Mapping[str, str]
    address: str
    is_tls: bool
    certificate: Mapping[str, Any]


class Response(NamedTuple):
    """An HTTP response with a text body."""

    status: HTTPStatus
    text: str
    content_type: str = "text/plain; charset=utf-8"


class Server:
    """An HTTP server that handles its connections one at a time, pausing between them to limit its CPU use."""

    def __init__(
        self, handler: Callable[[Request], Response], context: Callable[[], ssl.SSLContext], timeout_s: float
    ) -> None:
        """Create a server that responds with `handler`.

        `context` returns the current TLS context. Every connection is closed at most `timeout_s` after it was accepted.
        """
        self.handler = handler
        self.context = context
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self._open: dict[_Connection, asyncio.TimerHandle] = {}
        self._waiting: dict[_Connection, bytes] = {}
        self._is_resting = self._has_failed = False

    async def listen(self, host: str, port: int) -> asyncio.Server:
        """Start listening and return the server, which the caller must close. Raises AddressError."""
        try:
            return await self._loop.create_server(lambda: _Connection(self), host, port, backlog=CONNECTIONS_MAX)
        except (OSError, OverflowError, UnicodeError) as error:
            address = f"{host or '*'}:{port}"
            raise AddressError(f"cannot listen on {address}: {error}; change [metrics] port or host") from error

    def enter(self, connection: _Connection) -> None:
        """Register a new connection.

        If that exceeds the limit, close the oldest connection of the address that has the most. One busy address
        therefore cannot lock out health probes.
        """
        self._open[connection] = self._loop.call_later(self._timeout_s, self.end, connection)
        if len(self._open) > CONNECTIONS_MAX:
            held = Counter(each.address for each in self._open)
            self.end(max(self._open, key=lambda each: held[each.address]))

    def end(self, connection: _Connection) -> None:
        """Abort a connection if it is still open, and unregister it."""
        self._waiting.pop(connection, None)
        if timer := self._open.pop(connection, None):
            timer.cancel()
            connection.transport.abort()

    def take(self, connection: _Connection, data: bytes) -> None:
        """Queue received data, and pause reading from the connection until that data is processed."""
        self._waiting[connection] = self._waiting.get(connection, b"") + data
        connection.transport.pause_reading()
        if not self._is_resting:
            self._serve_next()

    def _serve_next(self) -> None:
        """Process the oldest queued data, and then rest so long that this has taken only `SHARE` of the time."""
        self._is_resting = bool(self._waiting)
        if not self._waiting:
            return
        connection = next(iter(self._waiting))
        began_s = time.thread_time()
        try:
            if not connection.transport.is_closing():
                connection.feed(self._waiting[connection])
        except Exception:
            if not self._has_failed:  # log only once, so that callers cannot flood the log
                _log.exception("a request to the metrics port failed; later failures are not logged")
            self._has_failed = True
            self.end(connection)
        self._waiting.pop(connection, None)
        self._loop.call_later((time.thread_time() - began_s) * (1 / SHARE - 1), self._serve_next)


class _Connection(asyncio.Protocol):
    """One accepted connection. Its first byte determines whether it uses TLS."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._received = 0
        self._reader: asyncio.Protocol | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.address: str = (transport.get_extra_info("peername") or ("",))[0]
        self._server.enter(self)

    def data_received(self, data: bytes) -> None:
        self._received += len(data)
        if self._received > BYTES_MAX:
            self._server.end(self)
        else:
            self._server.take(self, data)

    def feed(self, data: bytes) -> None:
        self.transport.resume_reading()
        if self._reader is None:
            self._reader = _Exchange(self._server.handler, self.address)
            if data[0] == FIRST_BYTE:
                self._reader = Channel(self._reader, self._server.context(), is_server=True)
            self._reader.connection_made(self.transport)
        self._reader.data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.end(self)
        if self._reader is not None:
            self._reader.connection_lost(exc)


class _Exchange(asyncio.Protocol):
    """Parses one HTTP request and writes its response."""

    def __init__(self, handler: Callable[[Request], Response], address: str) -> None:
        self._handler = handler
        self._address = address
        self._received = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        del self._transport  # breaks a reference cycle with TLS; a node rarely runs the garbage collector

    def data_received(self, data: bytes) -> None:
        self._received += data.decode("latin-1")
        head, is_whole, _ = self._received.partition("\r\n\r\n")
        if not is_whole:
            return
        status, text, content_type = self._response(*head.split("\r\n"))
        body = text.encode()
        lines = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {content_type}\r\n{_HEADERS.get(status, '')}"
            f"Content-Length: {len(body)}\r\nX-Content-Type-Options: nosniff\r\nConnection: close\r\n\r\n"
        )
        self._transport.write(lines.encode() + (b"" if head.startswith("HEAD ") else body))
        self._transport.close()

    def _response(self, first: str, *lines: str) -> Response:
        if not (match := _LINE.fullmatch(first)):
            return Response(HTTPStatus.BAD_REQUEST, "expected an HTTP/1.1 request\n")
        if match[1] not in ("GET", "HEAD"):
            return Response(HTTPStatus.METHOD_NOT_ALLOWED, "use GET or HEAD\n")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        is_tls = bool(self._transport.get_extra_info("ssl_object"))
        certificate = self._transport.get_extra_info("peercert") or {}
        return self._handler(Request(match[2], headers, self._address, is_tls, certificate))
