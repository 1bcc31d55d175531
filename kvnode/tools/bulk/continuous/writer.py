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
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from kvclient import ConfigError
from kvclient.internal import item_expires_ms
from kvnode.tools.admin import output
from kvnode.tools.bulk.continuous import layout, point, slots
from kvnode.tools.bulk.continuous.layout import Damaged, Page
from kvnode.tools.bulk.continuous.point import Point, Scope
from kvnode.tools.bulk.continuous.reader import Reader
from kvnode.util import destination, files
from kvnode.util.continuous_mark import is_continuous_backup, lock_path

ERASED_MAX = 20_000
"""The most records that one call of `Writer.prune` erases, so that a shorter `--keep` does not hold up the points."""
_MODE = 0o600
_NAMES_MAX = 500
"""The most keys that one statement looks up."""
_BUSY_MS = 200
"""How long the follower waits for readers before it leaves the log for the next point to empty."""
_EXPIRING = """
    CREATE TEMP TABLE expiring (slot INTEGER PRIMARY KEY, name BLOB NOT NULL, expires_ms INTEGER NOT NULL);
    CREATE INDEX expiring_by_time ON expiring (expires_ms);
"""
"""The live records that expire. The first whole draft completes this table, and every later draft keeps it so."""

T = TypeVar("T")
_Row = tuple[bytes, int, int, int]
"""A row of the table `live`: name, first, hash and slot."""


class CannotWrite(ConfigError):
    """The disk is full or has failed. The file is unchanged, and a later attempt may succeed."""


@contextmanager
def opened(path: Path) -> Iterator[Writer]:
    """A context manager that opens or creates a continuous backup, for this process alone. Raises ConfigError."""
    with ExitStack() as stack:
        with _writing(path):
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
            if not real.exists():
                _create(real)
            for each in (real, lock_path(real), *_logs(real)):  # a copy may have been given other permissions
                with suppress(FileNotFoundError):
                    if each.stat().st_mode & 0o777 != _MODE:
                        each.chmod(_MODE)
            db = stack.enter_context(closing(layout.connect(real, "mode=rw")))
            for setting in ("journal_mode = WAL", "synchronous = FULL", "fullfsync = ON", f"busy_timeout = {_BUSY_MS}"):
                db.execute(f"PRAGMA {setting}")
            # Otherwise the first page of `slots` keeps its records when the table outgrows it. The default varies.
            db.execute("PRAGMA secure_delete = ON")
            db.execute("CREATE TEMP TABLE seen (slot INTEGER PRIMARY KEY)")
            db.executescript(_EXPIRING)
            writer = Writer(path, db)
        yield writer


def _logs(path: Path) -> list[Path]:
    return [Path(f"{path}-wal"), Path(f"{path}-shm")]


def _create(path: Path) -> None:
    """Create an empty continuous backup atomically, so that a kill leaves no file that the next start would refuse."""
    draft = destination.partial_path(path, "new")
    for stale in (draft, *_logs(path)):  # SQLite would apply the log of a removed file to the new one
        stale.unlink(missing_ok=True)
    draft.touch(_MODE, exist_ok=False)
    with closing(sqlite3.connect(draft)) as db:
        db.executescript(f"PRAGMA journal_mode = OFF; BEGIN; {layout.SCHEMA} COMMIT; PRAGMA journal_mode = WAL;")
    draft.rename(path)
    files.sync_folder(path.parent)


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    with layout.reading(path):
        try:
            yield
        except OSError as error:
            raise CannotWrite(f"cannot write {path}: {error.strerror or error}") from error
        except sqlite3.Error as error:
            if not layout.is_environmental(error):
                raise
            raise CannotWrite(f"cannot write {path}: {error}; make room on its disk and in TMPDIR") from error


