"""A TCP proxy between two nodes that can cut, delay, throttle or reset each direction.

A link is directed from a source node to a target node. It carries everything that the source sends to the target,
regardless of which node opened the connection. A cut link behaves like TCP over a network that drops packets: nothing
arrives, nothing is lost, and neither side gets an error. Sent data is buffered in order and delivered when the link is
restored, even if the sender has died. New connections are not completed during a cut. A reset, by contrast, fails both
ends immediately.

Invariants:
- Within one direction of a connection, bytes are never reordered, duplicated or lost, except by a reset.
- Each direction buffers at most BUFFER_BYTES_MAX plus one read; beyond that, the proxy stops reading from the sender.
- Nothing from a refused account reaches the target, which would take the connection for the proxy's own (S17).
- No sockets or timers remain after `close`.
"""

from __future__ import annotations

import asyncio
import random
import socket
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, cast

from kvclient.net.addressing.happy_eyeballs import connect_to_any
from kvclient.net.addressing.resolver import resolve
from kvclient.wire import codes, frames
from kvnode.server.messages import Goodbye
from kvnode.util.accounts import AccountCheck

BUFFER_BYTES_MAX: Final = 4 << 20
CONNECT_TIMEOUT_S: Final = 5.0
THROTTLE_INTERVAL_S: Final = 0.02
"""Seconds between two chunks of data on a link with a bandwidth limit. The limit determines the size of each chunk."""
_LINGER_ZERO: Final = struct.pack("ii", 1, 0)
"""SO_LINGER value that makes `close` send a TCP reset instead of a FIN."""
_END: Final = b""


@dataclass(frozen=True, slots=True)
class Condition:
    """The faults that are applied to a link."""

    is_cut: bool = False
    delay_s: float = 0.0
    jitter_s: float = 0.0
    """Maximum random delay in seconds that is added to each chunk of data. Chunks are never reordered."""
    bytes_per_s: int = 0
    """Bandwidth limit; 0 means unlimited."""

    @property
    def is_clear(self) -> bool:
        """True if the link has no faults."""
        return not (self.is_cut or self.delay_s or self.jitter_s or self.bytes_per_s)


CLEAR: Final = Condition()


class NetworkPath:
    """The directed network path from one node to another, shared by all connections between the two."""

    def __init__(self, rng: random.Random) -> None:
        self.condition = CLEAR
        self.streams: set[Stream] = set()
        self._rng = rng
        self.uncut = asyncio.Event()
        """Set while the link is not cut."""
        self.uncut.set()

    def set(self, condition: Condition) -> None:
        """Change the link's condition, and deliver any buffered data that the new condition allows."""
        has_changed = condition != self.condition
        self.condition = condition
        if condition.is_cut:
            self.uncut.clear()
        else:
            self.uncut.set()
        for stream in tuple(self.streams):
            if has_changed:
                stream.reschedule()
            stream.pump()

    def delay_s(self) -> float:
        """Return a random delay for the next chunk of data, in seconds."""
        return self.condition.delay_s + self.condition.jitter_s * self._rng.random()


