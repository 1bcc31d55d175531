"""Framing: each frame is a 4-byte big-endian length followed by one msgpack array of messages.

All messages that one event-loop iteration produces for a connection go into one frame, unless they exceed
`BATCH_BYTES`, and the receiver decodes a frame with one call. An oversized frame is rejected by its length before it is
buffered, so a peer can make the receiver hold at most `frame_bytes_max` bytes.

Types and list lengths are checked during decoding (`messages.reader`). A decoded frame therefore takes at most about
twelve times its encoded size, and nothing is allocated on the basis of a length header alone. Untyped maps are accepted
only from nodes and in HELLO, which is limited to `HANDSHAKE_BYTES_MAX`.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import Any, Final

from msgspec import DecodeError, ValidationError, msgpack

from kvclient.wire.builtin_types import to_builtin
from kvclient.wire.client_messages import BATCH_MESSAGES_MAX, Message, Reader

HEADER_BYTES: Final = 4
_HTTP: Final = 0x48545450
"""The frame length that the decoder reads if the peer sends an HTTP response, which starts with "HTTP".

This length exceeds every size limit, so it cannot belong to a valid frame.
"""
HANDSHAKE_BYTES_MAX: Final = 64 * 1024
"""Frame size limit for a peer that has not completed the handshake."""

BATCH_BYTES: Final = 256 * 1024
"""Size limit for a frame that holds several messages. A larger message gets a frame of its own.

The limit equals uvloop's read size.
"""
_IN_PLACE_BYTES_MIN: Final = 4096
"""From this size on, a frame that has arrived in pieces is decoded in the buffer that has gathered it."""


class FrameError(Exception):
    """The received bytes are not a valid frame. The connection must be closed, with this error as the reason."""


def client_frame_bytes_max(value_bytes_max: int) -> int:
    """Return the size of the largest frame that a node accepts from a client: one value plus its key and overhead."""
    return max(value_bytes_max + 65 * 1024, BATCH_BYTES)


pack: Final[Callable[[Message], bytes]] = msgpack.Encoder(enc_hook=to_builtin).encode
"""Encode one message, to be framed by `join`. Raises TypeError, ValueError or OverflowError."""
_pack_array: Final[Callable[[list[Any]], bytes]] = msgpack.Encoder(enc_hook=to_builtin).encode
_pack_length: Final[Callable[[int], bytes]] = struct.Struct(">I").pack
_SHORT_LENGTHS: Final = [_pack_length(size) for size in range(512)]
_SHORT_ARRAYS: Final = [bytes([0x90 | count]) for count in range(16)]
_pack_long_header: Final[Callable[[int, int, int], bytes]] = struct.Struct(">IBH").pack


def encode(messages: list[Any], frame_bytes_max: int) -> bytes:
    """Encode `messages` in order, in as few frames as the limits allow.

    Raises FrameError if a single message exceeds `frame_bytes_max`.
    """
    if len(messages) <= BATCH_MESSAGES_MAX:
        payload = _pack_array(messages)
        size = len(payload)
        if 1 < size <= frame_bytes_max and (size < BATCH_BYTES or len(messages) == 1):
            return _length(size) + payload
    packed = [pack(message) for message in messages]
    for one in packed:
        check_fits(len(one), frame_bytes_max)
    return join(packed, sum(map(len, packed)))


def check_fits(packed_bytes: int, frame_bytes_max: int) -> None:
    """Raise FrameError if one packed message exceeds the receiver's limit."""
    if packed_bytes >= frame_bytes_max:  # the enclosing array takes one more byte
        raise FrameError(f"a message of {packed_bytes} bytes exceeds the frame limit of {frame_bytes_max} bytes")


def join(packed: list[bytes], packed_bytes: int) -> bytes:
    """Combine encoded messages into one frame, or into several if they exceed a frame's size or message limit.

    The order is kept. `packed_bytes` is the total length of the messages.
    """
    count = len(packed)
    if count == 1:
        return _header(packed_bytes, 1) + packed[0]
    if packed_bytes < BATCH_BYTES and count <= BATCH_MESSAGES_MAX:
        return _header(packed_bytes, count) + b"".join(packed)
    parts: list[bytes] = []
    start = group_bytes = 0
    for at, one in enumerate(packed):
        if at > start and (group_bytes + len(one) >= BATCH_BYTES or at - start == BATCH_MESSAGES_MAX):
            parts += (_header(group_bytes, at - start), *packed[start:at])
            start = at
            group_bytes = 0
        group_bytes += len(one)
    return b"".join((*parts, _header(group_bytes, count - start), *packed[start:]))


