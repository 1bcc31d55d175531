"""The next point of a continuous backup, while it is being written. `Writer.drafting` creates it.

A *whole* draft is given every key of a snapshot, and takes the others for deleted. Any other draft is given only the
keys that may have changed. Either way, a changed key's record moves from the table `live` to `past` (see `layout`), and
its new record goes into `live`. All of this is one SQLite transaction, which `commit` ends.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from kvclient.internal import item_expires_ms
from kvnode.tools.bulk.continuous import layout, point, slots
from kvnode.tools.bulk.continuous.layout import CannotWrite, Damaged, Page
from kvnode.tools.bulk.continuous.point import Point, Scope
from kvnode.tools.bulk.continuous.space import Space

TEMPORARY_TABLES = """
    CREATE TEMP TABLE seen (slot INTEGER PRIMARY KEY);
    CREATE TEMP TABLE added (
        bucket INTEGER, slot INTEGER, name BLOB, hash INTEGER, PRIMARY KEY (bucket, slot)
    ) WITHOUT ROWID;
    CREATE TEMP TABLE expiring (slot INTEGER PRIMARY KEY, name BLOB NOT NULL, expires_ms INTEGER NOT NULL);
    CREATE INDEX expiring_by_time ON expiring (expires_ms);
"""
"""A whole draft lists its unchanged records in `seen`, and its new ones in `added`, by the first byte of their names.

