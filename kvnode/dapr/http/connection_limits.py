"""Limits on the gateway's HTTP connections, implemented as a subclass of uvicorn's protocol.

It limits the number of connections (closing an idle one to admit a new one), the size of the request line and headers,
the time to send a request or to read a response, and the number of pipelined requests. The body size is limited in
`request`. The base class is not public, so `uvicorn_check` must cover whatever this module needs from it.

A request that exceeds a limit either never reaches the application or reaches it with an incomplete body, and the
application does nothing before the body is complete. The error response can therefore report "not applied". It is sent
after the responses to all earlier requests on the connection.

`Upgrade` headers are ignored, as HTTP allows; Java's client sends one with its first request of any kind. One periodic
tick checks the timeouts of all connections, so a request needs no timer of its own.
"""

from __future__ import annotations

import asyncio
import json
from math import inf
from typing import Any

import httptools
import uvicorn
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol, RequestResponseCycle
from uvicorn.server import ServerState

from kvnode.dapr.admission import Admission
from kvnode.dapr.errors import RETRY_AFTER_S
from kvnode.dapr.http.lingering import LingeringSockets
from kvnode.dapr.http.request import CONNECTION, Connection
from kvnode.dapr.http.responses import IS_STREAM
from kvnode.dapr.tls import ServerCertificate

PIPELINE_MAX = 64
"""Maximum number of pipelined requests that may be queued on one connection."""
TICK_S = 1.0
IDLE_S_MIN = 5.0
"""Seconds that a connection must be idle before the gateway may close it to admit a new one.

HTTP allows a server to close an idle connection at any time.
"""
_HEADER_EXTRA = 4
"""Bytes that ": " and CRLF add to each header line. They count toward the header limit."""


class ConnectionLimiter:
    """Tracks the connections of one HTTP server and enforces their limits.

    Use it as a context manager while the server runs, and pass `protocol` to uvicorn as the protocol factory.
    """

    def __init__(self, admission: Admission, certificate: ServerCertificate | None = None) -> None:
        """Create the connection limiter of one HTTP server.

        Response bytes that clients have not read yet count against the byte limit of `admission`. If `certificate` is
        given, all connections use TLS.
        """
        self._certificate = certificate
        self.bounds = admission.bounds
        self.admission = admission
        self.connections: set[LimitedProtocol] = set()
        self.lingering = LingeringSockets()
        self._tick_timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> ConnectionLimiter:
        self._tick_timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        return self

    def __exit__(self, *_: object) -> None:
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        self.lingering.close()

    def protocol(
        self,
        config: uvicorn.Config,
        server_state: ServerState,
        app_state: dict[str, Any],
        **options: Any,
    ) -> asyncio.Protocol:
        """Create the protocol for a new connection. Use it as `uvicorn.Config(http=limiter.protocol)`."""
        protocol = LimitedProtocol(self, config, server_state, app_state, **options)
        return self._certificate.wrap(protocol) if self._certificate else protocol

    def close_idle_connection(self) -> bool:
        """Close the connection that has been idle longest. Return False if none has been idle for
        `IDLE_S_MIN` seconds.
        """
        latest_s = asyncio.get_running_loop().time() - IDLE_S_MIN
        idle = min(self.connections, key=lambda connection: connection.idle_since_s)
        if idle.idle_since_s > latest_s:
            return False
        self.connections.discard(idle)
        idle.transport.close()
        return True

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        self._tick_timer = loop.call_later(TICK_S, self._tick)
        for connection in tuple(self.connections):
            connection.close_if_slow(loop.time())


