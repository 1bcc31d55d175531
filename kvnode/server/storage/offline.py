"""Read every intact row of a stopped node's database, without changing a byte of its directory (R91).

RocksDB opens a *view*: a temporary directory with links to the database's files (`views`). Every file is first read
once, and damaged ones are replaced in the view:

| Damage | In the view |
|---|---|
| Unreadable sectors | A copy of the file with zeros there, so that RocksDB never waits for the drive's retries |
| A table file is missing, or its footer or index is corrupt | A manifest without that file |
| A blob file is missing or corrupt | A stand-in, whose damaged values fail their rows' checksums one by one |
| The manifest is lost or incomplete | A manifest of all table files that exist |
| RocksDB's own log is corrupt | A copy without the damaged records |

The intact records of the node's own log are read into memory, and take precedence over the database.

A RocksDB iterator stops at a corrupt block, although other table files may hold many intact rows in that block's key
range. The reader therefore uses bisection to find the next key at which an iterator works. It reads the skipped range
with block checksums turned off (see `unverified`). If that fails too, it reads the range without the damaged table. No
corrupt row gets through, because every row has its own checksum (R46).
"""

from __future__ import annotations

import os
import re
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from rocksdict import Rdict

from kvnode.config import Limits
from kvnode.core.model.record import KeyState
from kvnode.server.storage import data_dir, row_codec, row_delta, sectors
from kvnode.server.storage.data_dir import LastRun
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.log import recovery as log_recovery
from kvnode.server.storage.log.files import LogFolder
from kvnode.server.storage.log.pending_rows import PendingRows, overlay
from kvnode.server.storage.log.records import CHECKPOINT_KEY, NO_CHECKPOINT, Checkpoint
from kvnode.server.storage.rocksdb import blob_files, unverified
from kvnode.server.storage.rocksdb.manifest import SEQUENCE_MAX, Manifest
from kvnode.server.storage.rocksdb.start_check import check_view
from kvnode.server.storage.rocksdb.views import (
    AFTER_ALL_KEYS,
    Stuck,
    Views,
    read_range,
    seek_error,
    table_levels,
    views_of,
)
from kvnode.server.storage.rocksdb.wal_check import numbered_files
from kvnode.server.storage.rocksdb.wal_salvage import LogCopier

_BISECT_BYTES = 64
"""Precision of the bisection that finds the next readable key after a corrupt block.

Keys are padded with this many bytes, and then bisected as integers.
"""
_TABLE = re.compile(r"\d+\.sst")
_BLOB_FILE = re.compile(r"\d+\.blob")

Row = tuple[bytes, bytes]


@dataclass(slots=True)
class Damage:
    """The corrupt or missing data that the scans of one data directory have skipped."""

    rows: int = 0
    """The number of rows that fail their checksum, plus the writes or records missing from a write-ahead log."""
    regions: int = 0
    """The number of unreadable blocks and files. It is not known how many rows they held."""
    files: list[str] = field(default_factory=list, compare=False)
    """The names of the damaged files, as far as they are known."""

    def __bool__(self) -> bool:
        return bool(self.rows or self.regions)

    def add(self, *files: str, rows: int = 0, regions: int = 0) -> None:
        """Add `rows` lost rows and `regions` unreadable blocks or files to the totals, and list `files` as damaged."""
        self.rows += rows
        self.regions += regions
        self.files = sorted({*self.files, *files})


