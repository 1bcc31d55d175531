"""The record format of RocksDB's manifest and of its own write-ahead log.

A file consists of 32 KiB blocks. A record is crc 4 | length 2 | type 1 | payload, little-endian, and never starts in
the last 6 bytes of a block. A batch is one FULL record, or a FIRST, any number of MIDDLE and a LAST.

Source: "Write Ahead Log File Format" in the RocksDB wiki.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from crc32c import crc32c

BLOCK_BYTES = 32 * 1024
HEADER = struct.Struct("<IHB")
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


def masked(crc: int) -> int:
    """Return `crc` rotated and offset by a constant, which is the form in which RocksDB stores CRCs."""
    return (((crc >> 15) | ((crc << 17) & 0xFFFFFFFF)) + _CRC_MASK_DELTA) & 0xFFFFFFFF


def intact_bytes(log: bytes) -> int:
    """Return the length of the undamaged prefix of the RocksDB log `log`."""
    at = 0
    while at + HEADER.size <= len(log):
        if (left := BLOCK_BYTES - at % BLOCK_BYTES) < HEADER.size:
            at += left
        elif is_record(log, at):
            at += HEADER.size + HEADER.unpack_from(log, at)[1]
        else:
            break
    return at


def batches(log: bytes, at: int = 0) -> Iterator[bytes | None]:
    """Yield each complete write batch of a RocksDB log from offset `at` on, and None for each damaged region."""
    fragments: list[bytes] = []
    while at + HEADER.size <= len(log):
        if (left := BLOCK_BYTES - at % BLOCK_BYTES) < HEADER.size:
            at += left
            continue
        _, length, kind = HEADER.unpack_from(log, at)
        end = at + HEADER.size + length
        if not is_record(log, at):
            following = next((each for each in range(at, len(log) - HEADER.size) if is_record(log, each)), None)
            if following is None and (end > len(log) or not log[at:].strip(b"\0")):
                return  # a torn tail
            yield None
            at = following or len(log)
            fragments = []
            continue
        if kind in (FULL, FIRST):
            fragments = [log[at + HEADER.size : end]]
        elif fragments:
            fragments.append(log[at + HEADER.size : end])
        if kind in (FULL, LAST) and fragments:
            yield b"".join(fragments)
            fragments = []
        at = end


def append_batch(log: IO[bytes], batch: bytes) -> None:
    """Write `batch` at the end of `log`, as one or more records."""
    at = 0
    is_first = True
    while at < len(batch):
        left = BLOCK_BYTES - log.tell() % BLOCK_BYTES
        if left < HEADER.size:
            log.write(bytes(left))
            continue
        payload = batch[at : at + left - HEADER.size]
        is_last = at + len(payload) == len(batch)
        kind = (FULL if is_last else FIRST) if is_first else (LAST if is_last else MIDDLE)
        log.write(HEADER.pack(checksum(kind, payload), len(payload), kind) + payload)
        at = at + len(payload)
        is_first = False
