"""Verify every point of a continuous backup, in one pass over its records.

A point's digest is the sum of its records' hashes. So each record is added at its first point and subtracted at the
point that ended it, and the running sum must equal each point's digest. Memory grows with the points, not the keys.

A damaged record is left out, so the sum differs at exactly the points that have it. The points before and after those
can still be restored.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from typing import Any, NamedTuple

from kvclient import InvalidRequest
from kvnode.tools.admin import output
from kvnode.tools.bulk.continuous import layout
from kvnode.tools.bulk.continuous.layout import Damaged
from kvnode.tools.bulk.continuous.point import Point
from kvnode.tools.bulk.continuous.reader import Reader


class Verdict(NamedTuple):
    """The result of verifying a file."""

    intact: list[Point]
    """The points that can be restored, oldest first. It is empty only if the file has no point yet."""
    damage: str
    """The first thing that was found wrong, or "" if the whole file is intact."""


def verify(file: Reader) -> Verdict:
    """Return the points of `file` that can be restored. Raises InvalidRequest if damage has left none."""
    check = _Check(file)
    with layout.reading(file.path), output.step("verifying the backup", "values") as step:
        check.structure()
        for _ in step.counting(check.records()):
            pass
    intact = check.points()
    if check.damage and not intact:
        raise InvalidRequest(f"{file.path} is damaged ({check.damage}), and no point can be restored; use another copy")
    return Verdict(intact, check.damage)


class _Check:
    """One verification. Call `structure`, exhaust `records`, and then ask for the intact `points`."""

    def __init__(self, file: Reader) -> None:
        self.damage = ""
        self._file = file
        self._keys: Counter[int] = Counter()
        """By how much each point changes the number of keys."""
        self._digests: Counter[int] = Counter()
        self._readable_from: float = 0
        """The oldest point whose read meets no damaged page of `live` or `past`."""

    def structure(self) -> None:
        with self._noting_damage():
            (finding,) = self._file.db.execute("PRAGMA integrity_check(1)").fetchone()
            if finding != "ok":
                self._note(" ".join(finding.split()))

    def records(self) -> Iterator[None]:
        """Add up the records, and yield for each."""
        fetch = self._file.slot_reader()
        for name, first, ended, expected, slot in self._rows():
            encoded = b""
            try:
                encoded = layout.unpadded(fetch(slot))
            except sqlite3.Error as error:
                if layout.is_environmental(error):
                    raise
                self._note(str(error))
            if layout.hash_of(encoded) == expected and isinstance(first, int) and isinstance(ended, int | None):
                record = layout.decode(encoded)
                if layout.name_of(record.store, record.key) == name:
                    self._keys[first] += 1
                    self._digests[first] += expected
                    if ended is not None:
                        self._keys[ended] -= 1
                        self._digests[ended] -= expected
            yield

    def _rows(self) -> Iterator[Any]:
        db = self._file.db
        self._readable_from = inf  # every point reads all of `live`
        with self._noting_damage():
            yield from db.execute("SELECT name, first, NULL, hash, slot FROM live")
            # A point reads `past` from its own number on, so a damaged page costs only the points before it.
            self._readable_from = 0
            reached = 0
            is_whole = False
            with self._noting_damage():
                for row in db.execute("SELECT name, first, ended, hash, slot FROM past ORDER BY ended DESC"):
                    reached = row[2] if isinstance(row[2], int) else reached
                    yield row
                is_whole = True
            if not is_whole:
                self._readable_from = reached or (newest.number if (newest := self._file.newest()) else 0)

    def points(self) -> list[Point]:
        """Return the points whose records add up."""
        with self._noting_damage():
            for _ in self._file.points():
                pass
        intact: list[Point] = []
        changes = sorted(self._keys, reverse=True)
        previous = None
        count = digest = 0
        for point in self._file.surviving_points():
            while changes and changes[-1] <= point.number:
                count += self._keys[changes[-1]]
                digest += self._digests[changes.pop()]
            if previous is not None and point.number != previous.number + 1:
                self._note(f"the point after {previous.describe()} is missing")
            if (count, digest % layout.HASHES) != (point.keys, point.digest):
                self._note(f"the keys of the point at {point.describe()} do not match its digest")
            elif point.number >= self._readable_from:
                intact.append(point)
            previous = point
        if changes:
            self._note("some values belong to a point that is missing")
        return intact

    def _note(self, damage: str) -> None:
        self.damage = self.damage or damage

    @contextmanager
    def _noting_damage(self) -> Iterator[None]:
        """A context manager that ends its block at damage, and notes it."""
        try:
            with layout.reading(self._file.path):
                yield
        except Damaged as error:
            self._note(error.cause)
