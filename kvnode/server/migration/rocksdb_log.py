"""Checks and salvages RocksDB's own write-ahead logs, which only releases 0.1 and 0.2 wrote (R46).

A log still holds rows if its node was killed before the upgrade. RocksDB replays it, but checks the records' CRCs only
after it has begun to modify the directory. It also silently drops acknowledged rows in three cases:

- A header reads as zeros, because a page was lost or wiped. RocksDB treats the rest of the block as padding.
- An older log is truncated. RocksDB still replays the newer one.
- A corrupt length in the last block points past the end of the file. RocksDB treats the rest as a torn tail.

This module detects the first two as gaps in the sequence numbers, and the third by checking the record's CRC. A real
torn tail is allowed.

A write batch starts with sequence number 8 | count 4, which may be split across records (`log_format`). A batch without
its LAST record does not count, and the next log reuses its sequence number.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

from crc32c import crc32c

from kvnode.server.storage import sectors
from kvnode.server.storage.database import Damage, LastRun
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.rocksdb.log_format import (
    BLOCK_BYTES,
    FIRST,
    FULL,
    HEADER,
    LAST,
    append_batch,
    batches,
    intact_bytes,
    is_record,
    masked,
    numbered_files,
)
from kvnode.util import files

_BATCH = struct.Struct("<QI")
_SECTOR_BYTES = 512


def with_logs(rows: Path, last: LastRun) -> LastRun:
    """Return `last` with RocksDB's logs in the directory `rows`, which the check and the salvage must then cover."""
    return replace(last, database_log=_Logs(rows, last.may_have_lost))


@dataclass(frozen=True, slots=True)
class _Logs:
    """See `kvnode.server.storage.database.DatabaseLog` for the interface."""

    rows: Path
    may_have_lost: bool

    def check(self) -> int:
        return check_logs(self.rows, torn_tail(self.rows, may_have_lost=self.may_have_lost))

    def copy_intact(self, target: Path, flushed: int, damage: Damage) -> list[Path]:
        copier = _LogCopier(flushed)
        logs = numbered_files(self.rows, ".log")
        for log in logs:
            with (target / log.name).open("wb") as copy:
                copier.copy(sectors.read(log)[0], copy)
        if copier.lost:
            damage.add(*(log.name for log in logs), rows=copier.lost)
        return [target / log.name for log in logs]


def cut_torn_tail(rows: Path, *, may_have_lost: bool) -> None:
    """Durably remove the newest log's `torn_tail`, which RocksDB would reject. Raises StorageError."""
    try:
        for log, size in torn_tail(rows, may_have_lost=may_have_lost).items():
            with log.open("r+b") as file:
                os.ftruncate(file.fileno(), size)
                files.sync(file.fileno())
    except OSError as error:
        raise StorageError(f"the database in {rows} cannot be opened: {error}") from error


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
        head += data[start : min(end, start + _BATCH.size)]  # A batch's header may be split across its fragments.
        if kind in (FULL, LAST) and len(head) >= _BATCH.size:
            sequence, count = _BATCH.unpack_from(head)
            yield sequence, count, at
        at = end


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


def _raise_damaged(log: Path, at: int, problem: str) -> None:
    raise DamagedRow(
        f"the write-ahead log {log} is damaged at byte {at} ({problem}), so acknowledged rows may be missing"
    )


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


class _LogCopier:
    """Copies the intact write batches from a database's RocksDB logs, and counts the writes that were lost.

    RocksDB's own recovery drops the rest of a block after a corrupt record, and does not report how much it dropped.
    The copier resumes at the next intact record, and counts lost writes by the gaps in the sequence numbers.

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
            if batch is None or len(batch) < _BATCH.size:
                self._is_damaged = True
                continue
            sequence, count = _BATCH.unpack_from(batch)
            if sequence >= self._following:
                if self._following:
                    self._lost += sequence - self._following
                else:
                    self._lost += max(sequence - self._flushed - 1, self._is_damaged)
                self._following = sequence + count
                self._is_damaged = False
                append_batch(copy, batch)
