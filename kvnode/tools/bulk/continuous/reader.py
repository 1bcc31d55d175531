"""Read a continuous backup, also while the follower writes it.

    with reader.opened(path) as file:
        summary = file.write_backup(file.newest(), output)

A `Reader` is one SQLite read transaction, so it sees the points that the file had when it was opened. Close it soon:
until then the follower's log grows, and erased values stay in it. Every method may raise InvalidRequest or `Damaged`.
"""

from __future__ import annotations

import os
import sqlite3
import sys
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager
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
from kvnode.tools.bulk.continuous import layout, point
from kvnode.tools.bulk.continuous.layout import Damaged, Record
from kvnode.tools.bulk.continuous.point import Point

_PAGE_BYTES = 256 << 10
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
    # On a read-only volume, SQLite cannot create the index of the log. Without a log, no follower has the file open.
    is_frozen = not os.access(real.parent, os.W_OK) and not os.path.exists(f"{real}-wal")
    with layout.reading(path):
        db = layout.connect(path, "immutable=1" if is_frozen else "mode=rw")
    with closing(db):
        with layout.reading(path):
            db.execute("PRAGMA query_only = ON")  # unlike mode=ro, this lets the last connection remove the log
            db.execute("BEGIN")
            db.execute("SELECT 1 FROM points LIMIT 1").fetchall()  # the first read fixes what the transaction sees
        yield Reader(path, db)


class Reader:
    """The points of a continuous backup, and their keys."""

    def __init__(self, path: Path, db: sqlite3.Connection) -> None:
        self.path = path
        self.db = db

    def points(self) -> Iterator[Point]:
        """Yield all points, oldest first. `point.gaps` finds the gaps between them."""
        with layout.reading(self.path):
            yield from point.select(self.db, self.path, "ORDER BY number")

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
        # Without the +, SQLite would read the whole history in the order of its index, instead of sorting the changes.
        query = """
            SELECT name, hash, record FROM live JOIN slots ON id = slot WHERE first <= :point UNION ALL
            SELECT +name, hash, record FROM past JOIN slots ON id = slot WHERE ended > :point AND first <= :point
            ORDER BY 1
        """
        keys = digest = 0
        with layout.reading(self.path):
            for _, expected, slot in self.db.execute(query, {"point": at.number}):
                keys += 1
                yield self._checked(slot, expected)
                digest += expected
        if (keys, digest % layout.HASHES) != (at.keys, at.digest):
            raise Damaged(self.path, f"the keys of the point at {at.describe()} do not match its digest")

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
        ids = self._node_ids()
        return writer.end(
            instant, instant, tallies, snapshot_at=instant, settings=settings, cluster=scope.cluster, node_ids=ids
        )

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
            SELECT first, ended, hash, record FROM past INDEXED BY past_by_name LEFT JOIN slots ON id = slot
            WHERE name = :name AND ended > :oldest UNION ALL
            SELECT first, :end, hash, record FROM live LEFT JOIN slots ON id = slot WHERE name = :name ORDER BY 2
        """
        arguments = {"name": layout.name_of(store, key), "oldest": oldest.number, "end": newest.number + 1}
        with layout.reading(self.path):
            found = self.db.execute(query, arguments)
            while rows := found.fetchmany(_VERSIONS_AT_ONCE):
                numbered = self._around([row[:2] for row in rows]).get
                for first, ended, expected, slot in rows:
                    record = layout.decode(self._checked(slot, expected))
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
            SELECT first, hash, record FROM past INDEXED BY past_by_name JOIN slots ON id = slot WHERE name = :name
            UNION ALL SELECT first, hash, record FROM live JOIN slots ON id = slot WHERE name = :name ORDER BY 1 DESC
        """
        with layout.reading(self.path):
            for _, expected, slot in self.db.execute(query, {"name": layout.name_of(store, key)}):
                if layout.hash_of(encoded := layout.unpadded(slot)) == expected:
                    return layout.decode(encoded).item()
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
