"""The byte layout of the write-ahead log, and the search for its intact records (R93).

Sizes are in bytes, and all integers are big-endian:

    record      header | payload | zeros up to a multiple of 4096
    header      "kvw" | format 1 | cycle 8 | salt 8 | sequence 8 | synced 8 | payload size 4 | payload crc 4
                | header crc 4
    payload     a MessagePack map from row keys to rows without their own checksums; nil removes a row
    checkpoint  cycle 8 | salt 8 | sequence 8

A start of the node begins a new *cycle* of the log, whose records are numbered from 1, unless it resumes the last one.

`synced` is the sequence number of the last record that was durable when this record was written. The header has its own
checksum, so `synced` can be trusted even if the payload is torn. The salt is random, so that a stored value cannot
imitate a record.

The `format` byte is always the letter "l" so far. A release that changes the layout must choose another letter.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from crc32c import crc32c
from librt.strings import BytesWriter
from msgspec import msgpack

from kvnode.core.model.unsigned import write_u32, write_u64
from kvnode.server.storage import row_codec

BLOCK_BYTES: Final = 4096
"""Alignment of the write-ahead log's records.

A drive's physical sectors are at most this large, so no two records share a sector.
"""
CHECKPOINT_KEY: Final = row_codec.META_PREFIX + b"\xff"
"""The database key of the checkpoint. It sorts after all metadata, so that no scan of any release returns it."""
RESUMED_KEY: Final = CHECKPOINT_KEY + b"\0"
"""The database key of the position at which a start last resumed the log. An empty record is synced there (R118)."""

_FAMILY: Final = b"kvw"
_MAGIC: Final = _FAMILY + b"l"
_FIELDS: Final = struct.Struct(">4sQQQQII")
_CRC: Final = struct.Struct(">I")
_CHECKPOINT: Final = struct.Struct(">QQQ")
HEADER_BYTES: Final[int] = _FIELDS.size + _CRC.size
_crc32c: Final = crc32c
_KEEP_GIL: Final = 0
"""Argument that makes `crc32c` keep the GIL.

By default it releases the GIL for 32 KiB or more, and getting it back takes longer than the checksum.
"""

Rows = dict[bytes, bytes | None]
"""Maps each row key to its encoded row, or to None if the row is removed."""

encode_payload: Final = msgpack.Encoder().encode
decode_payload: Final = msgpack.Decoder(Rows).decode


class Checkpoint(NamedTuple):
    """The position in the log at which recovery starts. The database holds the rows of all earlier records."""

    cycle: int
    """How many times the log has begun anew."""
    salt: int
    sequence: int
    """Sequence number of the first log record to replay, or 0 if the log was closed and nothing needs replaying."""

    def precedes(self, other: Checkpoint) -> bool:
        """Return whether this checkpoint comes before `other` in the history of a database."""
        return (self.cycle, self.sequence or math.inf) < (other.cycle, other.sequence or math.inf)

    def __str__(self) -> str:
        return f"{f'record {self.sequence}' if self.sequence else 'the end'} of cycle {self.cycle}"

    def encode(self) -> bytes:
        """Encode this log position for storage in the database. The caller appends the checksum."""
        return row_codec.meta_content(_CHECKPOINT.pack(*self))

    @classmethod
    def decode(cls, row: bytes | None, key: bytes = CHECKPOINT_KEY) -> Checkpoint:
        """Decode the log position that the database stores under `key`. Raises DamagedRow.

        A `row` of None means that the database has no such position, and gives `NO_CHECKPOINT`.
        """
        return cls(0, 0, 0) if row is None else cls(*_CHECKPOINT.unpack(row_codec.decode_meta(key, row)))


NO_CHECKPOINT: Final = Checkpoint(0, 0, 0)
"""Placeholder log position for a database that has never had a write-ahead log."""


class Record(NamedTuple):
    """A record that was read from the write-ahead log. Its header is intact, but its payload may be damaged."""

    at: int
    cycle: int
    salt: int
    sequence: int
    synced: int
    payload: memoryview | None
    """The record's encoded rows, or None if they are incomplete or corrupt."""

    @property
    def end(self) -> int:
        """The file offset at which the next record may start: this record's end, rounded up to a multiple of 4 KiB.

        If the payload is damaged, the record counts as ending with its header.
        """
        return self.at + aligned(HEADER_BYTES + len(self.payload or b""))


def aligned(size: int, unit: int = BLOCK_BYTES) -> int:
    """Round `size` up to a multiple of `unit`."""
    return -(-size // unit) * unit


def encode_header(cycle: int, salt: int, sequence: int, synced: int, payload: bytes) -> bytes:
    """Return the encoded header of a write-ahead log record, with checksums for the header and for `payload`."""
    header = BytesWriter()
    header.write(_MAGIC)
    write_u64(header, cycle)
    write_u64(header, salt)
    write_u64(header, sequence)
    write_u64(header, synced)
    write_u32(header, len(payload))
    write_u32(header, _crc32c(payload, 0, _KEEP_GIL))
    write_u32(header, _crc32c(header.getvalue()))
    return header.getvalue()


def unknown_format(data: bytes) -> bytes | None:
    """Return the format tag of the log file `data` if this release does not support it, and otherwise None.

    The tag is taken from the first record, whose header must be intact.
    """
    fields = data[: _FIELDS.size]
    crc = data[_FIELDS.size : HEADER_BYTES]
    is_other = data.startswith(_FAMILY) and not data.startswith(_MAGIC) and crc == _CRC.pack(crc32c(fields))
    return data[: len(_MAGIC)] if is_other else None


def record_at(data: bytes, at: int) -> Record | None:
    """Return the record at offset `at` of a file's content, or None if no intact header is there."""
    start = at + HEADER_BYTES
    if not data.startswith(_MAGIC, at) or start > len(data):
        return None
    if _CRC.unpack_from(data, at + _FIELDS.size)[0] != crc32c(data[at : at + _FIELDS.size]):
        return None
    _, cycle, salt, sequence, synced, size, crc = _FIELDS.unpack_from(data, at)
    payload = memoryview(data)[start : start + size]
    is_intact = len(payload) == size and crc32c(payload) == crc
    return Record(at, cycle, salt, sequence, synced, payload if is_intact else None)


def find_records(data: bytes, cycle: int, salt: int) -> Iterator[Record]:
    """Yield the records of one cycle in a log file, skipping any damage.

    `data` is the file's content. `cycle` and `salt` identify the cycle, and are stored in each record's header.
    """
    at = 0
    while at < len(data):
        record = record_at(data, at)
        if record is not None and (record.cycle, record.salt) == (cycle, salt):
            yield record
            at = record.end
        else:
            at += BLOCK_BYTES
