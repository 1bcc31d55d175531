"""Read every intact row of a stopped node's database, without changing a byte of its directory.

Even a read-only open through rocksdict rewrites a file, so the database is opened in a temporary directory. That holds
links to the table files, and copies of RocksDB's own logs without their damaged records. A table file that
cannot be opened would make every iterator fail, so it is removed from a copy of the manifest.

The intact records of the node's own log are read into memory, and take precedence over the database.

An iterator stops at a corrupt block, and a sparse table's block can span many intact rows of the other tables. The
reader therefore bisects for the next key at which an iterator works, and reads the range up to it without block
checksums. No corrupt row gets through, because every row has its own checksum (R46). RocksDB can crash on a corrupt
block that it has not verified, so a child process reads that range.
"""

from __future__ import annotations

import resource
import signal
import struct
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile

from rocksdict import AccessType, Options, Rdict, ReadOptions

from kvnode.core.model.record import KeyState
from kvnode.storage import data_dir, log_recovery, row_codec, row_delta
from kvnode.storage.errors import DamagedRow, StorageError
from kvnode.storage.log_files import LogFolder
from kvnode.storage.log_format import CHECKPOINT_KEY, Checkpoint
from kvnode.storage.pending_rows import PendingRows, overlay
from kvnode.storage.wal_salvage import LogCopier, copy_manifest

_LINKED = ("CURRENT", "MANIFEST-*", "*.sst", "*.blob")
_FILES_OPEN_MAX = 64
"""Table files kept open for each directory. A scan needs one for each level and each level-0 file."""
_AFTER_ALL_KEYS = CHECKPOINT_KEY + b"\0"
_BISECT_BYTES = 64
"""Precision of the search for the next readable key after a corrupt block, in bytes beyond a key's length."""
_STALL_S = 60
"""The child process ends if one row takes this long, because a corrupt block may also cause an endless loop."""
_SIZES = struct.Struct(">II")
"""The sizes of the key and the row, which precede each row in the child's output."""

Rows = Generator[tuple[bytes, bytes], None, bytes | None]


@dataclass(slots=True)
class Damage:
    """Counts of the corrupt or missing data that the scans of one data directory have skipped."""

    rows: int = 0
    """Rows that fail their checksum, and writes or records that are missing from a write-ahead log."""
    regions: int = 0
    """Unreadable blocks and files, which held an unknown number of rows."""

    def __bool__(self) -> bool:
        return bool(self.rows or self.regions)


