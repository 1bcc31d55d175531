"""Read a continuous backup, also while the follower writes it.

    with reader.opened(path) as file:
        summary = file.write_backup(file.newest(), output)

A `Reader` is one SQLite read transaction, so it sees the points that the file had when it was opened. Close it before
you wait for a pipe: until then the follower's log grows, and erased values stay in it.

Every method may raise InvalidRequest or `Damaged`.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import IO, NamedTuple

import msgspec

from kvclient import InvalidRequest, Item
from kvnode.config import DEFAULT_STORE
from kvnode.tools.admin import output
from kvnode.tools.bulk.backup import archive
from kvnode.tools.bulk.backup.archive import Summary, Tally
from kvnode.tools.bulk.backup.snapshot_merge import Items
from kvnode.tools.bulk.continuous import layout, point, slots, space
from kvnode.tools.bulk.continuous.layout import Damaged, Record
from kvnode.tools.bulk.continuous.point import Point

_PAGE_BYTES = 256 << 10
_INDEX_BYTES = 1 << 20
"""Enough free space for the index of a short log."""
_VERSIONS_AT_ONCE = 200
"""How many values of a key share one query for their points. Each needs up to 4 of an old SQLite's 999 parameters."""


class KeyVersion(NamedTuple):
    """One value of a key, and the points between which it appeared and disappeared."""

    record: Record
    before: Point | None
    """The last point before the value appeared, or None if the file's oldest point has the value."""
    first: Point
    last: Point
    after: Point | None
    """The first point without the value, or None if the newest has it. That point may not have followed the store."""


@contextmanager
def opened(path: Path) -> Iterator[Reader]:
    """A context manager that opens a continuous backup for reading. Raises InvalidRequest."""
    real = path.resolve()
    if not os.access(real, os.R_OK):
        raise InvalidRequest(f"cannot read {path}: {'permission denied' if os.path.exists(real) else 'no such file'}")
    with layout.reading(path):
        db = _connect(path, real)
    with closing(db):
        with layout.reading(path):
            db.execute("PRAGMA query_only = ON")  # unlike mode=ro, this lets the last connection remove the log
            db.execute("BEGIN")
            layout.pragma(db, "user_version")  # the first read fixes what the transaction sees
        yield Reader(path, db)


def _connect(path: Path, real: Path) -> sqlite3.Connection:
    """Open the file with the writes in its log. On a read-only or full disk, create and change no file."""
    is_writable = os.access(real, os.W_OK) and os.access(real.parent, os.W_OK)
    if is_writable and space.free_bytes(real) >= _INDEX_BYTES + space.log_bytes(real):
        return layout.connect(path, "mode=rw")
    # A running follower has both a log and its index. If one starts later, the digests reveal a torn read.
    if not os.path.exists(f"{real}-wal"):
        return layout.connect(path, "immutable=1")
    if os.path.exists(f"{real}-shm"):
        return layout.connect(path, "mode=ro&readonly_shm=1")
    return layout.connect(path, "mode=ro&vfs=unix-none", has_private_index=True)  # a read-only file takes no write lock


