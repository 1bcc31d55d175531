"""A connection that carries one request at a time, on which any thread can wait for the reply without an event loop.

The connection has one owner at a time. If the owner gives up before it has read the reply, the connection is closed. A
reply therefore always belongs to the latest request.

The socket never blocks: a request that does not fit into its buffer closes the connection, and has no effect because
its frame is incomplete.
"""

from __future__ import annotations

import _socket
import asyncio
import select
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

from kvclient.net.addressing import threads
from kvclient.net.addressing.credentials import Credentials
from kvclient.net.addressing.own_ports import why_untrusted
from kvclient.net.connections.framing import WELCOME_BYTES_MAX, read_replies
from kvclient.net.connections.replies import LOST, UNSENT, Reply
from kvclient.runtime import monotonic_s
from kvclient.wire import client_messages as m
from kvclient.wire import codes, frames
from kvclient.wire.handshake import WelcomeFields

_RECEIVE_BYTES: Final = 64 * 1024
_RECEIVES_MAX: Final = 256
"""Maximum socket reads in one `receive`. At `_RECEIVE_BYTES` each, they are enough to empty a socket's buffer."""
_REPLIES: Final = frozenset(m.CLIENT_REPLIES)


class _Transport:
    """A socket with the part of a transport's interface that a protocol and the TLS layer use.

    It never buffers, and its owner decides when to read, so the flow-control methods do nothing.
    """

    def __init__(self, socket: _socket.socket) -> None:
        self.socket = socket
        self.is_broken = False

    def write(self, data: bytes) -> None:
        try:
            self.is_broken = self.is_broken or self.socket.send(data) < len(data)
        except OSError:
            self.is_broken = True

    def close(self) -> None:
        self.is_broken = True

    def abort(self) -> None:
        self.close()

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


class DirectConnection(asyncio.Protocol):
    """A connection to one node that a thread uses without an event loop, for one request at a time.

    Once the socket has connected, call `greet`, and then call `receive` until `welcome` is set.
    """

    def __init__(self, peer: tuple[Any, ...], credentials: Credentials) -> None:
        """Start connecting to the socket address `peer`. Raises OSError or ConfigError."""
        self.welcome: WelcomeFields | None = None
        self.on_contended: Callable[[bytes], None] | None = None
        self.deferred_ms = 0
        """The wait that the node has announced for the current request, or 0."""
        self.used_s = monotonic_s()
        self._outer = credentials.wrap_tls(self)
        self._decoder = frames.Decoder(WELCOME_BYTES_MAX, read_replies)
        self._reply: Reply | None = None
        # gevent's sockets belong to the thread that created them, so this is a plain one
        self._socket = _socket.socket(_socket.AF_INET if len(peer) == 2 else _socket.AF_INET6)
        self.descriptor = self._socket.fileno()
        self._raw = _Transport(self._socket)
        self._transport: Any = self._raw
        self._poll = threads.native("select", "poll")()
        self._poll.register(self.descriptor, select.POLLIN)
        self._socket.setblocking(False)
        self._socket.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)
        self._socket.connect_ex(peer)  # a failure shows when HELLO is sent

    @property
    def is_broken(self) -> bool:
        """True if the connection can carry no further request."""
        return self._raw.is_broken

    def is_trusted(self, port: int) -> bool:
        """Return whether the server at `port`, which has sent its WELCOME, may get requests (S19)."""
        has_tls = self._outer is not self
        return has_tls or not why_untrusted(self._socket, port)

    def close(self) -> None:
        """Close the socket. Idempotent."""
        self._raw.close()
        with suppress(OSError):
            self._socket.close()

    def greet(self, hello: m.Hello) -> None:
        """Start the handshake."""
        self._outer.connection_made(cast(Any, self._raw))
        self.send(hello)

    def send(self, message: m.Message) -> bool:
        """Send a message. Return False if it was not sent completely."""
        packed = frames.pack(message)
        self._transport.write(frames.join([packed], len(packed)))
        return not self._raw.is_broken

    def wait(self, until_s: float) -> Reply | None:
        """Block until the request has a result. Return None if it has none at the `monotonic_s` time `until_s`."""
        while (left_s := until_s - monotonic_s()) > 0:
            if threads.is_cooperative():
                threads.wait_readable_cooperatively(self.descriptor, left_s)
            else:
                self._poll.poll(left_s * 1000)
            if (reply := self.receive()) is not None:
                return reply
        return None

    def receive(self) -> Reply | None:
        """Process what has arrived, without waiting, and return the request's result if there is one.

        This reads until the socket is empty, because uvloop calls a reader only once after a reset, which may follow
        other data.
        """
        try:
            for _ in range(_RECEIVES_MAX):
                if data := self._socket.recv(_RECEIVE_BYTES):
                    self._outer.data_received(data)
                else:
                    self._raw.close()
                if self._reply is not None or self._raw.is_broken:
                    break
        except BlockingIOError:
            pass
        except OSError, frames.FrameError:
            self._raw.close()
        reply, self._reply = self._reply, None
        return LOST if reply is None and self._raw.is_broken else reply

    def connection_made(self, transport: Any) -> None:
        """Keep `transport` for sending. It is the TLS layer if the connection uses TLS."""
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """Decode the received bytes, and handle each complete message.

        Announcements of membership changes are ignored, because the node also sends them on its main connection.
        """
        decoder = self._decoder
        decoder.take(data)
        while (batch := decoder.next()) is not None:
            for message in batch:
                if type(message) in _REPLIES:
                    self._reply = message
                    self.deferred_ms = 0
                elif isinstance(message, m.Deferred):
                    self.deferred_ms = message.wait_ms
                elif isinstance(message, m.Goodbye):
                    self._raw.close()
                    if self._reply is None and message.code in (codes.IDLE, codes.DRAINED):
                        self._reply = UNSENT  # the node did not run the request, so it is safe to repeat (R21)
                elif isinstance(message, m.Welcome) and self.welcome is None:
                    self.welcome = message.fields
                elif isinstance(message, m.Contended) and self.on_contended is not None:
                    self.on_contended(message.name)

    def allow_frames(self, frame_bytes_max: int) -> None:
        """Set the size limit of incoming frames, once the node has been identified."""
        self._decoder.frame_bytes_max = frame_bytes_max