class Stream:
    """One direction of a proxied connection, from the source socket to the sink socket."""

    def __init__(self, link: NetworkPath, source: End, sink: End) -> None:
        self._link = link
        self._source = source
        self._sink = sink
        self._loop = asyncio.get_running_loop()
        self._buffer: deque[tuple[float, bytes]] = deque()
        """The pieces that wait, each with the time at which it is due."""
        self.buffered_bytes = 0
        self._last_due_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self.is_open = True
        link.streams.add(self)

    def send(self, data: bytes) -> None:
        """Deliver or buffer data read from the source. Empty data (`_END`) means end of stream."""
        if not self.is_open:
            return
        condition = self._link.condition
        if condition.is_clear and not self._buffer and self._sink.is_connected:
            self._deliver(data)
            return
        due_s = max(self._loop.time() + self._link.delay_s(), self._last_due_s)
        size = len(data) or 1  # the end of the stream is a piece too
        piece_bytes = max(1, int(condition.bytes_per_s * THROTTLE_INTERVAL_S)) if condition.bytes_per_s else size
        for at in range(0, size, piece_bytes):
            piece = data[at : at + piece_bytes]
            self._buffer.append((due_s, piece))
            if condition.bytes_per_s:
                due_s += len(piece) / condition.bytes_per_s
        self._last_due_s = due_s
        self.buffered_bytes += len(data)
        self.pump()

    def reschedule(self) -> None:
        """Make the buffered data due no later than if it were sent now, so that a former delay holds nothing up."""
        condition = self._link.condition
        latest_s = self._loop.time() + condition.delay_s + condition.jitter_s
        pieces = self._buffer
        self._buffer = deque()
        for due_s, piece in pieces:
            self._buffer.append((min(due_s, latest_s), piece))
            if condition.bytes_per_s:
                latest_s += len(piece) / condition.bytes_per_s
        self._last_due_s = min(self._last_due_s, latest_s)

    def pump(self) -> None:
        """Deliver the buffered data that is due, and schedule the next delivery."""
        if self._timer is not None:
            self._timer.cancel()
        if self._link.condition.is_cut or not self._sink.is_connected:
            return
        now_s = self._loop.time()
        while self._buffer and self._buffer[0][0] <= now_s:
            _, data = self._buffer.popleft()
            self.buffered_bytes -= len(data)
            self._deliver(data)
        if self._buffer:
            self._timer = self._loop.call_at(self._buffer[0][0], self.pump)
        self.throttle()

    @property
    def is_ending(self) -> bool:
        """True if the source has closed its side and that EOF is still waiting in the buffer."""
        return bool(self._buffer) and not self._buffer[-1][1]

    def throttle(self) -> None:
        """Pause reading from the source socket if the buffer or the destination is full, and otherwise resume."""
        self._source.read(not self._sink.is_full and self.buffered_bytes <= BUFFER_BYTES_MAX)

    def _deliver(self, data: bytes) -> None:
        if data:
            self._sink.write(data)
        else:
            self.close()
            self._sink.end()

    def close(self) -> None:
        """Discard the buffered data and stop delivering."""
        self.is_open = False
        self._buffer.clear()
        self._link.streams.discard(self)
        if self._timer is not None:
            self._timer.cancel()