class Writer:
    """The one process that changes a continuous backup."""

    def __init__(self, path: Path, db: sqlite3.Connection) -> None:
        self.path = path
        self.reader = Reader(path, db)
        """Reads through the writer's own connection. During a draft, only the keys of earlier points are right."""
        self.newest = self.reader.newest()
        self._db = db
        self._inode = path.stat()

    def check(self) -> None:
        """Raise `Damaged` unless the newest point is whole. New points would otherwise inherit its damaged values."""
        query = """
            SELECT 1 FROM live WHERE first > :point UNION ALL SELECT 1 FROM past WHERE ended > :point LIMIT 1
        """
        with _writing(self.path):
            if self._db.execute(query, {"point": self.newest.number if self.newest else 0}).fetchall():
                raise Damaged(self.path, "some values belong to a point that is missing")
        if self.newest is not None:
            with output.step("verifying the newest point", total=self.newest.keys) as step:
                deque(step.counting(self.reader.records(self.newest)), maxlen=0)

    def recall(self, name: str, kind: type[T]) -> T | None:
        """Return what `remember` has stored under `name`, or None."""
        with _writing(self.path):
            row = self._db.execute("SELECT CAST(json AS BLOB) FROM remembered WHERE name = ?", (name,)).fetchone()
            return None if row is None else msgspec.json.decode(row[0], type=kind)

    def remember(self, name: str, value: object) -> None:
        """Store a value for later runs of the follower. Within a draft, it is committed with the point."""
        with _writing(self.path):
            self._db.execute("REPLACE INTO remembered VALUES (?, ?)", (name, msgspec.json.encode(value)))

    @contextmanager
    def drafting(self, scope: Scope, *, is_whole: bool) -> Iterator[Draft]:
        """A context manager for the next point, which is discarded unless the block calls `Draft.commit`.

        A whole draft must be given every key of the snapshot, and records the others as deleted. Any other draft starts
        as a copy of the newest point, so that point must have followed the same stores.
        """
        assert is_whole or (self.newest is not None and self.newest.scope.stores == scope.stores)
        with self._transaction():
            with _writing(self.path):
                self._db.execute("DELETE FROM seen")
            draft = Draft(self.path, self._db, self.newest, scope, is_whole=is_whole)
            try:
                yield draft
            finally:
                self.newest = draft.committed or self.newest

    def prune(self, keep_ms: int) -> bool:
        """Remove the points that are not needed to cover `keep_ms`, and erase the values that only they had.

        Return whether values remain to be erased by another call. Call `empty_log` afterwards.
        """
        if self.newest is None:
            return False
        db = self._db
        with self._transaction(), _writing(self.path):
            query = "SELECT number FROM points WHERE covered_ms > ? ORDER BY number LIMIT 1"
            (within,) = db.execute(query, (self.newest.covered_ms - keep_ms,)).fetchone()
            oldest = within - 1  # it stands for the start of the time that is kept
            db.execute("DELETE FROM points WHERE number < ?", (oldest,))
            db.execute("DELETE FROM scopes WHERE id < (SELECT scope FROM points ORDER BY number LIMIT 1)")
            query = "SELECT ended, name, slot FROM past WHERE ended <= ? LIMIT ?"
            rows = db.execute(query, (oldest, ERASED_MAX)).fetchall()
            db.executemany("DELETE FROM past WHERE ended = ? AND name = ?", [row[:2] for row in rows])
            slots.erase(db, [slot for _, _, slot in rows])
            db.execute("COMMIT")
        return len(rows) == ERASED_MAX

    def empty_log(self) -> None:
        """Move SQLite's log into the file and truncate it, unless a reader still needs it.

        The file alone then has every point, and the log has no erased value.
        """
        with _writing(self.path):
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        try:
            with _writing(self.path):
                if not (self.path.exists() and os.path.samestat(self.path.stat(), self._inode)):
                    raise ConfigError(f"{self.path} was moved or removed while the follower ran; start it again")
                self._db.execute("BEGIN IMMEDIATE")
            found = self.reader.newest()
            if (found and found.number) != (self.newest and self.newest.number):
                raise ConfigError(f"another process has changed {self.path}; run only one follower for each file")
            yield
        finally:
            with _writing(self.path):
                self._db.rollback()