class OfflineRows:
    """The rows of a stopped node. Every scan adds to `damage`."""

    def __init__(self, database: Rdict, logged: PendingRows, damage: Damage) -> None:
        self._db = database
        self._logged = logged
        self.damage = damage

    def uncounted(self) -> OfflineRows:
        """Return a reader of the same rows with separate damage counters, for a scan that must not add to `damage`."""
        return OfflineRows(self._db, self._logged, Damage())

    def scan(self) -> Iterator[tuple[bytes, KeyState]]:
        """Yield the intact rows in strictly increasing key order, with their deltas applied (R95)."""
        deltas = {row_delta.key_of(name): delta for name, delta in self.scan_meta(row_delta.PREFIX)}
        for key, row in self._latest(b"", row_codec.META_PREFIX):
            try:
                state = row_codec.decode(key, row)
                yield key, row_delta.apply(key, state, deltas[key]) if key in deltas else state
            except DamagedRow:
                self.damage.rows += 1

    def scan_meta(self, prefix: str) -> Iterator[tuple[str, bytes]]:
        """Yield the intact metadata values whose names start with `prefix`, with their names."""
        start = row_codec.meta_key(prefix)
        for key, row in self._latest(start, start + b"\xff"):
            try:
                value = row_codec.decode_meta(key, row)
            except DamagedRow:
                self.damage.rows += 1
                continue
            yield row_codec.meta_name(key), value

    def _latest(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        items = overlay(iter(self._logged.snapshot(start, end) or ()), self._intact(start, end))
        return ((key, row) for key, row in items if row is not None)

    def _intact(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the database's rows that pass their checksums, in strictly increasing key order."""
        last = b""
        for key, row in self._readable(start, end):
            if not row_codec.has_checksum(key, row):
                self.damage.rows += 1
            elif key > last:  # a corrupt key can derail an iterator that ignores checksums
                last = key
                yield key, row

    def _readable(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        while start < end and (stuck := (yield from _range(self._db, start, end, verify=True))) is not None:
            self.damage.regions += 1
            start = self._next_readable(stuck, end)
            yield from self._unverified(stuck, start)

    def _unverified(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a range that a child process reads without block checksums, until it ends or crashes."""
        line = [sys.executable, "-P", "-m", __name__, self._db.path(), start.hex(), end.hex()]
        with TemporaryFile(dir=self._db.path()) as rows:
            subprocess.run(line, stdin=subprocess.DEVNULL, stdout=rows, stderr=subprocess.DEVNULL, check=False)
            rows.seek(0)
            while len(sizes := rows.read(_SIZES.size)) == _SIZES.size:
                key_bytes, row_bytes = _SIZES.unpack(sizes)
                yield rows.read(key_bytes), rows.read(row_bytes)

    def _next_readable(self, stuck: bytes, end: bytes) -> bytes:
        """Return a key after `stuck` at which a seek succeeds, as early as bisection finds one, or else `end`."""
        width = max(len(stuck), len(end)) + _BISECT_BYTES
        low, limit = (int.from_bytes(key.ljust(width, b"\0")) for key in (stuck, end))
        step = 1
        while low + step < limit and not self._can_seek((low + step).to_bytes(width), end):
            low, step = low + step, step * 2
        high = min(low + step, limit)
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (low, middle) if self._can_seek(middle.to_bytes(width), end) else (middle, high)
        return min(high.to_bytes(width), end)

    def _can_seek(self, key: bytes, end: bytes) -> bool:
        with closing(_range(self._db, key, end, verify=True)) as rows:
            try:
                next(rows)
            except StopIteration as stop:
                return stop.value is None
        return True


def _range(database: Rdict, start: bytes, end: bytes, *, verify: bool) -> Rows:
    """Yield the rows with start <= key < end. If an error ends that early, return the first key not reached."""
    options = ReadOptions()
    options.set_iterate_upper_bound(end)
    options.set_verify_checksums(verify)
    cursor = database.iter(options)
    cursor.seek(start)
    while cursor.valid():
        key = cursor.key()
        yield key, cursor.value()
        start = key + b"\0"
        cursor.next()
    try:
        cursor.status()
    except Exception:  # rocksdict raises the base class `Exception`.
        return start
    return None


def _open(path: str) -> Rdict:
    options = Options(raw_mode=True)
    options.create_if_missing(False)
    options.set_paranoid_checks(False)  # a damaged table must not keep the others from being read
    options.set_max_open_files(_FILES_OPEN_MAX)
    return Rdict(path, options, {"default": options}, AccessType.read_only(False))


def _unusable_table(database: Rdict) -> tuple[int, int] | None:
    """Return the level and number of a table file that is missing, truncated or cannot be opened, if there is one."""
    cursor, failure = database.iter(), ""
    cursor.seek(_AFTER_ALL_KEYS)  # this opens every table file of level 0, but reads no data block
    try:
        cursor.status()
    except Exception as error:
        failure = str(error)
    for table in database.live_files():
        file = Path(database.path(), table["name"].lstrip("/"))
        if not file.exists() or file.stat().st_size < table["size"] or file.name in failure:
            return table["level"], int(file.stem)
    return None


def _drop_unusable_tables(scratch: Path) -> tuple[int, int]:
    """Remove unusable table files from the manifest in `scratch`. Return their number and the last sequence number."""
    dropped = 0
    while True:  # each pass removes one of the manifest's files
        with closing(_open(str(scratch))) as database:
            table, sequence = _unusable_table(database), database.latest_sequence_number()
        if table is None:
            return dropped, sequence
        manifest = scratch / Path((scratch / "CURRENT").read_text().strip()).name
        edits = manifest.read_bytes()
        manifest.unlink()  # it may still be a link to the original
        with manifest.open("xb") as copy:
            copy_manifest(edits, copy, *table)
        dropped += 1


def _checkpoint(database: Rdict) -> Checkpoint:
    """Return the database's checkpoint, or the one before all generations if it is unreadable."""
    try:
        return Checkpoint.decode(database.get(CHECKPOINT_KEY))
    except Exception:  # rocksdict raises the base class `Exception`.
        return Checkpoint.decode(None)


@contextmanager
def _opening(rows: Path, scratch: str) -> Iterator[None]:
    try:
        yield
    except OSError:
        raise
    except Exception as error:
        reason = str(error).replace(scratch, str(rows))
        raise StorageError(f"cannot open the database in {rows} ({reason}); leave this directory out") from error


@contextmanager
def read_stopped(directory: Path) -> Iterator[OfflineRows]:
    """Open the data directory of a stopped node for reading, and keep the node from starting meanwhile.

    Raises StorageError if the node is running or its database cannot be opened, and OSError if a file is unreadable.
    """
    rows = directory.resolve() / "rows"
    with data_dir.kept_stopped(directory), TemporaryDirectory(prefix="kvnode-salvage-") as scratch:
        for file in (file for pattern in _LINKED for file in rows.glob(pattern)):
            Path(scratch, file.name).symlink_to(file)
        logs = sorted((log for log in rows.glob("*.log") if log.stem.isdecimal()), key=lambda log: int(log.stem))
        with _opening(rows, scratch):
            dropped, flushed = _drop_unusable_tables(Path(scratch))
        copier = LogCopier(flushed)
        for log in logs:
            with Path(scratch, log.name).open("wb") as copy:
                copier.copy(log.read_bytes(), copy)
        with _opening(rows, scratch):
            database = _open(scratch)
        try:
            logged = PendingRows()
            latest, lost = log_recovery.salvage(LogFolder(rows), _checkpoint(database))
            logged.update(latest)
            yield OfflineRows(database, logged, Damage(rows=copier.lost + lost, regions=dropped + (not logs)))
        finally:
            database.close()


def _dump_unverified(path: str, start: bytes, end: bytes) -> None:
    """The child process: write the rows with start <= key < end to stdout."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.alarm(_STALL_S)
    # Start at the last intact key, because a seek into a corrupt block crashes more often than a step into it.
    for key, row in _range(_open(path), start.removesuffix(b"\0"), end, verify=False):
        signal.alarm(_STALL_S)
        if key >= start:
            sys.stdout.buffer.write(_SIZES.pack(len(key), len(row)) + key + row)
            sys.stdout.flush()


if __name__ == "__main__":
    _dump_unverified(sys.argv[1], bytes.fromhex(sys.argv[2]), bytes.fromhex(sys.argv[3]))
