"""Frames: a 4-byte big-endian length, then one msgpack array of messages.

Decides: where a frame ends, how large it may be, and what is not a frame.  Leaves to others: what a message is
(`messages`) and every socket.

All messages that a loop turn produced for one link leave in one frame, unless they exceed `BATCH_BYTES`; the receiver
unpacks a frame with one call.  A frame is refused by its length before any of it is buffered, so a peer can make us
hold at most `frame_bytes_max` bytes.

Memory of a decoded frame.  Types and the lengths of lists are checked while it is read (`messages.reader`), so it takes
at most some twelve times its bytes, and nothing is allocated because a header claims to be long.  Maps of anything come
only from nodes, and with a stranger's HELLO, of `HANDSHAKE_BYTES_MAX`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from msgspec import DecodeError, ValidationError, msgpack

from kvclient.wire.messages import BATCH_MESSAGES_MAX, Message, Reader

HEADER_BYTES: Final = 4
_HTTP: Final = 0x48545450
"""The length that an answer in HTTP would begin with, whatever it says: longer than any frame."""
HANDSHAKE_BYTES_MAX: Final = 64 * 1024
"""Until the handshake is through, a stranger gets this much of our memory and no more."""

BATCH_BYTES: Final = 256 * 1024
"""Several messages share a frame up to this size; a larger frame carries one message.  uvloop reads as much at once."""


class FrameError(Exception):
    """What came over the link is not a frame of this protocol; the link must be closed with this reason."""


def client_frame_bytes_max(value_bytes_max: int) -> int:
    """Return the largest frame that a node takes from a client: one value, its key and what stands around them."""
    return max(value_bytes_max + 65 * 1024, BATCH_BYTES)


pack: Final[Callable[[Message], bytes]] = msgpack.Encoder().encode
"""Return one message as bytes, to be framed by `join`.  Raises TypeError, ValueError or OverflowError."""


def encode(messages: Sequence[Message], frame_bytes_max: int) -> bytes:
    """Return the frames that carry `messages` in order, as few as the limits allow.

    Raises FrameError if a single message exceeds `frame_bytes_max`; nothing was sent then.
    """
    packed = [pack(message) for message in messages]
    for one in packed:
        check_fits(len(one), frame_bytes_max)
    return join(packed, sum(map(len, packed)))


def check_fits(packed_bytes: int, frame_bytes_max: int) -> None:
    """Raise FrameError if one packed message exceeds the receiver's limit."""
    if packed_bytes >= frame_bytes_max:  # the array around it takes one byte more
        raise FrameError(f"a message of {packed_bytes} bytes exceeds the frame limit of {frame_bytes_max} bytes")


def join(packed: list[bytes], packed_bytes: int) -> bytes:
    """Return the frames that carry packed messages in order: one frame, unless they exceed the limits of a batch.

    `packed_bytes` is the sum of their lengths.
    """
    count = len(packed)
    if packed_bytes < BATCH_BYTES and count <= BATCH_MESSAGES_MAX:
        return _header(packed_bytes, count) + b"".join(packed)
    parts: list[bytes] = []
    start = group_bytes = 0
    for at, one in enumerate(packed):
        if at > start and (group_bytes + len(one) >= BATCH_BYTES or at - start == BATCH_MESSAGES_MAX):
            parts += (_header(group_bytes, at - start), *packed[start:at])
            start, group_bytes = at, 0
        group_bytes += len(one)
    return b"".join((*parts, _header(group_bytes, count - start), *packed[start:]))


def _header(packed_bytes: int, count: int) -> bytes:
    """Return a frame's length and the header of its array of `count` messages."""
    if count < 16:
        return ((packed_bytes + 1) << 8 | 0x90 | count).to_bytes(HEADER_BYTES + 1, "big")
    return ((packed_bytes + 3) << 24 | 0xDC << 16 | count).to_bytes(HEADER_BYTES + 3, "big")


class Decoder:
    """Turns a byte stream into batches of messages.

    Invariant: it never holds more than one incomplete frame of at most `frame_bytes_max` bytes.
    """

    __slots__ = ("_at", "_buffer", "_data", "_need", "frame_bytes_max", "read")

    def __init__(self, frame_bytes_max: int, read: Reader) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.read = read
        """Which kinds may come."""
        self._buffer = bytearray()
        """The incomplete frame."""
        self._need = HEADER_BYTES
        self._data, self._at = b"", 0
        """What `take` was given, and how far `next` has come."""

    @property
    def is_mid_frame(self) -> bool:
        """True while part of a frame is held: a link that stays so is a slow drip."""
        return bool(self._buffer)

    @property
    def held_bytes(self) -> int:
        """Bytes of the incomplete frame."""
        return len(self._buffer)

    def feed(self, data: bytes) -> Iterator[list[Any]]:
        """Take the next bytes of the stream and yield every batch of messages that they complete, like `next`."""
        self.take(data)
        while (batch := self.next()) is not None:
            yield batch

    def take(self, data: bytes) -> None:
        """Take the next bytes of the stream; then call `next` until it returns None."""
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._need:
                return
            data, self._buffer = bytes(self._buffer), bytearray()
        self._data, self._at = data, 0

    def next(self) -> list[Any] | None:
        """Return the next batch of messages that is complete.

        Raises FrameError for an oversize frame, bytes that are not msgpack, and messages of another kind or shape; the
        decoder must not be used afterwards.
        """
        data, at = self._data, self._at
        left = len(data) - at
        if left:
            need = HEADER_BYTES if left < HEADER_BYTES else HEADER_BYTES + self._frame_bytes(data, at)
            if left >= need:
                self._at = at + need
                return self._batch(data[at + HEADER_BYTES : self._at])
            self._buffer += data[at:]
            self._need = need
        self._data, self._at = b"", 0
        return None

    def _frame_bytes(self, data: bytes, at: int) -> int:
        length = data[at] << 24 | data[at + 1] << 16 | data[at + 2] << 8 | data[at + 3]
        if length > self.frame_bytes_max:
            if length == _HTTP:
                raise FrameError("it speaks HTTP, as the gateway does: give the address of a node")
            raise FrameError(f"a frame of {length} bytes exceeds the limit of {self.frame_bytes_max} bytes")
        return length

    def _batch(self, payload: bytes) -> list[Any]:
        try:
            return self.read(payload)
        except ValidationError as error:
            raise FrameError(f"a message has the wrong shape or does not belong here: {error}") from error
        except (DecodeError, RecursionError) as error:
            raise FrameError(f"a frame of {len(payload)} bytes is not msgpack: {error}") from error