class LimitedProtocol(HttpToolsProtocol):
    """uvicorn's HTTP protocol for one connection, extended with the limits of a `ConnectionLimiter`."""

    def __init__(
        self,
        limiter: ConnectionLimiter,
        config: uvicorn.Config,
        server_state: ServerState,
        app_state: dict[str, Any],
        **options: Any,
    ) -> None:
        super().__init__(config, server_state, app_state, **options)
        self._limiter = limiter
        self._connection = Connection()
        self._rejection: tuple[int, str] | None = None
        """The status and message for which a callback of the parser has raised an exception."""
        self._deferred_rejection: tuple[int, str] | None = None
        """The status and message to send once all earlier requests have their responses. The connection then closes."""
        self._wants_upgrade = self._has_received_eof = False
        self._head_bytes = 0
        """Bytes received while the request line and the headers are incomplete."""
        self._header_bytes = 0
        """Bytes of the headers that the parser has completed."""
        self._is_in_head = True
        self._unread_bytes = 0
        """Response bytes that the client has not read. They count against the process's limit on buffered bytes."""
        self._waiting_since_s: float | None = None
        """Event-loop time since which the gateway has been waiting for the client, or None if it is not waiting.

        A wait begins when the client connects, begins a request or stops reading a response.
        """
        self.idle_since_s = inf
        """Loop time at which the connection became idle; infinity while a request is in progress."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Register the connection, or reject it with 503 if the connection limit is reached."""
        super().connection_made(transport)
        self._waiting_since_s = self.loop.time()
        connections = self._limiter.connections
        if len(connections) >= self._limiter.bounds.connections_max and not self._limiter.close_idle_connection():
            self._reject(503, f"the gateway has {len(connections)} connections, which is the limit: retry later")
            return
        connections.add(self)
        self.idle_since_s = self._waiting_since_s

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the connection and release its buffered bytes.

        The socket lingers if the gateway was waiting for the client, which may then still be sending.
        """
        was_waiting_for_client = self._waiting_since_s is not None or self._deferred_rejection is not None
        has_input_ended = self._has_received_eof or isinstance(exc, OSError)
        if was_waiting_for_client and not has_input_ended:
            self._limiter.lingering.add(self.transport)
        self._limiter.connections.discard(self)
        self._release_unread()
        super().connection_lost(exc)

    def eof_received(self) -> None:
        """Note that the client has finished sending. The transport then closes the connection."""
        self._has_received_eof = True

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse received bytes, and reject the request if it is malformed or its headers are too large."""
        if self.transport.is_closing() or self._deferred_rejection is not None:
            return
        self._unset_keepalive_if_required()
        self._head_bytes += len(data)
        try:
            self._feed(data)
        except httptools.HttpParserError:
            self.send_400_response("malformed HTTP request: send valid HTTP/1.1")
        if self._is_in_head and self._head_bytes > self._limiter.bounds.header_bytes_max and not self._is_closing():
            self._reject(431, self._header_limit_message())

    def _feed(self, data: bytes | memoryview) -> None:
        """Feed `data` to the parser.

        A request with an `Upgrade` header is parsed again without that header, because its body would otherwise be
        lost.
        """
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserUpgrade as error:
            rest = data[error.args[0] :]
            first = b"%s %s HTTP/%s" % (
                self.scope["method"].encode(), self.url, self.scope["http_version"].encode(),
            )  # fmt: skip
            lines = [first, *(b"%s: %s" % header for header in self.headers if header[0] != b"upgrade"), b"\r\n"]
            self._wants_upgrade = False
            self.parser = httptools.HttpRequestParser(self)
            self.parser.set_dangerous_leniencies(lenient_data_after_close=True)
            self.parser.feed_data(b"\r\n".join(lines))
            self._feed(rest)

    def on_message_begin(self) -> None:
        """Reset the header counters and start the timeout for a new request."""
        super().on_message_begin()
        self.scope[CONNECTION] = self._connection  # type: ignore[literal-required]
        self._waiting_since_s = self.loop.time()
        self.idle_since_s = inf
        self._is_in_head = True
        self._head_bytes = 0
        self._header_bytes = 0

    def on_header(self, name: bytes, value: bytes) -> None:
        """Count one header toward the size limit and pass it to uvicorn."""
        self._header_bytes += len(name) + len(value) + _HEADER_EXTRA
        super().on_header(name, value)

    def on_headers_complete(self) -> None:
        """Dispatch the request to the application, unless it exceeds the header or pipelining limit."""
        self._is_in_head = False
        if len(self.url) + self._header_bytes > self._limiter.bounds.header_bytes_max:
            self._rejection = 431, self._header_limit_message()
            raise ValueError(self._rejection[1])
        if self.parser.should_upgrade():
            self._begin_upgrade()
            return
        # An error response cannot be sent before the earlier responses, so abort the connection.
        if len(self.pipeline) >= PIPELINE_MAX:
            self.transport.abort()
            return
        super().on_headers_complete()

    def _begin_upgrade(self) -> None:
        if self.parser.get_method() == b"CONNECT":
            self._rejection = 400, "CONNECT is not supported: the gateway is not a proxy"
            raise ValueError(self._rejection[1])
        self._wants_upgrade = True
        self.scope["method"] = self.parser.get_method().decode("ascii")
        self.scope["http_version"] = self.parser.get_http_version()

    def on_message_complete(self) -> None:
        """Stop the request timeout, because the whole request has arrived."""
        if self._wants_upgrade:
            return
        super().on_message_complete()
        self._waiting_since_s = None
        self._is_in_head = True
        self._head_bytes = 0

    def send_400_response(self, msg: str) -> None:
        """Reject a request that is malformed or exceeds a limit, and close the connection."""
        status, text = self._rejection or (400, msg)
        self._reject(status, text)

    def on_response_complete(self) -> None:
        """After a response, continue with the next pipelined request or send the deferred rejection."""
        super().on_response_complete()
        if self._waiting_since_s is None and not self.pipeline and self._is_response_complete():
            self.idle_since_s = self.loop.time()
        if (
            self._deferred_rejection is not None
            and not self.pipeline
            and not self._is_closing()
            and self._is_response_complete()
        ):
            self._send_error(*self._deferred_rejection)

    def pause_writing(self) -> None:
        """Start the timeout for a client that reads too slowly, and count its unread bytes against the
        admission limit.
        """
        super().pause_writing()
        self._waiting_since_s = self.loop.time()
        self._release_unread()
        self._unread_bytes = self.transport.get_write_buffer_size()
        self._limiter.admission.bytes_held += self._unread_bytes

    def resume_writing(self) -> None:
        """Stop the timeout and release the memory reserved for unread data, because the client is reading again."""
        super().resume_writing()
        self._waiting_since_s = None
        self._release_unread()

    def shutdown(self) -> None:
        """Shut the connection down gracefully, but abort a stream whose client has stopped reading."""
        cycle: RequestResponseCycle | None = self.cycle
        if cycle is not None and IS_STREAM in cycle.scope and self.transport.get_write_buffer_size():
            self.transport.abort()
        else:
            super().shutdown()

    def close_if_slow(self, now_s: float) -> None:
        """Close the connection if the client has exceeded the timeout for sending a request or reading a response."""
        if self._waiting_since_s is None or now_s - self._waiting_since_s <= self._limiter.bounds.request_timeout_s:
            return
        if (
            self._is_closing()
            or self.flow.write_paused
            or self._deferred_rejection is not None
            or not self._can_send_error()
        ):
            self.transport.abort()  # A response is pending or partly written, so a 408 cannot be inserted.
        else:
            self._reject(408, f"the request did not arrive within {self._limiter.bounds.request_timeout_s:g} s")

    def _release_unread(self) -> None:
        self._limiter.admission.bytes_held -= self._unread_bytes
        self._unread_bytes = 0

    def _is_closing(self) -> bool:
        return self.transport.is_closing()

    def _header_limit_message(self) -> str:
        return f"the request line and headers exceed the limit of {self._limiter.bounds.header_bytes_max} bytes"

    def _is_response_complete(self) -> bool:
        cycle: RequestResponseCycle | None = self.cycle
        return cycle is None or cycle.response_complete

    def _can_send_error(self) -> bool:
        """Return whether an error can be sent now, which requires that no earlier response is pending or
        partly sent.
        """
        return not self.pipeline and (
            self._is_response_complete() or (self.cycle.more_body and not self.cycle.response_started)
        )

    def _reject(self, status: int, text: str) -> None:
        """Reject the request that is being read, either now or after the responses to earlier requests."""
        if self._can_send_error():
            self._send_error(status, text)
            return
        # The newest queued request is the rejected one, and it has not started.
        if self.pipeline and self.cycle.more_body:
            self.pipeline.popleft()
            self.cycle = self.pipeline[0][0] if self.pipeline else None  # type: ignore[assignment]
        self._deferred_rejection = status, text
        self.flow.pause_reading()

    def _send_error(self, status: int, text: str) -> None:
        """Send an error response, unless the request already has a response, and close the connection."""
        cycle: RequestResponseCycle | None = self.cycle
        if cycle is not None and cycle.more_body and cycle.response_complete:
            self.transport.close()
            return
        body = json.dumps({"errorCode": "ERR_MALFORMED_REQUEST" if status < 500 else "ERR_OVERLOADED", "message": text})
        wait = f"retry-after: {RETRY_AFTER_S}\r\n" if status == 503 else ""
        head = (
            f"content-type: application/json\r\ncontent-length: {len(body)}\r\nx-outcome: not-applied\r\n"
            f"{wait}connection: close\r\n\r\n"
        )
        self.transport.write(STATUS_LINE[status] + head.encode() + body.encode())
        self.transport.close()