@dataclass(frozen=True, slots=True)
class _Tables:
    """A read-only view of a possibly damaged database, whose scans continue past corrupt data."""

    views: Views
    manifest: Manifest
    database: Rdict

    def readable(self, start: bytes, end: bytes, damage: Damage) -> Iterator[Row]:
        """Yield the rows with start <= key < end that can still be read, and count the damage in `damage`.

        The caller must verify each row's checksum, because some rows may be corrupt.
        """
        while start < end and (stuck := (yield from read_range(self.database, start, end))) is not None:
            if (row := self._damaged_value(stuck, end, damage)) is not None:
                yield row
                start = row[0] + b"\0"
                continue
            table = _TABLE.findall(stuck.reason)[:1]
            damage.add(*table, regions=1)
            start = self._next_readable(stuck.key, end)
            rest = yield from self._unverified(stuck.key, start)
            if table and rest < start:
                manifest = self.manifest.without({name: table_levels(self.database)[name] for name in table})
                with self.views.open(manifest) as database:
                    yield from _Tables(self.views, manifest, database).readable(rest, start, damage)

    def _damaged_value(self, stuck: Stuck, end: bytes, damage: Damage) -> Row | None:
        """Return the row at which an iterator failed if the damage is in a blob file, and None otherwise.

        The row is read without checksum verification, which can crash RocksDB if a table block is corrupt. This read
        needs no child process, because it touches only table blocks that have just passed their checksums.
        """
        error = seek_error(self.database, stuck.key, end)
        if error is None or _TABLE.search(error.reason):
            return None
        for name in _BLOB_FILE.findall(error.reason)[:1]:
            if name not in self.views.files:
                blob_files.write_stand_in(self.views.scratch / name, b"")
                self.views.files[name] = self.views.scratch / name
            with suppress(FileExistsError):
                Path(self.database.path(), name).symlink_to(self.views.files[name])
            damage.add(name)
        with closing(read_range(self.database, stuck.key, end, verify=False)) as rows:
            return next(rows, None)

    def _unverified(self, start: bytes, end: bytes) -> Generator[Row, None, bytes]:
        """Yield the rows with start <= key < end, without verifying RocksDB's block checksums.

        The generator returns `end` if it read the whole range, and otherwise the lowest key that it may have missed.
        """
        with closing(unverified.read_range(self.database.path(), start, end)) as rows:
            while True:
                try:
                    key, row = next(rows)
                except StopIteration as stop:
                    return end if stop.value else start
                yield key, row
                if row_codec.has_checksum(key, row):
                    start = max(start, key + b"\0")

    def _next_readable(self, stuck: bytes, end: bytes) -> bytes:
        """Return the first readable key after the unreadable key `stuck`, or `end` if there is none.

        The key is found by bisection, and counts as readable if a seek to it succeeds.
        """
        width = max(len(stuck), len(end)) + _BISECT_BYTES
        low, limit = (int.from_bytes(key.ljust(width, b"\0")) for key in (stuck, end))

        def fails(key: int) -> bool:
            return seek_error(self.database, key.to_bytes(width), end) is not None

        step = 1
        while low + step < limit and fails(low + step):
            low, step = low + step, step * 16
        high = min(low + step, limit)
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (middle, high) if fails(middle) else (low, middle)
        return min(high.to_bytes(width), end)