class Reader:
    """The points of a continuous backup, and their keys."""

    def __init__(self, path: Path, db: sqlite3.Connection) -> None:
        self.path = path
        self.db = db

    def points(self) -> Iterator[Point]:
        """Yield all points, oldest first. `point.gaps` finds the gaps between them."""
        with layout.reading(self.path):
            yield from point.select(self.db, self.path, "ORDER BY number")

    def surviving_points(self) -> list[Point]:
        """Return the points whose descriptions can be read, oldest first, also if some others are damaged."""
        found: dict[int, Point] = {}
        for order in ("ASC", "DESC"):  # a damaged page ends a scan, so approach it from both sides
            with suppress(Damaged), layout.reading(self.path):
                for each in point.select(self.db, self.path, f"ORDER BY number {order}", skips_damaged=True):
                    found[each.number] = each
                break
        return [found[number] for number in sorted(found)]

    def exactly_at(self, time_ms: int) -> Point | None:
        """Return the point with this instant, or None. The call finds it even if other points are damaged."""
        try:
            return self._one("WHERE time_ms = ? ORDER BY number DESC", time_ms)
        except Damaged:
            if found := [each for each in self.surviving_points() if each.time_ms == time_ms]:
                return found[-1]
            raise

    def oldest(self) -> Point | None:
        """Return the first point that is still kept, or None if the follower has not committed any."""
        return self._one("ORDER BY number")

    def newest(self) -> Point | None:
        """Return the last point, or None if the follower has not committed any."""
        return self._one("ORDER BY number DESC")

    def numbered(self, number: int) -> Point | None:
        """Return the point with this number, or None if it is not kept."""
        return self._one("WHERE number = ?", number)

    def at_or_before(self, time_ms: int) -> Point | None:
        """Return the point with the latest instant up to `time_ms`, however old, or None. See `Point.reach_ms`."""
        return self._one("WHERE time_ms <= ? ORDER BY time_ms DESC, number DESC", time_ms)

    def standing_for(self, time_ms: int) -> list[Point]:
        """Return the last point up to `time_ms` that can stand for it, for each time that the clock has passed it."""
        query = """
            SELECT later.number FROM points AS later JOIN points AS earlier ON earlier.number = later.number - 1
            WHERE later.time_ms < earlier.time_ms ORDER BY 1
        """
        with layout.reading(self.path):
            steps_back = [number for (number,) in self.db.execute(query)]
        clause = "WHERE number >= ? AND number < ? AND time_ms <= ? ORDER BY number DESC"
        found = (self._one(clause, *run, time_ms) for run in pairwise([0, *steps_back, sys.maxsize]))
        return [each for each in found if each is not None and time_ms <= each.reach_ms]

    def after(self, time_ms: int) -> Point | None:
        """Return the point with the earliest instant after `time_ms`, or None."""
        return self._one("WHERE time_ms > ? ORDER BY time_ms, number", time_ms)

    def records(self, at: Point) -> Iterator[bytes]:
        """Yield the encoded records of a point. They are known to be complete only once the iteration has ended.

        Their order stays the same while later points are added, because a restore resumes by the number of a line.
        """
        query = "SELECT name, hash, slot FROM live WHERE first <= :point"
        # A damaged end of `past` must not cost the newest point, which has no row there. The digest has the last word.
        with suppress(Damaged), layout.reading(self.path):
            if self.db.execute("SELECT 1 FROM past WHERE ended > ? LIMIT 1", (at.number,)).fetchall():
                # Without the +, SQLite would read the whole history in its index's order, and not sort the changes.
                query += " UNION ALL SELECT +name, hash, slot FROM past WHERE ended > :point AND first <= :point"
        keys = digest = 0
        with layout.reading(self.path):
            fetch = self.slot_reader()
            for _, expected, slot in self.db.execute(f"{query} ORDER BY 1", {"point": at.number}):
                keys += 1
                yield self._checked(fetch(slot), expected)
                digest += expected
        if (keys, digest % layout.HASHES) != (at.keys, at.digest):
            raise Damaged(self.path, f"the keys of the point at {at.describe()} do not match its digest")

    def slot_reader(self) -> Callable[[object], object]:
        """Return a function from a slot's id to its content, or None. Both raise what `layout.reading` handles.

        A join would put the values into SQLite's sorter, and would end at the first damaged one.
        """
        query = f"SELECT {slots.lookup(self.db, slot='?1')}"
        execute = self.db.cursor().execute
        return lambda slot: execute(query, (slot,)).fetchone()[0]

    def pages(self, at: Point, stores: Collection[str] | None = None) -> Iterator[Items]:
        """Yield the items of a point, of all stores or only of `stores`. See `records` for order and damage."""
        page: Items = {}
        size = 0
        with layout.reading(self.path):
            for encoded in self.records(at):
                record = layout.decode(encoded)
                if stores is None or record.store in stores:
                    page.setdefault(record.store, []).append(record.item())
                    size += len(encoded)
                if size >= _PAGE_BYTES:
                    yield page
                    page = {}
                    size = 0
        yield page

    def write_backup(self, at: Point, file: IO[bytes], stores: Collection[str] | None = None) -> Summary:
        """Write an ordinary backup of a point to `file`, of all its stores or only of `stores`. May raise OSError.

        If the point is damaged, the output lacks its summary line, so that no restore accepts it.
        """
        scope = at.scope
        included = [name for name in scope.settings if scope.follows(name) and (stores is None or name in stores)]

        def new_tally(store: str) -> Tally:
            return Tally(scope.settings.get(store, scope.settings.get(DEFAULT_STORE, {})).get("type", "value"))

        tallies = {name: new_tally(name) for name in included}
        writer = archive.Writer(file)
        with output.step("reading the point", total=at.keys if stores is None else None) as step:
            for page in self.pages(at, stores):
                for store, items in page.items():
                    writer.add(items, tallies.setdefault(store, new_tally(store)).add(store, items))
                    step.done += len(items)
        # An undeclared store has the settings of "default", so a restore needs those in any case.
        settings = {name: table for name, table in scope.settings.items() if name in (*included, DEFAULT_STORE)}
        tallies = dict(sorted(tallies.items()))
        instant = at.instant
        only = (scope.stores or ()) if stores is None else stores
        return writer.end(
            instant, instant, tallies, snapshot_at=instant, settings=settings, cluster=scope.cluster,
            node_ids=self._node_ids(), only=only,
        )  # fmt: skip

    def _node_ids(self) -> list[int]:
        """Return the ids by which the follower recognizes its cluster. Damaged ids must not prevent a restore."""
        query = "SELECT CAST(json AS BLOB) FROM remembered WHERE name = ?"
        try:
            row = self.db.execute(query, (layout.NODE_IDS,)).fetchone()
            return [] if row is None else msgspec.json.decode(row[0], type=list[int])
        except sqlite3.DatabaseError, msgspec.DecodeError, TypeError:
            return []

    def versions(self, store: str, key: str) -> Iterator[KeyVersion]:
        """Yield the values that the kept points have for a key, oldest first. Between two, the key may be absent."""
        oldest = self.oldest()
        newest = self.newest()
        if oldest is None or newest is None:
            return
        query = """
            SELECT first, ended, hash, slot FROM past INDEXED BY past_by_name
            WHERE name = :name AND ended > :oldest UNION ALL
            SELECT first, :end, hash, slot FROM live WHERE name = :name ORDER BY 2
        """
        arguments = {"name": layout.name_of(store, key), "oldest": oldest.number, "end": newest.number + 1}
        with layout.reading(self.path):
            fetch = self.slot_reader()
            found = self.db.execute(query, arguments)
            while rows := found.fetchmany(_VERSIONS_AT_ONCE):
                numbered = self._around([row[:2] for row in rows]).get
                for first, ended, expected, slot in rows:
                    record = layout.decode(self._checked(fetch(slot), expected))
                    since = numbered(first) if first > oldest.number else oldest
                    if since is None or (last := numbered(ended - 1)) is None:
                        raise Damaged(self.path, "a value belongs to a point that is missing")
                    yield KeyVersion(record, numbered(first - 1), since, last, numbered(ended))

    def _around(self, ranges: list[tuple[object, object]]) -> dict[int, Point]:
        """Return the kept points on both sides of both ends of each record's range of points, by their numbers."""
        numbers: set[int] = set()
        for first, ended in ranges:
            if not (isinstance(first, int) and isinstance(ended, int) and 0 < first < ended):
                raise Damaged(self.path, "a value belongs to a point that is missing")
            numbers.update((first - 1, first, ended - 1, ended))
        clause = f"WHERE number IN ({','.join('?' * len(numbers))})"
        return {each.number: each for each in point.select(self.db, self.path, clause, *numbers)}

    def last_value(self, store: str, key: str) -> Item | None:
        """Return the newest undamaged value that the file has for a key, even if the key was deleted since."""
        query = """
            SELECT first, hash, slot FROM past INDEXED BY past_by_name WHERE name = :name
            UNION ALL SELECT first, hash, slot FROM live WHERE name = :name ORDER BY 1 DESC
        """
        arguments = {"name": layout.name_of(store, key)}
        rows = []
        # If the history of a key is damaged, its live value is still the newest.
        with suppress(Damaged), layout.reading(self.path):
            rows = self.db.execute(query, arguments).fetchall()
        with layout.reading(self.path):
            rows = (
                rows or self.db.execute("SELECT first, hash, slot FROM live WHERE name = :name", arguments).fetchall()
            )
            fetch = self.slot_reader()
        for _, expected, slot in rows:
            with suppress(Damaged), layout.reading(self.path):
                return layout.decode(self._checked(fetch(slot), expected)).item()
        return None

    def _checked(self, slot: object, expected: int) -> bytes:
        encoded = layout.unpadded(slot)
        if layout.hash_of(encoded) != expected:
            raise Damaged(self.path, "a value fails its checksum")
        return encoded

    def _one(self, clause: str, *arguments: int) -> Point | None:
        with layout.reading(self.path):
            found = list(point.select(self.db, self.path, f"{clause} LIMIT 1", *arguments))
        return found[0] if found else None
