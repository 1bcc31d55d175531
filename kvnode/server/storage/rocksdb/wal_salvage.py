"""Salvage the intact write batches of a damaged RocksDB log, and detect a last write that a crash cut short.

Only releases 0.1 and 0.2 used RocksDB's own log.

RocksDB's own recovery drops the rest of a 32 KiB block after a corrupt record, and does not report how much it dropped.
This module resumes at the next record with a valid CRC, and counts lost writes by the gaps in the sequence numbers.
`kvnode.server.storage.rocksdb.wal_check` describes the format, which the manifest shares.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import IO

from kvnode.server.storage import sectors
from kvnode.server.storage.rocksdb.wal_check import (
    BATCH,
    BLOCK_BYTES,
    FIRST,
    FULL,
    HEADER,
    LAST,
    MIDDLE,
    checksum,
    is_record,
    numbered_files,
)

_SECTOR_BYTES = 512


class LogCopier:
    """Copies the intact write batches from a database's RocksDB logs, and counts the writes that were lost.

    Pass the logs to `copy` in order, oldest first.
    """

    def __init__(self, flushed: int) -> None:
        """Create a copier for RocksDB's logs.

        The database's files hold the writes up to the sequence number `flushed`, so the logs should hold all later
        ones.
        """
        self._flushed = flushed
        self._lost = 0
        self._following = 0
        """The sequence number that the next write batch should have, or 0 if it is unknown."""
        self._is_damaged = False
        """True if a damaged region has been skipped since the last intact write batch.

        The next intact batch's sequence number will show how many writes were lost.
        """

    @property
    def lost(self) -> int:
        """A lower bound on the number of writes lost to damage. A last write that a crash cut short does not count."""
        return self._lost + self._is_damaged

    def copy(self, log: bytes, copy: IO[bytes]) -> None:
        """Write the intact batches of `log` to the empty file `copy`, as a valid log."""
        for batch in batches(log):
            if batch is None or len(batch) < BATCH.size:
                self._is_damaged = True
                continue
            sequence, count = BATCH.unpack_from(batch)
            if sequence >= self._following:
                if self._following:
                    self._lost += sequence - self._following
                else:
                    self._lost += max(sequence - self._flushed - 1, self._is_damaged)
                self._following = sequence + count
                self._is_damaged = False
                append_batch(copy, batch)


def torn_tail(folder: Path, *, may_have_lost: bool) -> dict[Path, int]:
    """Check whether a power failure tore the end of RocksDB's newest log in `folder` (R46).

    If it did, return a dictionary that maps the log's path to the size of its intact part. Otherwise return an empty
    dictionary.

    A sector that was never written reads as zeros, which makes RocksDB reject the log. Damage to synced data can look
    the same, and the log does not record what was synced. Zeros therefore count as a torn end only if no complete write
    batch follows them. That condition is waived with `may_have_lost`, which means that the operator has accepted the
    loss of unsynced writes (R48).
    """
    logs = [log for log in numbered_files(folder, ".log") if log.stat().st_size]
    if not logs:
        return {}
    log = sectors.read(logs[-1])[0]
    at = intact_bytes(log)
    if at + HEADER.size > len(log):
        return {}
    end = min(at + HEADER.size + HEADER.unpack_from(log, at)[1], len(log))
    starts = range(at - at % _SECTOR_BYTES, end, _SECTOR_BYTES)
    has_hole = not all(log[max(at, start) : start + _SECTOR_BYTES].strip(b"\0") for start in starts)
    return {logs[-1]: at} if has_hole and (may_have_lost or not any(batches(log, at))) else {}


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
