"""Check that a database and its logs are complete, before anything opens them for writing (R46, R47, R118).

RocksDB mishandles two faults in its manifest, the list of its table files. It mistakes a damaged end for an interrupted
write, falls back to an earlier state, and deletes the newer table files. Conversely, it refuses to open after a
harmless power failure that left one sector of the manifest unwritten.

The two faults look alike. This module therefore opens the database read-only, using only the intact part of the
manifest. It accepts that state if these checks show that no data is missing:

- All listed table files exist.
- The database's position in the write-ahead log (its checkpoint) is not behind the one saved in `progress.json`.
- The write-ahead log holds every synced record from that checkpoint on.

A node leaves no write-ahead log after a clean stop, and `progress.json` may be missing. Without a log, at least one of
these must be true:

- RocksDB's own log (`LastRun.database_log`) continues where the manifest ends.
- The table files that the manifest omits hold no newer writes.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

from rocksdict import Rdict

from kvnode.config import Limits
from kvnode.server.storage import sectors
from kvnode.server.storage.database import LastRun, Recovery
from kvnode.server.storage.errors import REPLACE_NODE_ADVICE, DamagedRow, StorageError
from kvnode.server.storage.log import recovery as log_recovery
from kvnode.server.storage.log.files import SEGMENTS, LogFolder
from kvnode.server.storage.log.records import CHECKPOINT_KEY, Checkpoint
from kvnode.server.storage.rocksdb.errors import storage_error
from kvnode.server.storage.rocksdb.log_format import numbered_files
from kvnode.server.storage.rocksdb.manifest import Manifest
from kvnode.server.storage.rocksdb.options import database_options
from kvnode.server.storage.rocksdb.views import Views, views_of
from kvnode.util import files


def check_rows(path: Path, limits: Limits, last: LastRun) -> Recovery:
    """Check that the database in the directory `path` has lost no rows, and return what recovery must do.

    The database is not changed. A missing database is an error only if `last.has_rows` is true.

    Raises DamagedRow, naming the file, if rows may be missing, and StorageError for other failures.
    """
    try:
        if not (path / "CURRENT").exists() and not numbered_files(path, ".sst"):
            if last.has_rows:
                raise StorageError(
                    f"the database in {path} is missing (it has no file CURRENT), and the node cannot rejoin empty"
                    f" under its old identity; {REPLACE_NODE_ADVICE}"
                )
            return Recovery(LogFolder(path))
        with views_of(path, may_write=True) as views:
            return check_view(views, Manifest.current(path), limits, last)
    except OSError as error:
        raise StorageError(f"the database in {path} cannot be opened: {error}") from error


def check_view(views: Views, manifest: Manifest, limits: Limits, last: LastRun) -> Recovery:
    """Open the database read-only with `manifest`, check that no rows are missing, and return what to replay.

    Raises DamagedRow if rows may be missing, and StorageError or OSError for other failures.
    """
    try:
        with views.open(manifest, database_options(limits, views.rows)) as database:
            return _check(views, manifest, database, last)
    except DamagedRow as error:
        if manifest.is_stored:
            raise
        raise DamagedRow(
            f"the file {manifest.path} is damaged at byte {len(manifest.content)}, and its earlier part is not enough"
            f" ({error.damage})"
        ) from error


def _check(views: Views, manifest: Manifest, database: Rdict, last: LastRun) -> Recovery:
    path = views.rows
    log = LogFolder(views.rows)
    has_own_log = any((path / name).exists() for name in SEGMENTS)
    if last.has_rows and not (last.is_clean or has_own_log or numbered_files(path, ".log")):
        raise DamagedRow(f"the write-ahead log (*.log) is missing from {path}")
    first_logged = last.database_log.check() if last.database_log else 0
    if first_logged > database.latest_sequence_number() + 1:
        raise DamagedRow(f"the file {manifest.path} is truncated, or the oldest write-ahead log (*.log) is missing")
    if not (has_own_log or first_logged or last.may_have_lost) and views.hides_rows(database):
        raise DamagedRow(f"the file {manifest.path} is truncated: it does not list the newest table files")
    try:
        row = database.get(CHECKPOINT_KEY)
    except Exception as error:  # rocksdict raises the base class `Exception`.
        reason = str(error).replace(database.path(), str(path))
        raise storage_error(
            reason, f"the checkpoint in {path} cannot be read", path, lambda: views.find_damaged(database)
        ) from error
    checkpoint = Checkpoint.decode(row)
    rows, _ = log_recovery.recover(log, checkpoint, last.reached, str(manifest.path))
    warning = f"{manifest.path} has a torn or damaged end, which is dropped; no row is missing"
    repair = partial(_repair, path, manifest)
    return Recovery(log, checkpoint, rows, repair, "" if manifest.is_stored else warning)


def _repair(path: Path, manifest: Manifest) -> None:
    """Cut a torn end off RocksDB's manifest, and delete its IDENTITY file if that is unreadable."""
    identity = path / "IDENTITY"  # RocksDB restores it from the manifest.
    if identity.exists() and not sectors.read(identity)[1]:
        identity.unlink()
    if not manifest.is_stored:
        files.replace(manifest.path, manifest.content)  # Truncation would read a bad last sector.
