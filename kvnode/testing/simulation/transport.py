"""A simulated TCP connection: two asyncio transports with one byte stream (`Flow`) in each direction.

- A flow preserves order. Bytes on a blocked wire wait, as TCP would retransmit them, and never reach a later
  connection.
- The first `socket_bytes` undelivered bytes count as the kernel's buffer. The rest is the transport's write buffer,
  with asyncio's high and low water marks.
- An endpoint that closes with unread bytes, or receives bytes after closing, resets its peer. A reset may overtake
  data.
"""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf, log
from random import Random
from typing import Any, NamedTuple, cast

from xxhash import xxh3_64_intdigest

from kvclient.net.addressing.tls import make_uri
from kvnode.testing.simulation.loop import SimLoop
from kvnode.testing.simulation.processes import SimHandle, SimProcess

RETRANSMIT_S = 0.2
RETRANSMIT_S_MAX = 5.0
PIECES_MAX = 64
"""Approximate maximum number of packets for one write. It keeps a large value from making a simulation very slow."""

OnBytes = Callable[[str, str, int, bytes], None]


@dataclass(slots=True)
class _Signal:
    """A packet of TCP's handshake that is in flight."""

    due_s: float
    receiver: SimProcess
    arrive: Callable[[], None]
    handle: SimHandle


class _Packet(NamedTuple):
    """Bytes of a flow that are in flight."""

    due_s: float
    reach_s: float
    """The time at which it would arrive with unlimited bandwidth."""
    data: bytes
    """Empty for the end of the stream."""


class Wire:
    """The one-way link between two hosts, with its latency and faults. Attributes may be changed at any time."""

    __slots__ = (
        "_bytes_per_s",
        "_is_blocked",
        "_signals",
        "flows",
        "is_refused",
        "jitter_s",
        "latency_s",
        "loss",
        "piece_bytes_max",
        "source",
        "target",
    )

    def __init__(self, source: str, target: str, latency_s: float, jitter_s: float) -> None:
        self.source = source
        self.target = target
        self.latency_s = latency_s
        """Minimum delivery time in seconds."""
        self.jitter_s = jitter_s
        """Mean of the exponentially distributed delay that is added to the latency, in seconds."""
        self.loss = 0.0
        """Probability that a packet is lost and retransmitted.

        The first loss delays the packet by `RETRANSMIT_S`, and each further loss by twice as much as the one before.
        """
        self.piece_bytes_max = 0
        """Split each write into separately delivered packets of 1 to this many bytes; 0 disables splitting."""
        self._bytes_per_s = inf
        self._is_blocked = False
        self.is_refused = False
        """If true, connection attempts are refused, as if no process were listening."""
        self.flows: dict[Flow, None] = {}
        self._signals: list[_Signal] = []

    def set_latency(self, loop: SimLoop, latency_s: float) -> None:
        """Change the latency. Unlike an assignment to `latency_s`, a decrease also applies to the packets in flight."""
        is_shorter = latency_s < self.latency_s
        self.latency_s = latency_s
        if not is_shorter:
            return
        latest_s = loop.now_s + latency_s
        for flow in tuple(self.flows):
            flow.hasten(latest_s)
        for signal in self._signals:
            if signal.due_s > latest_s:
                signal.handle.cancel()
                signal.due_s = latest_s
                signal.handle = loop.post(signal.receiver, latest_s, signal.arrive)

    def signal(self, loop: SimLoop, rng: Random, receiver: SimProcess, arrive: Callable[[], None]) -> None:
        """Send a packet of TCP's handshake. `arrive` runs in the process `receiver` when the packet arrives."""
        due_s = loop.now_s + self.delay_s(rng)
        self._signals = [signal for signal in self._signals if signal.due_s > loop.now_s]
        self._signals.append(_Signal(due_s, receiver, arrive, loop.post(receiver, due_s, arrive)))

    @property
    def bytes_per_s(self) -> float:
        """The bandwidth. A change also applies to bytes that are already queued."""
        return self._bytes_per_s

    @bytes_per_s.setter
    def bytes_per_s(self, bytes_per_s: float) -> None:
        if bytes_per_s != self._bytes_per_s:
            self._bytes_per_s = bytes_per_s
            for flow in tuple(self.flows):
                flow.reschedule()

    @property
    def is_blocked(self) -> bool:
        """Whether the link silently delivers nothing. Queued bytes are delivered once it is unblocked."""
        return self._is_blocked

    @is_blocked.setter
    def is_blocked(self, is_blocked: bool) -> None:
        self._is_blocked = is_blocked
        for flow in tuple(self.flows):
            flow.arm()
            flow.on_reset()

    def delay_s(self, rng: Random) -> float:
        """Return a random delivery time for one packet, in seconds, including retransmissions."""
        delay_s = self.latency_s - self.jitter_s * log(1.0 - rng.random())
        if self.loss:
            retransmit_s = RETRANSMIT_S
            while retransmit_s < RETRANSMIT_S_MAX and rng.random() < self.loss:
                delay_s += retransmit_s
                retransmit_s *= 2
        return delay_s