class End(asyncio.Protocol):
    """One socket of a proxied connection."""

    def __init__(self, connection: Connection) -> None:
        self.out: Stream
        """The stream that forwards the data received on this socket to the other socket."""
        self.into: Stream
        """The stream whose data is written to this socket."""
        self.is_connected = False
        self.is_full = False
        self._connection = connection
        self._transport: asyncio.Transport
        self._is_reading = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport and notify the connection."""
        self._transport = cast(asyncio.Transport, transport)
        self.is_connected = True
        self._connection.on_made(self)

    def data_received(self, data: bytes) -> None:
        """Forward data to the other end."""
        self.out.send(data)
        self.out.throttle()

    def eof_received(self) -> bool:
        """Forward the EOF to the other socket, and return whether to keep this one open for the opposite direction.

        It stays open if the proxy is connected to the target node.
        """
        self.out.send(_END)
        return self._connection.far.is_connected

    def pause_writing(self) -> None:
        """Stop reading from the other socket, because the node on this socket is not reading fast enough."""
        self.is_full = True
        self.into.throttle()

    def resume_writing(self) -> None:
        """Resume reading from the other end."""
        self.is_full = False
        self.into.throttle()

    def connection_lost(self, error: Exception | None) -> None:
        """Handle the loss of this socket by discarding the data that was waiting to be written to it.

        Data that was already received from this socket is still forwarded to the other one, followed by EOF.
        """
        self.is_connected = False
        self.into.close()
        if self.out.is_open:
            self.out.send(_END)
        self._connection.on_lost()

    def refusal(self, accounts: AccountCheck) -> asyncio.Future[str]:
        """Return a future with the reason to refuse the account at the other end of this socket, or with ""."""
        return accounts.refusal(self._transport.get_extra_info("peername"), self._transport.get_extra_info("sockname"))

    def write(self, data: bytes) -> None:
        """Write data to this socket, if it is connected."""
        if self.is_connected:
            self._transport.write(data)

    def end(self) -> None:
        """Send EOF on this socket, or close the whole connection if the opposite direction has already ended."""
        if not self.out.is_open:
            self._connection.close()
        elif self.is_connected:
            try:
                self._transport.write_eof()
            except OSError:  # the node reset the connection, and the proxy has not noticed yet
                self._transport.abort()

    def close(self) -> None:
        """Close the socket after flushing its write buffer."""
        if self.is_connected:
            self._transport.close()

    def read(self, enabled: bool) -> None:
        """Resume or pause reading from the socket."""
        if enabled is self._is_reading or not self.is_connected or self._transport.is_closing():
            return
        self._is_reading = enabled
        if enabled:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    def reset(self) -> None:
        """Abort the connection with a TCP reset."""
        if self.is_connected:
            raw: socket.socket = self._transport.get_extra_info("socket")
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_ZERO)
            self._transport.abort()


class Connection:
    """A proxied connection: the initiator's socket (`near`), the target's socket (`far`) and a stream each way."""

    def __init__(self, proxy: Proxy) -> None:
        self._proxy = proxy
        self.near = End(self)
        self.far = End(self)
        self.near.out = self.far.into = Stream(proxy.outbound, self.near, self.far)
        self.far.out = self.near.into = Stream(proxy.inbound, self.far, self.near)
        self._task: asyncio.Task[None] | None = None

    def on_made(self, end: End) -> None:
        """Handle a newly connected socket of the proxy.

        For the initiator's socket, start connecting to the target. For the target's socket, deliver the buffered data.
        """
        if end is self.near:
            self._proxy.connections.add(self)
            self._task = self._proxy.tasks.create_task(self._connect_target())
        else:
            self.near.out.pump()

    async def _connect_target(self) -> None:
        """Connect to the target node once traffic can pass in both directions.

        The task is cancelled if the node that opened the connection disconnects first.
        """
        proxy = self._proxy
        if proxy.accounts is not None and (why_not := await self.near.refusal(proxy.accounts)):
            goodbye = frames.pack(Goodbye(codes.DENIED, why_not))
            self.near.write(frames.join([goodbye], len(goodbye)))
            self.close()
            return
        try:
            await proxy.outbound.uncut.wait()
            await proxy.inbound.uncut.wait()
            loop = asyncio.get_running_loop()
            host, port = proxy.target
            addresses = await resolve(host, CONNECT_TIMEOUT_S)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await connect_to_any(addresses, port, partial(loop.create_connection, lambda: self.far))
        except OSError:  # the target is not listening (TimeoutError is an OSError too)
            self.near.reset()

    def on_lost(self) -> None:
        """Handle the loss of either socket of the connection.

        If the node that opened the connection is gone, stop connecting to the target. If both are gone, clean up.
        """
        if self._task is not None and not self.near.is_connected:
            self._task.cancel()
        if not (self.near.is_connected or self.far.is_connected):
            self.reset()

    def close(self) -> None:
        """Close both sockets gracefully."""
        self.near.close()
        self.far.close()

    def reset(self) -> None:
        """Abort both sockets with a TCP reset."""
        if self._task is not None:
            self._task.cancel()
        for end in (self.near, self.far):
            end.out.close()
            end.reset()
        self._proxy.connections.discard(self)


class Proxy:
    """A TCP proxy for one node's connections to the `target` node. Each direction has its own injected faults."""

    def __init__(
        self,
        outbound: NetworkPath,
        inbound: NetworkPath,
        target: tuple[str, int],
        tasks: asyncio.TaskGroup,
        accounts: AccountCheck | None = None,
    ) -> None:
        self.outbound = outbound
        self.inbound = inbound
        self.target = target
        self.tasks = tasks
        self.accounts = accounts
        self.connections: set[Connection] = set()
        self.host = "127.0.0.1"
        self.port = 0
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Start listening on a free port."""
        accept: Callable[[], End] = lambda: Connection(self).near  # noqa: E731
        self._server = await asyncio.get_running_loop().create_server(accept, self.host, 0)
        self.port = self._server.sockets[0].getsockname()[1]

    def reset(self) -> None:
        """Abort all current connections. New connections are still accepted."""
        for connection in tuple(self.connections):
            connection.reset()

    def close(self) -> None:
        """Stop listening and abort all connections."""
        if self._server is not None:
            self._server.close()
        self.reset()
