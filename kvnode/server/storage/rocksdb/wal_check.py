"""Detect corruption in RocksDB's write-ahead logs that RocksDB's own recovery would ignore (R46).

Only releases 0.1 and 0.2 wrote these logs. A log still holds rows if its node was killed before the upgrade.

RocksDB checks the records' CRCs only after it has begun to modify the directory. It also silently drops acknowledged
rows in three cases:

- A header reads as zeros, because a page was lost or wiped. RocksDB treats the rest of the block as padding.
- An older log is truncated. RocksDB still replays the newer one.
- A corrupt length in the last block points past the end of the file. RocksDB treats the rest as a torn tail.

This module detects the first two as gaps in the sequence numbers, and the third by checking the record's CRC. A real
torn tail is allowed.

A log consists of 32 KiB blocks. A record is crc 4 | length 2 | type 1 | payload, little-endian, and never starts in the
last 6 bytes of a block. A batch is one FULL record, or a FIRST, any number of MIDDLE and a LAST. It starts with
sequence number 8 | count 4, which may be split across records. A batch without its LAST does not count, and the next
log reuses its sequence number.

Source: "Write Ahead Log File Format" in the RocksDB wiki.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from pathlib import Path

from crc32c import crc32c

from kvnode.server.storage import sectors
from kvnode.server.storage.errors import DamagedRow

BLOCK_BYTES = 32 * 1024
HEADER = struct.Struct("<IHB")
BATCH = struct.Struct("<QI")
_CRC_MASK_DELTA = 0xA282EAD8
"""The constant that RocksDB adds to a CRC after rotating it by 15 bits.

RocksDB stores CRCs in this masked form, because the checksummed data may itself contain CRCs.
"""
FULL = 1
FIRST = 2
MIDDLE = 3
LAST = 4


def numbered_files(folder: Path, suffix: str) -> list[Path]:
    """Return RocksDB's files in `folder` that end in `suffix`, oldest first."""
    found = (file for file in folder.glob(f"*{suffix}") if file.stem.isascii() and file.stem.isdecimal())
    return sorted(found, key=lambda file: int(file.stem))


def check_logs(folder: Path, sizes: Mapping[Path, int] | None = None) -> int:
    """Check RocksDB's write-ahead logs in `folder`, and return their first sequence number, or 0 if they are empty.

    `sizes` optionally maps a log's path to the number of bytes to check. Raises DamagedRow for any damage except a torn
    tail in the newest log.
    """
    first = following = 0
    for log in numbered_files(folder, ".log"):
        data, is_whole = sectors.read(log)
        if not is_whole:
            raise DamagedRow(f"the write-ahead log {log} has unreadable sectors, which may hold rows")
        for sequence, count, at in _batch_headers(log, data[: (sizes or {}).get(log)]):
            if following and sequence != following:
                _raise_damaged(log, at, f"expected sequence number {following}, found {sequence}")
            first = first or sequence
            following = sequence + count
    return first


def _batch_headers(log: Path, data: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield a tuple of sequence number, write count and file offset for each complete batch of a RocksDB log.

    Raises DamagedRow if the log is corrupt.
    """
    at = 0
    head = b""
    while at + HEADER.size <= len(data):
        left = BLOCK_BYTES - at % BLOCK_BYTES
        if left < HEADER.size:
            at += left
            continue
        _, length, kind = HEADER.unpack_from(data, at)
        if kind == 0 and length == 0:
            if data[at:].strip(b"\0"):
                _raise_damaged(log, at, "a record header is zeroed, but more data follows")
            return
        if kind > LAST:  # RocksDB would treat this as stale data of a recycled log, or hang.
            _raise_damaged(log, at, f"unexpected record type {kind}")
        end = at + HEADER.size + length
        if end > len(data):  # A torn tail. If a newer log follows, its first batch reveals any gap.
            if _is_complete(data, at):
                _raise_damaged(log, at, "invalid record length")
            return
        if not is_record(data, at):
            _raise_damaged(log, at, "checksum mismatch")
        start = at + HEADER.size
        if kind in (FULL, FIRST):
            head = b""
        head += data[start : min(end, start + BATCH.size)]  # A batch's header may be split across its fragments.
        if kind in (FULL, LAST) and len(head) >= BATCH.size:
            sequence, count = BATCH.unpack_from(head)
            yield sequence, count, at
        at = end


def is_record(log: bytes, at: int) -> bool:
    """Return whether an intact record starts at offset `at`. The caller must ensure that a whole header fits there."""
    stored, length, kind = HEADER.unpack_from(log, at)
    if not FULL <= kind <= LAST or at % BLOCK_BYTES + HEADER.size + length > BLOCK_BYTES:
        return False
    start = at + HEADER.size
    return bool(stored == checksum(kind, log[start : start + length]))


def checksum(kind: int, payload: bytes) -> int:
    """Return the masked CRC of a RocksDB log record that has the type `kind` and the given `payload`."""
    return masked(crc32c(payload, crc32c(bytes((kind,)))))


def _is_complete(data: bytes, at: int) -> bool:
    """Return whether the record at offset `at` is complete, without trusting its length field.

    The record is complete if its CRC matches some prefix of the data that follows its header. A torn record matches by
    chance about once in 100,000 cases. Such a mistake is safe, because its only effect is that the node refuses to
    start.
    """
    stored, _, kind = HEADER.unpack_from(data, at)
    crc = crc32c(bytes((kind,)))
    for byte in range(at + HEADER.size, len(data)):
        crc = crc32c(data[byte : byte + 1], crc)
        if masked(crc) == stored:
            return True
    return False


def masked(crc: int) -> int:
    """Return `crc` rotated and offset by a constant, which is the form in which RocksDB stores CRCs."""
    return (((crc >> 15) | ((crc << 17) & 0xFFFFFFFF)) + _CRC_MASK_DELTA) & 0xFFFFFFFF


def _raise_damaged(log: Path, at: int, problem: str) -> None:
    raise DamagedRow(
        f"the write-ahead log {log} is damaged at byte {at} ({problem}), so acknowledged rows may be missing"
    )