`expiring` has the live records that expire. The first whole draft completes it, and every later draft keeps it so.
"""
_NAMES_MAX = 500
"""The most keys that one statement looks up."""
_PAGES_OF_CHANGE = 5
"""More than the pages that a changed key takes in the log besides its own bytes, on average."""
_PAGES_OF_POINT = 16

_Row = tuple[bytes, int, int, int]
"""A row of the table `live`: name, first, hash and slot."""


class Draft:
    """A point that is being written. Give it each key at most once. After an error, it can only be discarded."""

    def __init__(
        self, path: Path, db: sqlite3.Connection, space: Space, previous: Point | None, scope: Scope, *, is_whole: bool
    ) -> None:
        self.is_whole = is_whole
        self.committed: Point | None = None
        self.changed = 0
        """The number of keys that have been created, changed or deleted since the previous point."""
        self._path = path
        self._db = db
        self._space = space
        self._previous = previous
        self._scope = scope
        self._number = previous.number + 1 if previous else 1
        self._keys = previous.keys if previous else 0
        self._digest = previous.digest if previous else 0
        self._keys_given = 0
        self._stored_bytes = 0

    def put(self, page: Page) -> None:
        """Give these keys their values. Unchanged keys, and stores that the point does not follow, are ignored."""
        page = {store: items for store, items in page.items() if self._scope.follows(store)}
        records = layout.encode_page(page)
        hashes = {name: layout.hash_of(record) for name, record in records.items()}
        with self._changing():
            stored = self._live_rows(list(records)) if self._previous else []
            unchanged = {name: slot for name, _, hashed, slot in stored if hashed == hashes[name]}
            self._move_to_past([row for row in stored if row[0] not in unchanged])
            names = [name for name in records if name not in unchanged]
            ids = slots.store(self._db, [records[name] for name in names])
            self._add([(name, self._number, hashes[name], slot) for name, slot in zip(names, ids, strict=True)])
            if self.is_whole and self._previous is not None:
                self._db.executemany("INSERT INTO seen VALUES (?)", [(slot,) for slot in unchanged.values()])
            self._note_expiry(page, unchanged | dict(zip(names, ids, strict=True)))
        sizes = [len(records[name]) for name in names]
        self._stored_bytes += sum(sizes)
        self._space.record_bytes_max = max([self._space.record_bytes_max, *sizes])
        self._keys_given += len(records)
        self._keys += len(names)
        self._digest += sum(hashes[name] for name in names)
        self.changed += len(names)

    def delete(self, keys: Iterable[tuple[str, str]]) -> None:
        """Record that these pairs of a store and a key are absent. Those that were absent already are ignored."""
        with self._changing():
            rows = self._live_rows(list({layout.name_of(store, key) for store, key in keys}))
            self._move_to_past(rows)
        self.changed += len(rows)

    def expire(self, time_ms: int) -> None:
        """Remove the keys that have expired by `time_ms`. This writer must have committed a whole draft before."""
        query = "SELECT live.* FROM expiring CROSS JOIN live USING (name) WHERE expires_ms <= ? LIMIT ?"
        with self._changing():
            while rows := self._db.execute(query, (time_ms, _NAMES_MAX)).fetchall():
                self._move_to_past(rows)
                self.changed += len(rows)

    def index_some(self) -> bool:
        """Do a part of the work of `commit`, after the last `put`. Return False if that work is done.

        Names are hashes. If a large snapshot were added in its own order, nearly each key would read and write a page
        of `live` that has left the cache. So a whole draft adds them at its end, in ascending order.
        """
        with self._changing():
            (bucket,) = self._db.execute("SELECT min(bucket) FROM added").fetchone()
            query = "INSERT INTO live SELECT name, ?, hash, slot FROM added WHERE bucket = ? ORDER BY name"
            self._db.execute(query, (self._number, bucket))
            self._db.execute("DELETE FROM added WHERE bucket = ?", (bucket,))
        return bucket is not None

    def commit(self, time_ms: int, interval_ms: int) -> Point:
        """Make the point durable, and return it. `Point` describes the arguments."""
        while self.index_some():
            pass
        with self._changing():
            if self.is_whole and self._keys != self._keys_given:
                self._delete_unseen()
            if self.is_whole and self._keys != self._keys_given:
                raise Damaged(self._path, "its newest point has the wrong number of keys")
            covered_ms = point.covered_after(self._previous, time_ms, interval_ms)
            digest = self._digest % layout.HASHES
            new = Point(self._number, time_ms, interval_ms, covered_ms, self._keys, digest, self._scope)
            point.insert(self._db, new)
            layout.remember(self._db, layout.RECORD_BYTES_MAX, self._space.record_bytes_max)
            self._check_room()
            self._db.execute("COMMIT")
        self.committed = new
        return new

    @contextmanager
    def _changing(self) -> Iterator[None]:
        # SQLite rolls back by itself on a full or failing disk, and would then commit each further statement alone.
        # The tasks that read the other pages may still call before they are cancelled.
        if not self._db.in_transaction:
            raise CannotWrite(f"cannot write {self._path}: the point was rolled back; check its disk and TMPDIR")
        with layout.writing(self._path):
            yield

    def _add(self, rows: list[_Row]) -> None:
        if self.is_whole:
            added = [(name[0], slot, name, hashed) for name, _, hashed, slot in rows]
            self._db.executemany("INSERT INTO added VALUES (?, ?, ?, ?)", added)
        else:
            self._db.executemany("INSERT INTO live VALUES (?, ?, ?, ?)", rows)

    def _check_room(self) -> None:
        size_bytes = layout.PAGE_BYTES * layout.pragma(self._db, "page_count")
        changed_bytes = self._stored_bytes + layout.PAGE_BYTES * (_PAGES_OF_POINT + _PAGES_OF_CHANGE * self.changed)
        if not self._space.admits(size_bytes, unlogged_bytes=min(changed_bytes, size_bytes, layout.CACHE_BYTES)):
            raise CannotWrite(f"cannot write {self._path}: its disk is full; make room, or shorten --keep")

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
            self._move_to_past(rows)
            self.changed += len(rows)
            start = rows[-1][0]

    def _live_rows(self, names: list[bytes]) -> list[_Row]:
        rows: list[_Row] = []
        for at in range(0, len(names), _NAMES_MAX):
            some = names[at : at + _NAMES_MAX]
            some += some[:1] * (-len(some) % 20)  # few lengths, because each needs a prepared statement
            rows += self._db.execute(f"SELECT * FROM live WHERE name IN ({','.join('?' * len(some))})", some)
        return rows

    def _move_to_past(self, rows: list[_Row]) -> None:
        self._db.executemany("DELETE FROM live WHERE name = ?", [row[:1] for row in rows])
        self._db.executemany("INSERT INTO past VALUES (?, ?, ?, ?, ?)", [(self._number, *row) for row in rows])
        self._db.executemany("DELETE FROM expiring WHERE slot = ?", [(slot,) for _, _, _, slot in rows])
        self._keys -= len(rows)
        self._digest -= sum(hashed for _, _, hashed, _ in rows)