class Draft:
    """A point that is being written. Give it each key at most once. After an error, it can only be discarded."""

    def __init__(
        self, path: Path, db: sqlite3.Connection, previous: Point | None, scope: Scope, *, is_whole: bool
    ) -> None:
        self.is_whole = is_whole
        self.committed: Point | None = None
        self.changed = 0
        """The number of keys that have been created, changed or deleted since the previous point."""
        self._path = path
        self._db = db
        self._previous = previous
        self._scope = scope
        self._number = previous.number + 1 if previous else 1
        self._keys = previous.keys if previous else 0
        self._digest = previous.digest if previous else 0
        self._given = 0

    def put(self, page: Page) -> None:
        """Give these keys their values. Unchanged keys, and stores that the point does not follow, are ignored."""
        page = {store: items for store, items in page.items() if self._scope.follows(store)}
        records = layout.encode_page(page)
        hashes = {name: layout.hash_of(record) for name, record in records.items()}
        with self._changing():
            stored = self._live(list(records))
            unchanged = {name: slot for name, _, found, slot in stored if found == hashes[name]}
            self._end([row for row in stored if row[0] not in unchanged])
            names = [name for name in records if name not in unchanged]
            ids = slots.store(self._db, [records[name] for name in names])
            rows = [(name, self._number, hashes[name], slot) for name, slot in zip(names, ids, strict=True)]
            self._db.executemany("INSERT INTO live VALUES (?, ?, ?, ?)", rows)
            if self.is_whole and self._previous is not None:
                self._db.executemany("INSERT INTO seen VALUES (?)", [(slot,) for slot in unchanged.values()])
            self._note_expiry(page, unchanged | dict(zip(names, ids, strict=True)))
        self._given += len(records)
        self._keys += len(names)
        self._digest += sum(hashes[name] for name in names)
        self.changed += len(names)

    def delete(self, keys: Iterable[tuple[str, str]]) -> None:
        """Record that these pairs of a store and a key are absent. Those that were absent already are ignored."""
        with self._changing():
            rows = self._live(list({layout.name_of(store, key) for store, key in keys}))
            self._end(rows)
        self.changed += len(rows)

    def expire(self, time_ms: int) -> None:
        """Remove the keys that have expired by `time_ms`. This writer must have committed a whole draft before."""
        query = "SELECT live.* FROM expiring CROSS JOIN live USING (name) WHERE expires_ms <= ? LIMIT ?"
        with self._changing():
            while rows := self._db.execute(query, (time_ms, _NAMES_MAX)).fetchall():
                self._end(rows)
                self.changed += len(rows)

    def commit(self, time_ms: int, interval_ms: int) -> Point:
        """Make the point durable, and return it. `Point` describes the arguments."""
        with self._changing():
            if self.is_whole and self._keys != self._given:
                self._delete_unseen()
            if self.is_whole and self._keys != self._given:
                raise Damaged(self._path, "its newest point has the wrong number of keys")
            covered_ms = point.covered_after(self._previous, time_ms, interval_ms)
            digest = self._digest % layout.HASHES
            new = Point(self._number, time_ms, interval_ms, covered_ms, self._keys, digest, self._scope)
            point.insert(self._db, new)
            self._db.execute("COMMIT")
        self.committed = new
        return new

    @contextmanager
    def _changing(self) -> Iterator[None]:
        # SQLite rolls back by itself on a full or failing disk, and would then commit each further statement alone.
        # The tasks that read the other pages may still call before they are cancelled.
        if not self._db.in_transaction:
            raise CannotWrite(f"cannot write {self._path}: the point was rolled back; check its disk and TMPDIR")
        with _writing(self._path):
            yield

    def _note_expiry(self, page: Page, slot_ids: dict[bytes, int]) -> None:
        rows = []
        for store, items in page.items():
            for item in items:
                if expires_ms := item_expires_ms(item):
                    name = layout.name_of(store, item.key)
                    rows.append((slot_ids[name], name, expires_ms))
        self._db.executemany("INSERT OR IGNORE INTO expiring VALUES (?, ?, ?)", rows)

    def _delete_unseen(self) -> None:
        query = "SELECT * FROM live WHERE name > ? AND first < ? AND slot NOT IN seen ORDER BY name LIMIT ?"
        start = b""
        while rows := self._db.execute(query, (start, self._number, _NAMES_MAX)).fetchall():
            self._end(rows)
            self.changed += len(rows)
            start = rows[-1][0]

    def _live(self, names: list[bytes]) -> list[_Row]:
        rows: list[_Row] = []
        for at in range(0, len(names), _NAMES_MAX):
            some = names[at : at + _NAMES_MAX]
            some += some[:1] * (-len(some) % 20)  # few lengths, because each needs a prepared statement
            rows += self._db.execute(f"SELECT * FROM live WHERE name IN ({','.join('?' * len(some))})", some)
        return rows

    def _end(self, rows: list[_Row]) -> None:
        self._db.executemany("DELETE FROM live WHERE name = ?", [row[:1] for row in rows])
        self._db.executemany("INSERT INTO past VALUES (?, ?, ?, ?, ?)", [(self._number, *row) for row in rows])
        self._db.executemany("DELETE FROM expiring WHERE slot = ?", [(slot,) for _, _, _, slot in rows])
        self._keys -= len(rows)
        self._digest -= sum(found for _, _, found, _ in rows)
