"""Add points to a continuous backup, and remove those that are no longer kept.

    with writer.opened(path) as file, file.drafting(scope, is_whole=True) as draft:
        draft.put(page)
        draft.commit(time_ms, interval_ms)

A point is one SQLite transaction in write-ahead mode, so a kill, a power cut or a full disk leaves the earlier points
as they were. Every method may raise `CannotWrite` or `Damaged`, and may be called from any one thread at a time.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from math import inf
from pathlib import Path
from typing import TypeVar

import msgspec

from kvclient import ConfigError
from kvnode.tools.admin import output
from kvnode.tools.bulk.continuous import erasure, layout, slots
from kvnode.tools.bulk.continuous.draft import TEMPORARY_TABLES, Draft
from kvnode.tools.bulk.continuous.layout import Damaged
from kvnode.tools.bulk.continuous.point import Scope
from kvnode.tools.bulk.continuous.reader import Reader
from kvnode.tools.bulk.continuous.space import Space
from kvnode.util import destination, files
from kvnode.util.continuous_mark import is_continuous_backup, lock_path

_MODE = 0o600
_BUSY_MS = 200
"""How long the follower waits for readers before it leaves the log for the next point to empty."""
_LOG_BYTES_MAX = 64 << 20
"""The most that one step of erasing adds to the log, unless a single value is larger."""
_MOVED_BYTES_MAX = 4 << 20
_WASTE_BYTES_MIN = 256 << 10
"""Less unused space than this is not worth shrinking the file."""
_WASTE_SHARE = 1 / 2
_TIGHT_WASTE_SHARE = 1 / 16
"""The share of the file from which unused space is freed if the disk is low."""

T = TypeVar("T")


@contextmanager
def opened(path: Path) -> Iterator[Writer]:
    """A context manager that opens or creates a continuous backup, for this process alone. Raises ConfigError."""
    with ExitStack() as stack:
        with layout.writing(path):
            real = destination.regular_file(path)
            if real is None:
                raise ConfigError(f"--follow needs a regular file, and {path} is none; name a file such as shop.db")
            if real.exists() and not is_continuous_backup(real):
                real.open("rb").close()  # a lack of permission has its own message
                raise ConfigError(f"{path} exists and is not a continuous backup; choose another file, or move it away")
            # The lock has its own file, because on macOS and NFS it would conflict with SQLite's locks.
            lock = stack.enter_context(files.open_own(lock_path(real)))
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise ConfigError(f"another follower is writing {path}; stop it, or choose another file") from error
            reserve = Path(f"{real}-reserve")
            space = Space(real, stack.enter_context(files.open_own(reserve)))
            space.release_if_tight()  # SQLite needs room for the index of its log
            stack.callback(_refill, space)  # after SQLite has removed its log
            if not real.exists():
                _create(real)
            for each in (real, lock_path(real), reserve, *_logs(real)):  # a copy may have been given other permissions
                with suppress(FileNotFoundError):
                    if each.stat().st_mode & 0o777 != _MODE:
                        each.chmod(_MODE)
            db = stack.enter_context(closing(layout.connect(real, "mode=rw")))
            for setting in ("journal_mode = WAL", "synchronous = FULL", "fullfsync = ON", f"busy_timeout = {_BUSY_MS}"):
                db.execute(f"PRAGMA {setting}")
            # Otherwise the first page of `slots` keeps its records when the table outgrows it. The default varies.
            db.execute("PRAGMA secure_delete = ON")
            db.executescript(TEMPORARY_TABLES)
            writer = Writer(path, db, space)
            space.record_bytes_max = writer.recall(layout.RECORD_BYTES_MAX, int) or 0
        yield writer


def _refill(space: Space) -> None:
    with suppress(OSError):  # the folder may be gone, and the points do not depend on the reserve
        space.refill()


def _logs(path: Path) -> list[Path]:
    return [Path(f"{path}-wal"), Path(f"{path}-shm")]


def _create(path: Path) -> None:
    """Create an empty continuous backup atomically, so that a kill leaves no file that the next start would refuse."""
    draft = destination.partial_path(path, "new")
    for stale in (draft, *_logs(path)):  # SQLite would apply the log of a removed file to the new one
        stale.unlink(missing_ok=True)
    draft.touch(_MODE, exist_ok=False)
    with closing(sqlite3.connect(draft)) as db:
        db.executescript(f"PRAGMA journal_mode = OFF; {layout.SETTINGS}")
        db.executescript(f"BEGIN; {layout.SCHEMA} COMMIT; PRAGMA journal_mode = WAL;")
    draft.rename(path)
    files.sync_folder(path.parent)


class Writer:
    """The one process that changes a continuous backup."""

    def __init__(self, path: Path, db: sqlite3.Connection, space: Space) -> None:
        self.path = path
        self.space = space
        self.reader = Reader(path, db)
        """Reads through the writer's own connection. During a draft, only the keys of earlier points are right."""
        self.newest = self.reader.newest()
        self._db = db
        self._inode = path.stat()
        self._waste_bytes = inf
        """At least the size of the free slots. It saves reading their list after each point."""
        self._may_rebuild = True

    def check(self) -> None:
        """Raise `Damaged` unless the newest point is whole. New points would otherwise inherit its damaged values."""
        query = """
            SELECT 1 FROM live WHERE first > :point UNION ALL SELECT 1 FROM past WHERE ended > :point LIMIT 1
        """
        with layout.writing(self.path):
            if self._db.execute(query, {"point": self.newest.number if self.newest else 0}).fetchall():
                raise Damaged(self.path, "some values belong to a point that is missing")
        if self.newest is not None:
            with output.step("verifying the newest point", total=self.newest.keys) as step:
                size = max(map(len, step.counting(self.reader.records(self.newest))), default=0)
            self.space.record_bytes_max = max(self.space.record_bytes_max, size)  # release 0.13 has not recorded it

    def recall(self, name: str, kind: type[T]) -> T | None:
        """Return what `remember` has stored under `name`, or None."""
        with layout.writing(self.path):
            row = self._db.execute("SELECT CAST(json AS BLOB) FROM remembered WHERE name = ?", (name,)).fetchone()
            return None if row is None else msgspec.json.decode(row[0], type=kind)

    def remember(self, name: str, value: object) -> None:
        """Store a value for later runs of the follower. Within a draft, it is committed with the point."""
        with layout.writing(self.path):
            layout.remember(self._db, name, value)

    @contextmanager
    def drafting(self, scope: Scope, *, is_whole: bool) -> Iterator[Draft]:
        """A context manager for the next point, which is discarded unless the block calls `Draft.commit`.

        A whole draft must be given every key of the snapshot, and records the others as deleted. Any other draft starts
        as a copy of the newest point, so that point must have followed the same stores.
        """
        assert is_whole or (self.newest is not None and self.newest.scope.stores == scope.stores)
        with self._transaction():
            with layout.writing(self.path):
                if slots.has_free(self._db) or layout.pragma(self._db, "freelist_count"):
                    self.space.release_if_tight()  # the point may fit into the file, but needs room for its log
                self._db.execute("DELETE FROM seen")
            draft = Draft(self.path, self._db, self.space, self.newest, scope, is_whole=is_whole)
            try:
                yield draft
            finally:
                self.newest = draft.committed or self.newest

    def prune(self, keep_ms: int) -> bool:
        """Remove some points that are not needed to cover `keep_ms`, and erase the values that only they had.

        Return whether work remains for another call. Each call fits into the free space, if `empty_log` precedes it.
        """
        if self.newest is None:
            return False
        with self._step() as log_bytes:
            has_points = erasure.remove_points(self._db, self.newest.covered_ms - keep_ms, log_bytes // 4)
            erased_bytes, has_values = erasure.erase_values(self._db, log_bytes)
        self._waste_bytes += 2 * erased_bytes  # a small record takes up to twice its size
        return has_points or has_values

    def shrink(self) -> bool:
        """Give some space back to the disk, if much of the file is unused. Otherwise like `prune`."""
        with layout.writing(self.path):
            must_pack = slots.is_packing(self._db) or self._has_many_free_slots()
        if not must_pack:
            self._rebuild_if_old()
            return False
        with self._step() as log_bytes:
            slots.pack(self._db, min(_MOVED_BYTES_MAX, log_bytes // 2))
        return True

    def empty_log(self) -> bool:
        """Move SQLite's log into the file and truncate it. Return False if a reader still needs it.

        The file alone then has every point, and the log has no erased value.
        """
        with layout.writing(self.path):
            try:
                return self._checkpoint()
            except sqlite3.OperationalError:  # another program may have taken the room for the file to grow
                self.space.release_if_tight()
                return self._checkpoint()

    def _checkpoint(self) -> bool:
        ((is_busy, _, _),) = self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        return not is_busy

    def _has_many_free_slots(self) -> bool:
        share = _TIGHT_WASTE_SHARE if self.space.is_low else _WASTE_SHARE
        limit_bytes = max(_WASTE_BYTES_MIN, share * self._occupied_bytes())
        if self._waste_bytes > limit_bytes:
            self._waste_bytes = slots.free_bytes(self._db)
        return self._waste_bytes > limit_bytes

    def _occupied_bytes(self) -> int:
        return layout.PAGE_BYTES * (layout.pragma(self._db, "page_count") - layout.pragma(self._db, "freelist_count"))

    def _rebuild_if_old(self) -> None:
        """Rewrite a file of release 0.13 once it is mostly empty. It reuses free pages, but cannot give them back."""
        with layout.writing(self.path):
            if not self._may_rebuild or layout.pragma(self._db, "auto_vacuum"):
                return
            occupied_bytes = self._occupied_bytes()
            is_mostly_empty = self.space.used_bytes > 2 * occupied_bytes + _WASTE_BYTES_MIN
            if is_mostly_empty and self.space.free_bytes > 1.1 * occupied_bytes:  # the new pages go through the log
                self._may_rebuild = False  # TMPDIR may lack room, and each attempt delays a point
                self._db.executescript(f"{layout.SETTINGS} VACUUM")

    @contextmanager
    def _step(self) -> Iterator[int]:
        """A context manager for a transaction that frees space. It yields how much that may add to the log."""
        with self._transaction(), layout.writing(self.path):
            self.space.release_if_tight()
            yield min(_LOG_BYTES_MAX, self.space.free_bytes // 2)
            self._db.execute("COMMIT")

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        try:
            with layout.writing(self.path):
                if not (self.path.exists() and os.path.samestat(self.path.stat(), self._inode)):
                    raise ConfigError(f"{self.path} was moved or removed while the follower ran; start it again")
                self._db.execute("BEGIN IMMEDIATE")
            found = self.reader.newest()
            if (found and found.number) != (self.newest and self.newest.number):
                raise ConfigError(f"another process has changed {self.path}; run only one follower for each file")
            yield
        finally:
            with layout.writing(self.path):
                self._db.rollback()