class Flow:
    """The byte stream in one direction of a simulated connection."""

    __slots__ = (
        "armed_s",
        "due_s",
        "is_cut",
        "is_lost",
        "number",
        "on_bytes",
        "queue",
        "queued_bytes",
        "receiver",
        "reset_s",
        "resets",
        "rng",
        "sender",
        "wire",
    )

    def __init__(self, wire: Wire, rng: Random, number: int, on_bytes: OnBytes | None) -> None:
        self.wire = wire
        self.rng = rng
        self.number = number
        self.on_bytes = on_bytes
        self.sender: SimTransport
        self.receiver: SimTransport
        self.queue: deque[_Packet] = deque()
        """The packets in flight, oldest first."""
        self.queued_bytes = 0
        self.due_s = 0.0
        self.reset_s = self.armed_s = inf
        """The virtual times of the next TCP reset (`reset_s`) and of the next delivery of data (`armed_s`).

        Each is infinity while no such event is pending.
        """
        self.is_cut = False
        """If true, the sender's further writes are dropped."""
        self.is_lost = False
        """If true, nothing is ever delivered again, not even a reset."""
        self.resets: Flow | None = None
        """If set, packets are discarded, and answered with a reset on that flow."""

    def push(self, data: bytes) -> None:
        """Send `data`, or the end of the stream if it is empty."""
        wire = self.wire
        if self.is_cut:
            return
        if self.resets is not None:
            self.resets.reset()
            return
        if wire.piece_bytes_max and data:
            self._push_pieces(data)
        else:
            self._push(data)
        self.arm()

    def end(self) -> None:
        """Send EOF to the receiver, even if `cut` has made this flow drop further data."""
        self._push(b"")
        self.arm()

    def _push_pieces(self, data: bytes) -> None:
        longest = max(self.wire.piece_bytes_max, 2 * len(data) // PIECES_MAX)
        at = 0
        while at < len(data):
            end = at + 1 + int(self.rng.random() * longest)
            self._push(data[at:end])
            at = end

    def _push(self, data: bytes) -> None:
        wire = self.wire
        size = len(data)
        reach_s = self.sender.loop.now_s + wire.delay_s(self.rng)
        self.due_s = due_s = max(reach_s, self.due_s) + size / wire._bytes_per_s
        self.queue.append(_Packet(due_s, reach_s, data))
        self.queued_bytes += size

    def hasten(self, latest_s: float) -> None:
        """Let everything in flight arrive by `latest_s`, in order and as far as the bandwidth allows."""
        self.queue = deque(packet._replace(reach_s=min(packet.reach_s, latest_s)) for packet in self.queue)
        self.reschedule()
        if latest_s < self.reset_s < inf:
            self.reset_s = latest_s
            loop = self.sender.loop
            loop.post(loop.kernel, latest_s, self.on_reset)

    def reschedule(self) -> None:
        """Recompute the arrival times of queued packets on a changed wire. A partly sent packet starts over."""
        due_s = self.sender.loop.now_s
        bytes_per_s = self.wire._bytes_per_s
        pieces, self.queue = self.queue, deque()
        for _, reach_s, data in pieces:
            due_s = max(reach_s, due_s) + len(data) / bytes_per_s
            self.queue.append(_Packet(due_s, reach_s, data))
        self.due_s = due_s
        self.arm()

    def arm(self) -> None:
        """Schedule the delivery of the first queued packet, unless the link is blocked or the receiver cannot read."""
        if not self.queue or self.queue[0].due_s >= self.armed_s or self.wire._is_blocked or self.is_lost:
            return
        receiver = self.receiver
        if not receiver.takes_bytes:
            return
        self.armed_s = due_s = self.queue[0].due_s
        loop = receiver.loop
        loop.post(loop.kernel if receiver.process.is_dead else receiver.process, due_s, self._arrive, due_s)

    def _arrive(self, armed_s: float) -> None:
        """Deliver the queued packets whose arrival time has come.

        `armed_s` is the time for which this call was scheduled. The call does nothing if it was rescheduled since.
        """
        if armed_s != self.armed_s:
            return
        self.armed_s = inf
        queue = self.queue
        receiver = self.receiver
        if not queue or self.wire._is_blocked or self.is_lost or not receiver.takes_bytes:
            return
        now_s = receiver.loop.now_s
        due_s, _, data = queue[0]
        if due_s > now_s:
            self.arm()
            return
        queue.popleft()
        while data and queue and queue[0].due_s <= now_s and queue[0].data:
            data += queue.popleft().data
        if data:
            self.queued_bytes -= len(data)
            self.sender.on_drained()
            receiver.loop.note(xxh3_64_intdigest(data))
            if self.on_bytes is not None:
                self.on_bytes(self.wire.source, self.wire.target, self.number, data)
            receiver.on_bytes(data)
        else:
            receiver.on_end()
        if queue:
            self.arm()

    @property
    def is_over(self) -> bool:
        """Whether both ends of the connection are closed or belong to processes that have exited."""
        return self.sender.is_over and self.receiver.is_over

    def cut(self) -> None:
        """Keep a random prefix of the bytes in flight, and drop the rest and all later writes.

        This models the failure of the sender's machine or connection.
        """
        self.is_cut = True
        kept = int(self.rng.random() * (self.queued_bytes + 1))
        pieces = self.queue
        self.queue = deque()
        self.queued_bytes = 0
        for due_s, reach_s, data in pieces:
            data = data[: kept - self.queued_bytes]
            if not data:
                break
            self.queue.append(_Packet(due_s, reach_s, data))
            self.queued_bytes += len(data)

    def reset(self) -> None:
        """Send a TCP reset, which may overtake data."""
        if self.reset_s == inf:
            loop = self.sender.loop
            self.reset_s = loop.now_s + self.wire.delay_s(self.rng)
            loop.post(loop.kernel, self.reset_s, self.on_reset)

    def on_reset(self) -> None:
        """Deliver a pending TCP reset to the receiver, if its arrival time has come and the link is not blocked."""
        receiver = self.receiver
        if self.reset_s > receiver.loop.now_s or self.wire._is_blocked or self.is_lost:
            return
        receiver.loop.post(
            receiver.process, 0.0, receiver.lose, ConnectionResetError(errno.ECONNRESET, "reset by peer")
        )


class SimTransport(asyncio.Transport):
    """One end of a simulated connection. It behaves like asyncio's socket transport."""

    def __init__(self, loop: SimLoop, process: SimProcess, into: Flow, out: Flow, socket_bytes: int) -> None:
        self.loop = loop
        self.process = process
        self._socket_bytes = socket_bytes
        self._into = into
        self._out = out
        into.receiver = out.sender = self
        self._protocol: asyncio.Protocol
        self._is_connected = self._is_closing = self._has_ended = self._is_gone = self._has_unread = False
        self._is_reading = True
        self._is_writing_paused = False
        self.is_powered_off = False
        """True if this end of the connection is on a machine that has lost power, and so responds to nothing."""
        self._high_water_bytes = 64 * 1024
        self._low_water_bytes = 16 * 1024

    # -- the `asyncio.Transport` interface

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing or self._has_ended or not data or self.process.is_dead:
            return
        self._out.push(bytes(data))
        if not self._is_writing_paused and self._out.queued_bytes - self._socket_bytes > self._high_water_bytes:
            self._is_writing_paused = True
            self._protocol.pause_writing()

    def write_eof(self) -> None:
        if self._is_closing or self._has_ended or self.process.is_dead:
            return
        self._has_ended = True
        self._out.push(b"")

    def close(self) -> None:
        if self._is_closing or self.process.is_dead:
            return
        self._is_closing = True
        if not self._has_ended:
            self._has_ended = True
            self._out.push(b"")
        self._into.arm()
        self._finish_if_drained()

    def is_closing(self) -> bool:
        return self._is_closing or self.process.is_dead

    def abort(self) -> None:
        if self._is_gone or self.process.is_dead:
            return
        self._out.cut()
        self._out.reset()
        self._is_closing = self._has_ended = True
        self.loop.post(self.process, 0.0, self.lose, None)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """For "peercert", return a certificate with the peer's true host name, as TLS would. Otherwise return
        `default`.
        """
        if name != "peercert":
            return default
        other = self._into.sender.process.name
        return {
            "subjectAltName": (("URI", make_uri(self.loop.network.cluster, "node", other)),),
            "notBefore": "Jan  1 00:00:00 1970 GMT",
            "notAfter": "Dec 31 23:59:59 9999 GMT",
        }

    def get_write_buffer_size(self) -> int:
        return max(0, self._out.queued_bytes - self._socket_bytes)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water_bytes = 64 * 1024 if high is None else high
        self._low_water_bytes = self._high_water_bytes // 4 if low is None else low

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._into.arm()

    # -- called by the network

    def begin(self, factory: Callable[[], asyncio.BaseProtocol]) -> asyncio.BaseProtocol:
        """Create the protocol, call its `connection_made`, and return it."""
        self._protocol = cast("asyncio.Protocol", factory())
        self._protocol.connection_made(self)
        self._is_connected = True
        if self._is_gone:
            self._protocol.connection_lost(ConnectionResetError(errno.ECONNRESET, "reset by peer"))
        self._into.arm()
        return self._protocol

    @property
    def takes_bytes(self) -> bool:
        """Whether data can be delivered to this end now: it is reading, or is closed and would reply with a reset."""
        if self.process.is_dead:
            return not self.is_powered_off
        return self._is_closing or (self._is_connected and self._is_reading)

    @property
    def is_over(self) -> bool:
        """Whether this end is permanently closed or its process has exited."""
        return self._is_gone or self.process.is_dead

    def on_bytes(self, data: bytes) -> None:
        """Pass received bytes to the protocol. If this end is closed, the sender gets a reset."""
        if self._is_gone or self.process.is_dead:
            self._out.reset()
        elif self._is_closing:
            self._has_unread = True
        else:
            self._protocol.data_received(data)

    def on_end(self) -> None:
        """Handle the end of the peer's stream."""
        if not (self._is_closing or self.process.is_dead) and not self._protocol.eof_received():
            self.close()

    def on_drained(self) -> None:
        """Handle the delivery of some sent bytes: let a paused protocol write again, or complete a pending close."""
        waiting_bytes = self._out.queued_bytes - self._socket_bytes
        if self._is_writing_paused and waiting_bytes <= self._low_water_bytes:
            self.loop.post(self.process, 0.0, self._resume_writing)
        if self._is_closing and waiting_bytes <= 0:
            self._finish_if_drained()

    def _resume_writing(self) -> None:
        if self._is_writing_paused and not self._is_gone and self.get_write_buffer_size() <= self._low_water_bytes:
            self._is_writing_paused = False
            self._protocol.resume_writing()

    def _finish_if_drained(self) -> None:
        if self._out.queued_bytes <= self._socket_bytes and not (self._is_gone or self.process.is_dead):
            self.loop.post(self.process, 0.0, self.lose, None)

    def lose(self, error: Exception | None) -> None:
        """Call the protocol's `connection_lost`, at most once."""
        if self._is_gone:
            return
        self._is_closing = self._has_ended = self._is_gone = True
        if self._has_unread:
            self._out.reset()
        self._into.arm()
        if self._is_connected:
            self._protocol.connection_lost(error)

    def die(self, *, silently: bool) -> None:
        """Handle the exit of the owning process: close or reset the connection, or with `silently` send nothing."""
        self.is_powered_off = silently
        if self._is_gone:
            return
        self._out.cut()
        if silently:
            return
        if self._out.rng.random() < 0.5:
            self._out.end()
        else:
            self._out.reset()
        self._into.arm()

    def power_on(self) -> None:
        """Note that this end's machine is on again after a power failure. Incoming bytes now get a TCP reset."""
        self.is_powered_off = False
        self._into.arm()