def _header(packed_bytes: int, count: int) -> bytes:
    """Return the header of a frame with `count` messages: the length prefix, then the msgpack array header.

    `packed_bytes` is the total size of the encoded messages.
    """
    if count < 16:
        return _length(packed_bytes + 1) + _SHORT_ARRAYS[count]
    return _pack_long_header(packed_bytes + 3, 0xDC, count)


def _length(size: int) -> bytes:
    return _SHORT_LENGTHS[size] if size < len(_SHORT_LENGTHS) else _pack_length(size)


class Decoder:
    """Turns a byte stream into batches of messages.

    Invariant: it never holds more than one incomplete frame of at most `frame_bytes_max` bytes.
    """

    __slots__ = ("_at", "_buffer", "_data", "_gathered", "_need", "frame_bytes_max", "read")

    def __init__(self, frame_bytes_max: int, read: Reader) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.read = read
        """The function that decodes a frame's payload into messages. It determines which message types are accepted."""
        self._buffer = bytearray()
        """The incomplete frame."""
        self._need = HEADER_BYTES
        self._gathered: bytearray | None = None
        """A large frame that `take` has just completed. `next` decodes it in place, which saves two copies."""
        self._data, self._at = b"", 0
        """The bytes passed to `take`, and the offset up to which `next` has consumed them."""

    @property
    def is_mid_frame(self) -> bool:
        """True while an incomplete frame is buffered. Used to detect peers that send too slowly."""
        return bool(self._buffer)

    @property
    def held_bytes(self) -> int:
        """Size of the buffered incomplete frame, in bytes."""
        return len(self._buffer)

    def feed(self, data: bytes) -> Iterator[list[Any]]:
        """Append `data` to the stream and yield every batch of messages that it completes. Raises like `next`."""
        self.take(data)
        while (batch := self.next()) is not None:
            yield batch

    def take(self, data: bytes) -> None:
        """Append `data` to the stream. The caller must then call `next` until it returns None."""
        at = 0
        if self._buffer:
            missing = self._need - len(self._buffer)
            if len(data) < missing:
                self._buffer += data
                return
            if self._need < _IN_PLACE_BYTES_MIN:  # the buffer may hold only a part of a frame's length
                data = bytes(self._buffer) + data
            else:
                self._buffer += memoryview(data)[:missing]
                self._gathered = self._buffer
                at = missing
            self._buffer = bytearray()
        self._data = data
        self._at = at

    def next(self) -> list[Any] | None:
        """Return the next complete batch of messages, or None if there is none.

        Raises FrameError for an oversized frame, invalid msgpack, or a message of an unexpected type or shape. The
        decoder must not be used after that.
        """
        if (gathered := self._gathered) is not None:
            self._gathered = None
            return self._batch(memoryview(gathered)[HEADER_BYTES:])
        data = self._data
        at = self._at
        left = len(data) - at
        if left:
            need = HEADER_BYTES if left < HEADER_BYTES else HEADER_BYTES + self._frame_bytes(data, at)
            if left >= need:
                self._at = at + need
                return self._batch(data[at + HEADER_BYTES : self._at])
            self._buffer += memoryview(data)[at:]
            self._need = need
        self._data = b""
        self._at = 0
        return None

    def take_back(self) -> bytes:
        """Remove and return the data behind the batch that `next` has just returned."""
        rest = self._data[self._at :]
        self._data = b""
        self._at = 0
        return rest

    def _frame_bytes(self, data: bytes, at: int) -> int:
        length = data[at] << 24 | data[at + 1] << 16 | data[at + 2] << 8 | data[at + 3]
        if length > self.frame_bytes_max:
            if length == _HTTP:
                raise FrameError("it is an HTTP server, perhaps the gateway: use the address of a node")
            raise FrameError(f"a frame of {length} bytes exceeds the limit of {self.frame_bytes_max} bytes")
        return length

    def _batch(self, payload: bytes | memoryview) -> list[Any]:
        try:
            return self.read(payload)
        except ValidationError as error:
            raise FrameError(f"a message has the wrong shape or an unexpected type: {error}") from error
        except (DecodeError, RecursionError, UnicodeDecodeError, TypeError) as error:  # the last two from older msgspec
            raise FrameError(f"a frame of {len(payload)} bytes is not msgpack: {error}") from error
