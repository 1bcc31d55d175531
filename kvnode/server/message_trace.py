"""A tap on a node's links, inside their TLS: the lab draws its diagrams from what it records.

Decides: what is on the tape.  Leaves to others: when to record, and what the messages mean (`lab`).

`process` imports this only if KVNODE_TAP names a file, the tape.  A node records while that file exists, and never
creates it.  All nodes append to the same tape, a sender before it sends, so no effect stands before its cause.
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
from kvnode.net.connection import Link
from kvnode.security.credentials import Credentials

TAPE_BYTES_MAX = 64 << 20


class TraceRecord(NamedTuple):
    """The payload of one frame, as it left a node or arrived at one.  On the tape it is a msgpack array."""

    source: str
    target: str
    has_arrived: bool
    payload: bytes


def append(tape: Path, record: TraceRecord) -> None:
    """Add a record to the tape, if there is a tape and it has room."""
    with suppress(FileNotFoundError), open(os.open(tape, os.O_WRONLY | os.O_APPEND), "ab", buffering=0) as file:
        if file.tell() < TAPE_BYTES_MAX:
            file.write(msgpack.encode(record))


class Tapped(Credentials):
    """Credentials that put a tap between each link and its TLS."""

    def __init__(self, config: Config, name: str, tape: Path) -> None:
        super().__init__(config, name)
        self._tape, self._frame_bytes_max = tape, config.limits.frame_bytes_max

    def _tap(self, link: Link) -> Link:
        return cast(Link, _Tap(link, self._name, self._tape, self._frame_bytes_max))

    def accepted(self, link: Link) -> asyncio.Protocol:
        """Return what stands between an accepted link and its transport."""
        return super().accepted(self._tap(link))

    def dialled(self, link: Link, name: str) -> asyncio.Protocol:
        """Return the same for a link to the node `name`."""
        return super().dialled(self._tap(link), name)


class _Tap:
    """A link to the transport, and a transport to the link.  It wraps, since a compiled link cannot be patched."""

    def __init__(self, link: Link, name: str, tape: Path, frame_bytes_max: int) -> None:
        self._link, self._name, self._tape = link, name, tape
        self._in, self._out = (Decoder(frame_bytes_max, lambda payload: [bytes(payload)]) for _ in range(2))
        self._transport: Any = None

    def __getattr__(self, name: str) -> Any:
        is_of_link = name == "is_open" or hasattr(asyncio.Protocol, name)
        return getattr(self._link if is_of_link else self._transport, name)

    def go_over(self, transport: asyncio.BaseTransport) -> None:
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
        other, has_arrived = str(self._link.stats.get("name", "client")), frames is self._in
        source, target = (other, self._name) if has_arrived else (self._name, other)
        with suppress(FrameError):  # the link finds that too, and ends
            for (payload,) in frames.feed(data):
                if self._link.is_admitted:  # a HELLO may hold a token
                    append(self._tape, TraceRecord(source, target, has_arrived, payload))
