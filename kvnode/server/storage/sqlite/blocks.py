"""The format of the rows in SQLite: checksummed blocks that prove the absence of a key as well (R46, R250).

SQLite has no page checksums. With one SQL row for each key, a flipped bit in a key or an inner page would make that key
look absent. The keys are therefore divided into contiguous ranges, and one *block* holds all rows of a range, together
with its bounds. Suppose that a block says "from `cat` up to `dog`: `cat`, `cow`". If its checksum holds, `cub` is
absent. If a damaged tree leads the lookup of `elk` to that block, the bounds reveal the damage.

An intact block could still be outdated, because SQLite's recovery silently drops a damaged end of its journal, even if
some of those pages have reached the file. Each checksum is therefore stored one level above its data, as in a Merkle
tree:

    head        four numbers of 8 bytes (see `Head`), and their checksum               verified by each start
    ranges      the low bound, id and checksum of each block                           verified by each start
    blocks      MessagePack: [low, high, {key: row, or [id, checksum] of a large row}] verified by each read
    large_rows  rows that are kept apart, so that their neighbours can be read cheaply verified by each read

All checksums are CRC32C, and all integers are big-endian. Only the last block can be empty. `free_space`
describes the large rows to which no block refers.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import accumulate
from typing import Final, NamedTuple

from crc32c import crc32c
from msgspec import Struct, msgpack

SCHEMA: Final = (
    "CREATE TABLE head (data BLOB)",
    "CREATE TABLE ranges (low BLOB PRIMARY KEY, id INTEGER, crc INTEGER) WITHOUT ROWID",
    "CREATE TABLE blocks (id INTEGER PRIMARY KEY, data BLOB)",
    "CREATE TABLE large_rows (id INTEGER PRIMARY KEY, data BLOB)",
)
IS_STATISTICS: Final = "name GLOB 'sqlite_stat[1-4]'"
"""Selects the tables that SQLite's ANALYZE command adds."""
PAGE_BYTES: Final = 4096
END: Final = b"\xff" * 4
"""The high bound of the last block. It is above all keys."""
BLOCK_BYTES_MAX: Final = 4040
"""A larger block is split, because SQLite would continue it on a second page."""
SMALL_BLOCK_BYTES: Final = 1000
"""A smaller block absorbs the next one when it changes, so that deletes leave no runs of empty blocks to search."""
LARGE_ROW_BYTES: Final = 3000
_FILL_BYTES: Final = 3600
"""The size up to which new blocks are filled. Without some slack, the next write to each would split it."""
_ITEM_BYTES: Final = 5
"""MessagePack's overhead for a key and its row."""
_REFERENCE_BYTES: Final = 12
_HEAD: Final = struct.Struct(">QQQQ")

Stored = bytes | tuple[int, int]
"""A row, or the id and the checksum of a large row."""


class Block(Struct, array_like=True, gc=False):
    """All rows with low <= key < high, in key order."""

    low: bytes
    high: bytes
    rows: dict[bytes, Stored]

    def between(self, start: bytes, end: bytes) -> list[tuple[bytes, Stored]]:
        """Return the rows with start <= key < end."""
        items = list(self.rows.items())
        if start <= self.low and self.high <= end:
            return items
        return items[bisect_left(items, (start,)) : bisect_left(items, (end,))]


class Head(NamedTuple):
    """The root of the checksums, which every transaction replaces."""

    sequence: int
    """The number of keys that were ever written or removed."""
    next_block_id: int
    next_row_id: int
    """Large rows have ids of their own. Each write uses one, whereas a salvage may have to try every id of a block."""
    crc_sum: int
    """The sum of the checksums of all blocks."""

    def encode(self) -> bytes:
        """Return the bytes to store."""
        fields = _HEAD.pack(*self)
        return fields + crc32c(fields).to_bytes(4)

    @classmethod
    def decode(cls, data: object) -> Head:
        """Return the head that is stored as `data`. Raises ValueError if it is damaged."""
        if not isinstance(data, bytes) or data[_HEAD.size :] != crc32c(data[: _HEAD.size]).to_bytes(4):
            raise ValueError("its head fails its checksum")
        return cls(*_HEAD.unpack_from(data))


encode: Final = msgpack.Encoder().encode
decode: Final = msgpack.Decoder(Block).decode


def verified(data: object, crc: object) -> bytes:
    """Return `data`, which may have any type in a damaged file. Raises ValueError unless its checksum is `crc`."""
    if type(data) is not bytes or crc32c(data) != crc:
        raise ValueError("a block is missing or fails its checksum")
    return data


def split(block: Block) -> list[Block]:
    """Divide `block` into blocks of about equal size, each of which fits a page unless its keys are long."""
    items = list(block.rows.items())
    offsets = [0, *accumulate(_sizes(items))]
    even_bytes = offsets[-1] / max(1, -(-offsets[-1] // _FILL_BYTES))
    pieces: list[Block] = []
    low = block.low
    first = 0
    while low != block.high:
        even = bisect_left(offsets, offsets[first] + even_bytes)
        fitting = bisect_right(offsets, offsets[first] + _FILL_BYTES) - 1
        stop = max(first + 1, min(even, fitting))
        high = items[stop][0] if stop < len(items) else block.high
        pieces.append(Block(low, high, dict(items[first:stop])))
        low = high
        first = stop
    return pieces


def _sizes(items: Iterable[tuple[bytes, Stored]]) -> list[int]:
    return [_ITEM_BYTES + len(key) + (len(row) if type(row) is bytes else _REFERENCE_BYTES) for key, row in items]
