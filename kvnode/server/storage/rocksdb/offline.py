"""Read every intact row of a stopped node's RocksDB database, without changing a byte of its directory (R91).

RocksDB opens a *view*: a temporary directory with links to the database's files (`views`). Every file is first read
once, and damaged ones are replaced in the view:

| Damage | In the view |
|---|---|
| Unreadable sectors | A copy of the file with zeros there, so that RocksDB never waits for the drive's retries |
| A table file is missing, or its footer or index is corrupt | A manifest without that file |
| A blob file is missing or corrupt | A stand-in, whose damaged values fail their rows' checksums one by one |
| The manifest is lost or incomplete | A manifest of all table files that exist |
| RocksDB's own log is corrupt | A copy without the damaged records |

A RocksDB iterator stops at a corrupt block, although other table files may hold many intact rows in that block's key
range. The reader therefore uses bisection to find the next key at which an iterator works. It reads the skipped range
with block checksums turned off (see `unverified`). If that fails too, it reads the range without the damaged table. No
corrupt row gets through, because every row has its own checksum (R46).
"""

from __future__ import annotations

import os
import re
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from rocksdict import Rdict

from kvnode.config import Limits
from kvnode.server.storage import row_codec, sectors
from kvnode.server.storage.database import Damage, LastRun, Row, StoppedDatabase
from kvnode.server.storage.errors import DamagedRow, StorageError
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

_BISECT_BYTES = 64
"""Precision of the bisection that finds the next readable key after a corrupt block.

Keys are padded with this many bytes, and then bisected as integers.
"""
_TABLE = re.compile(r"\d+\.sst")
_BLOB_FILE = re.compile(r"\d+\.blob")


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
            blamed = _TABLE.findall(stuck.reason)[:1]  # the table file that the error names, if any
            damage.add(*blamed, regions=1)
            start = self._next_readable(stuck.key, end)
            unread = yield from self._unverified(stuck.key, start)
            if blamed and unread < start:
                manifest = self.manifest.without({name: table_levels(self.database)[name] for name in blamed})
                with self.views.open(manifest) as database:
                    yield from _Tables(self.views, manifest, database).readable(unread, start, damage)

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


@contextmanager
def read_stopped(path: Path, last: LastRun, damage: Damage) -> Iterator[StoppedDatabase]:
    """Open the database in the directory `path`, and count the damage that this reveals."""
    with views_of(path) as views:
        _replace_damaged_files(views, damage)
        manifest, flushed = _choose_manifest(views, last, damage)
        if last.database_log:
            views.files |= {copy.name: copy for copy in last.database_log.copy_intact(views.scratch, flushed, damage)}
        with views.open(manifest) as database:
            checkpoint = _checkpoint(database)
            has_any_log = checkpoint.sequence or views.names(".log") or any(path.glob("*.wal"))
            if not last.is_clean and not has_any_log:  # a crash always leaves a log
                damage.add("*.log", regions=1)
            yield StoppedDatabase(checkpoint, _Tables(views, manifest, database).readable)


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
    manifest = _stored_manifest(views.rows, names, damage)
    if manifest is not None:
        with suppress(DamagedRow), views.open(manifest) as database:
            levels = table_levels(database)
            unusable = {name: level for name, level in levels.items() if name not in usable}
            is_readable = not unusable and not seek_error(database, CHECKPOINT_KEY, AFTER_ALL_KEYS)
            is_behind = is_readable and _checkpoint(database).precedes(last.reached)
            lists_all_tables = set(usable) <= set(levels)
            if lists_all_tables or (not is_behind and _omits_only_obsolete_files(views, manifest, database, last)):
                damage.add(*unusable, regions=len(unusable))
                if is_behind:
                    damage.add(manifest.path.name, regions=1)
                return manifest.without(unusable) if unusable else manifest, database.latest_sequence_number()
    # No stored manifest can be trusted, so one is built from the table files.
    unusable_names = set(views.names(".sst")) - set(usable)
    damage.add(*names or ["MANIFEST"], *unusable_names, regions=1 + len(unusable_names))
    return views.manifest_of(usable), SEQUENCE_MAX


def _stored_manifest(rows: Path, names: list[str], damage: Damage) -> Manifest | None:
    """Return the current manifest. If the file that names it is lost, return the only one of `names`, or else None."""
    try:
        return Manifest.current(rows)
    except DamagedRow:
        if names:
            damage.add("CURRENT")
        return Manifest.read(rows / names[0]) if len(names) == 1 else None


def _omits_only_obsolete_files(views: Views, manifest: Manifest, database: Rdict, last: LastRun) -> bool:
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


def _checkpoint(database: Rdict) -> Checkpoint:
    """Return the log position up to which `database` holds all rows.

    Return `NO_CHECKPOINT` if the stored position is missing or unreadable.
    """
    with suppress(DamagedRow), closing(read_range(database, CHECKPOINT_KEY, AFTER_ALL_KEYS)) as rows:
        for _, row in islice(rows, 1):
            return Checkpoint.decode(row)
    return NO_CHECKPOINT
