"""Turns the bytes of one socket into messages and back, and records why the socket has closed.

Requests that are queued in one event-loop iteration are sent in one write.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, cast

from kvclient.net.connections.replies import ClientRequest
from kvclient.wire import client_messages as m
from kvclient.wire import codes, frames
from kvclient.wire.sizes import node_frame_bytes_max

WELCOME_BYTES_MAX: Final = 4 * 1024 * 1024
"""Frame size limit before the handshake completes. A WELCOME for 65,536 partitions with 7 replicas takes 0.5 MiB."""
FLUSH_BYTES: Final = 64 * 1024
"""A request with a value larger than this is written at once, instead of being batched with others.

The transport's back-pressure then takes effect within the same event-loop iteration.
"""
OUTBOX_BYTES_MAX: Final = 16 * 1024 * 1024
_ENCODING_ERRORS: Final = (TypeError, ValueError, OverflowError, frames.FrameError)
read_replies: Final = m.reader(m.HANDSHAKES, m.HEARTBEATS, m.CLIENT_REPLIES, (m.Contended,))


class FramedProtocol(asyncio.Protocol):
    """An asyncio protocol that exchanges framed messages with one node.

    A subclass implements `_receive`, `_on_activity`, `_on_invalid` and `_on_end`.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.is_open = False
        """True from the end of the handshake until the connection closes."""
        self.is_refused = False
        """True after a protocol or authentication failure, which reconnecting would not fix."""
        self.error: Exception | None = None
        """The error of the socket or of its TLS layer, if one has ended the connection."""
        self.lost: asyncio.Future[str] = self.loop.create_future()
        """A future that resolves when the connection has closed. Its result is a text that gives the reason."""
        self._transport: asyncio.Transport | None = None
        self._decoder = frames.Decoder(WELCOME_BYTES_MAX, read_replies)
        self._frame_bytes_max = WELCOME_BYTES_MAX
        self._out: list[ClientRequest] = []
        """The requests that the next `_flush` sends."""
        self._is_full = False
        self._reason = ""
        self._closed_deliberately = False
        self._has_received = False
        self._queued_bytes = 0
        self._held_bytes = 0

    def _receive(self, batch: list[Any]) -> None:
        """Handle the messages of one frame."""
        raise NotImplementedError

    def _on_activity(self) -> None:
        """A hook that runs when bytes arrive for the first time since the last call of `_has_progressed`."""
        raise NotImplementedError

    def _on_invalid(self, message: ClientRequest, error: Exception) -> None:
        """Handle a request that cannot be encoded, and is therefore not sent."""
        raise NotImplementedError

    def _on_end(self, unsent: list[ClientRequest]) -> None:
        """Handle the end of the connection, and resolve the future `lost`. `unsent` lists the requests still queued."""
        raise NotImplementedError

    @property
    def is_accepted(self) -> bool:
        """True once the TCP connection is established, whether or not the peer is a node."""
        return self._transport is not None

    @property
    def has_died(self) -> bool:
        """True if the connection ended without either side closing it deliberately, so the node may have crashed."""
        return self.lost.done() and not self._closed_deliberately

    @property
    def reply_bytes_max(self) -> int:
        """The size limit of a frame from the node."""
        return self._decoder.frame_bytes_max

    @property
    def peer(self) -> Any:
        """The node's socket address, or None if it is not known."""
        return None if self._transport is None else self._transport.get_extra_info("peername")

    # -- asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the new transport, and limit the size of its send buffer."""
        self._transport = transport = cast(asyncio.Transport, transport)
        transport.set_write_buffer_limits(high=OUTBOX_BYTES_MAX, low=OUTBOX_BYTES_MAX // 4)

    def pause_writing(self) -> None:
        """Hold back new requests, because the node is reading too slowly."""
        self._is_full = True

    def resume_writing(self) -> None:
        """Accept new requests again."""
        self._is_full = False

    def data_received(self, data: bytes) -> None:
        """Decode the received bytes and dispatch all complete messages."""
        if not self._has_received:
            self._has_received = True
            self._on_activity()
        try:
            decoder = self._decoder
            decoder.take(data)
            while (batch := decoder.next()) is not None:
                self._receive(batch)
        except frames.FrameError as error:
            self._reject(str(error))

    def connection_lost(self, exc: Exception | None) -> None:
        """Record why the connection ended."""
        self.error = exc
        self._reason = self._reason or (f"the connection broke: {exc}" if exc else "it closed the connection")
        self._end()

    # -- sending

    def _open(self, value_bytes_max: int) -> None:
        """Complete the handshake: set the limits of frames in both directions, and send queued requests."""
        self._frame_bytes_max = frames.client_frame_bytes_max(value_bytes_max)
        self._decoder.frame_bytes_max = node_frame_bytes_max()
        self.is_open = True
        self._flush()

    def _send(self, message: ClientRequest, at_once: bool) -> None:
        """Queue a request. Send the queue now if `at_once` is set, and otherwise in the next event-loop iteration."""
        out = self._out
        out.append(message)
        if at_once:
            self._flush()
        elif len(out) == 1:
            self.loop.call_soon(self._flush)

    def _flush(self) -> None:
        if not self.is_open:
            return
        out, self._out = self._out, []
        transport = self._transport
        if out and transport is not None:
            try:
                data = frames.encode(out, self._frame_bytes_max)
            except _ENCODING_ERRORS:  # one call's argument must not fail the others
                data = b"".join([self._encode_alone(message) for message in out])
            transport.write(data)

    def _encode_alone(self, message: ClientRequest) -> bytes:
        try:
            return frames.encode([message], self._frame_bytes_max)
        except _ENCODING_ERRORS as error:
            self._on_invalid(message, error)
            return b""

    def _write(self, message: m.Message) -> None:
        """Send a message at once, ahead of the queued requests."""
        if not self.lost.done() and self._transport is not None:  # uvloop raises if the transport is closed
            self._transport.write(frames.encode([message], self._frame_bytes_max))

    # -- progress

    def _has_progressed(self) -> bool:
        """Return whether bytes have arrived, or the send buffer has shrunk, since the previous call."""
        queued_before, self._queued_bytes = self._queued_bytes, self._unsent_bytes()
        has_received, self._has_received = self._has_received, False
        return has_received or self._queued_bytes < queued_before

    def _is_transferring(self) -> bool:
        """Return whether the send buffer holds bytes, or a large frame has grown since the previous call."""
        held_before, self._held_bytes = self._held_bytes, self._decoder.held_bytes
        return self._held_bytes > max(held_before, FLUSH_BYTES) or self._unsent_bytes() > 0

    def _unsent_bytes(self) -> int:
        return self._transport.get_write_buffer_size() if self.is_open and self._transport is not None else 0

    # -- closing

    def close(self, reason: str) -> None:
        """Close the connection deliberately."""
        if self.loop.is_closed():  # the program has left its client open, whose tasks are now garbage collected
            return
        self._reason = self._reason or reason
        self._closed_deliberately = self._closed_deliberately or not self.lost.done()
        if self._transport is not None:
            self._transport.close()
        self._end()

    def discard_unsent(self) -> None:
        """Let a closed connection give up its socket, without waiting for the node to read what was written."""
        self._abort(self._reason)

    def _abort(self, reason: str) -> None:
        """Close the connection, and discard what has not been sent."""
        self._reason = self._reason or reason
        if self._transport is not None:
            self._transport.abort()
        self._end()

    def _reject(self, reason: str) -> None:
        """Close the connection because of a protocol error."""
        self.is_refused = True
        self._write(m.Goodbye(codes.PROTOCOL_ERROR, reason))
        self.close(reason)

    def _end(self) -> None:
        if not self.lost.done():
            self.is_open = False
            unsent, self._out = self._out, []
            self._on_end(unsent)
