"""Record the decrypted frames on a node's links, from which `kvnode.tools.lab` draws message diagrams.

`process` imports this module only if KVNODE_TAP names a trace file. A node records while that file exists, and never
creates it. All nodes append to the same file, and senders record before they send, so the trace is in causal order.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, cast

from msgspec import msgpack

from kvclient.wire.frames import Decoder, FrameError
from kvnode.config import Config
from kvnode.server.net.connection import SocketLink
from kvnode.server.security.credentials import Credentials

TRACE_BYTES_MAX = 64 << 20


class TraceRecord(NamedTuple):
    """The payload of one frame, recorded when it was sent or received. It is stored as a msgpack array."""

    source: str
    target: str
    has_arrived: bool
    payload: bytes


def append(path: Path, record: TraceRecord) -> None:
    """Append a record to the trace file, unless the file is missing, is not writable or has reached its size limit."""
    with suppress(OSError), open(os.open(path, os.O_WRONLY | os.O_APPEND), "ab", buffering=0) as file:
        if file.tell() < TRACE_BYTES_MAX:
            file.write(msgpack.encode(record))


class TracingCredentials(Credentials):
    """Credentials that insert a tracer between each link and its TLS layer."""

    def __init__(self, config: Config, name: str, path: Path) -> None:
        super().__init__(config, name)
        self._trace_path = path
        self._frame_bytes_max = config.limits.frame_bytes_max

    def _trace(self, link: SocketLink) -> SocketLink:
        return cast(SocketLink, _Tracer(link, self._name, self._trace_path, self._frame_bytes_max))

    def accepted(self, link: SocketLink) -> asyncio.Protocol:
        """Wrap an accepted link in a tracer and in TLS detection."""
        return super().accepted(self._trace(link))

    def dialled(self, link: SocketLink, name: str) -> asyncio.Protocol:
        """Wrap an outbound link to node `name` in a tracer and in TLS."""
        return super().dialled(self._trace(link), name)


class _Tracer:
    """A proxy between a link and its transport that records all frames.

    A proxy is needed because the methods of a link cannot be monkey-patched in the compiled build.
    """

    def __init__(self, link: SocketLink, name: str, path: Path, frame_bytes_max: int) -> None:
        self._link = link
        self._name = name
        self._trace_path = path
        self._in, self._out = (Decoder(frame_bytes_max, lambda payload: [bytes(payload)]) for _ in range(2))
        self._transport: Any = None

    def __getattr__(self, name: str) -> Any:
        is_of_link = name == "is_open" or hasattr(asyncio.Protocol, name)
        return getattr(self._link if is_of_link else self._transport, name)

    def set_transport(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._link.connection_made(cast(asyncio.Transport, self))

    def data_received(self, data: bytes) -> None:
        self._record(self._in, data)
        self._link.data_received(data)

    def write(self, data: bytes) -> None:
        self._record(self._out, data)
        self._transport.write(data)

    def _record(self, frames: Decoder, data: bytes) -> None:
        other = str(self._link.greeting.get("name", "client"))
        has_arrived = frames is self._in
        source, target = (other, self._name) if has_arrived else (self._name, other)
        with suppress(FrameError):  # the link detects the same error and closes
            for (payload,) in frames.feed(data):
                if self._link.is_admitted:  # skip the handshake, because a HELLO may contain a token
                    append(self._trace_path, TraceRecord(source, target, has_arrived, payload))