class OfflineRows:
    """A reader of the rows in a stopped node's data directory. Its scans count the corrupt data in `damage`."""

    def __init__(self, tables: _Tables, logged: PendingRows, damage: Damage) -> None:
        self._tables = tables
        self._logged = logged
        self.damage = damage

    def uncounted(self) -> OfflineRows:
        """Return a second reader of the same rows, whose scans do not add to this reader's `damage` counters."""
        return OfflineRows(self._tables, self._logged, Damage())

    def scan(
        self, start: bytes = b"", end: bytes = row_codec.META_PREFIX
    ) -> Generator[tuple[bytes, KeyState], None, None]:
        """Yield the intact rows with start <= key < end in strictly increasing key order.

        Changes that are stored separately from their rows (deltas) are applied (R95).
        """
        deltas = {row_delta.key_of(name): delta for name, delta in self.scan_meta(row_delta.PREFIX)}
        for key, row in self._latest(start, end):
            try:
                state = row_codec.decode(key, row)
                yield key, row_delta.apply(key, state, deltas[key]) if key in deltas else state
            except DamagedRow:
                self.damage.rows += 1

    def load_meta(self, name: str) -> bytes | None:
        """Return the metadata value `name`, or None if it is missing or damaged."""
        with closing(self.scan_meta(name)) as values:
            found, value = next(values, ("", None))
        return value if found == name else None

    def scan_meta(self, prefix: str) -> Generator[tuple[str, bytes], None, None]:
        """Yield the intact metadata values whose names start with `prefix`, with their names."""
        start = row_codec.meta_key(prefix)
        for key, row in self._latest(start, start + b"\xfe"):
            try:
                value = row_codec.decode_meta(key, row)
            except DamagedRow:
                self.damage.rows += 1
                continue
            yield row_codec.meta_name(key), value

    def _latest(self, start: bytes, end: bytes) -> Iterator[Row]:
        items = overlay(iter(self._logged.snapshot(start, end) or ()), self._intact(start, end))
        return ((key, row) for key, row in items if row is not None)

    def _intact(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Yield the database's rows that pass their checksums, in strictly increasing key order."""
        last = b""
        for key, row in self._tables.readable(start, end, self.damage):
            if not row_codec.has_checksum(key, row):
                self.damage.rows += 1
            elif key > last:  # a corrupt key can derail an iterator that ignores checksums
                last = key
                yield key, row


@contextmanager
def read_stopped(directory: Path) -> Iterator[OfflineRows]:
    """Open the data directory of a stopped node for reading, and keep the node from starting meanwhile.

    Raises StorageError if the node is running or nothing can be read, and OSError for errors other than damage.
    """
    rows, damage = directory.resolve() / "rows", Damage()
    with data_dir.kept_stopped(directory), views_of(rows) as views, ExitStack() as stack:
        last = data_dir.last_run(directory)
        _replace_damaged_files(views, damage)
        manifest, flushed = _choose_manifest(views, last, damage)
        _copy_rocksdb_logs(views, flushed, damage)
        database = stack.enter_context(views.open(manifest))
        checkpoint = _checkpoint(database)
        latest, lost, lost_files = log_recovery.salvage(LogFolder(rows), checkpoint, last.reached)
        damage.add(*lost_files, rows=lost)
        if not (last.is_clean or checkpoint.sequence or views.names(".log") or any(rows.glob("*.wal"))):
            damage.add("*.log", regions=1)
        logged = PendingRows()
        logged.update(latest)
        yield OfflineRows(_Tables(views, manifest, database), logged, damage)


def _replace_damaged_files(views: Views, damage: Damage) -> None:
    """Make `views` use substitute copies of damaged files. The original files stay unchanged.

    This applies to damaged blob files, and to table files with unreadable sectors.
    """
    for name, file in list(views.files.items()):
        content, is_whole = sectors.read(file) if os.path.exists(file) else (b"", False)
        if name.endswith(".blob") and not (is_whole and blob_files.is_intact(content)):
            blob_files.write_stand_in(views.scratch / name, content)
            damage.add(name)
        elif not is_whole:
            (views.scratch / name).write_bytes(content)
        else:
            continue
        views.files[name] = views.scratch / name


def _choose_manifest(views: Views, last: LastRun, damage: Damage) -> tuple[Manifest, int]:
    """Choose or build a manifest for reading a possibly damaged database.

    Return a tuple of the manifest and a sequence number. The manifest lists only usable table files, and those files
    hold all writes up to the sequence number.
    """
    usable = [name for name in views.names(".sst") if views.is_usable(name)]
    names = [file.name for file in sorted(views.rows.glob("MANIFEST-*"))]
    manifest: Manifest | None
    try:
        manifest = Manifest.current(views.rows)
    except DamagedRow:
        damage.add(*(["CURRENT"] if names else []))
        manifest = Manifest.read(views.rows / names[0]) if len(names) == 1 else None
    if manifest is not None:
        with suppress(DamagedRow), views.open(manifest) as database:
            levels = table_levels(database)
            unusable = {name: level for name, level in levels.items() if name not in usable}
            is_readable = not unusable and not seek_error(database, CHECKPOINT_KEY, AFTER_ALL_KEYS)
            is_behind = is_readable and _checkpoint(database).precedes(last.reached)
            if set(usable) <= set(levels) or (not is_behind and _omits_only_leftovers(views, manifest, database, last)):
                damage.add(*unusable, regions=len(unusable))
                if is_behind:
                    damage.add(manifest.path.name, regions=1)
                return manifest.without(unusable) if unusable else manifest, database.latest_sequence_number()
    unusable_names = set(views.names(".sst")) - set(usable)
    damage.add(*names or ["MANIFEST"], *unusable_names, regions=1 + len(unusable_names))
    return views.manifest_of(usable), SEQUENCE_MAX


def _omits_only_leftovers(views: Views, manifest: Manifest, database: Rdict, last: LastRun) -> bool:
    """Return whether the table files that `manifest` does not list are mere leftovers, which must be ignored.

    A crash during a flush, a compaction or a backup leaves such files, and reading them could bring back deleted rows.

    The files are leftovers if the database passes the start-up check without them. If that check fails, the files may
    not be the cause. They then still count as leftovers if no listed file is missing and they hold no newer writes.

    `database` must have been opened with `manifest`.
    """
    try:
        check_view(views, manifest, Limits(), last)
    except StorageError:
        return set(table_levels(database)) <= set(views.files) and not views.hides_rows(database)
    return True


def _copy_rocksdb_logs(views: Views, flushed: int, damage: Damage) -> None:
    copier = LogCopier(flushed)
    logs = numbered_files(views.rows, ".log")
    for log in logs:
        views.files[log.name] = views.scratch / log.name
        with views.files[log.name].open("wb") as copy:
            copier.copy(sectors.read(log)[0], copy)
    if copier.lost:
        damage.add(*(log.name for log in logs), rows=copier.lost)


def _checkpoint(database: Rdict) -> Checkpoint:
    """Return the log position up to which `database` holds all rows.

    Return `NO_CHECKPOINT` if the stored position is missing or unreadable.
    """
    with suppress(DamagedRow), closing(read_range(database, CHECKPOINT_KEY, AFTER_ALL_KEYS)) as rows:
        for _, row in islice(rows, 1):
            return Checkpoint.decode(row)
    return NO_CHECKPOINT
