"""Verify every point of a continuous backup, in one pass over its records.

A point's digest is the sum of its records' hashes. So each record is added at its first point and subtracted at the
point that ended it, and the running sum must equal each point's digest. Memory grows with the points, not the keys.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

from kvnode.tools.admin import output
from kvnode.tools.bulk.continuous import layout
from kvnode.tools.bulk.continuous.layout import Damaged
from kvnode.tools.bulk.continuous.point import Point
from kvnode.tools.bulk.continuous.reader import Reader

_ALL_RECORDS = """
    SELECT name, first, ended, hash, record FROM (
        SELECT name, first, NULL AS ended, hash, slot FROM live
        UNION ALL SELECT name, first, ended, hash, slot FROM past
    ) JOIN slots ON id = slot
"""


class Verdict(NamedTuple):
    """The result of verifying a file."""

    intact: list[Point]
    """The points before the first damaged one, oldest first. It is empty only if the file has no point yet."""
    damage: str
    """What is wrong with the point after those, or "" if the whole file is intact."""


def verify(file: Reader) -> Verdict:
    """Return the points up to which `file` is right. Raises `Damaged` if there is none, or if SQLite finds damage."""
    with layout.reading(file.path), output.step("verifying the backup", "values") as step:
        (finding,) = file.db.execute("PRAGMA integrity_check(1)").fetchone()
        if finding != "ok":
            raise Damaged(file.path, " ".join(finding.split()))
        keys, digests = _changes(step.counting(file.db.execute(_ALL_RECORDS)))
    intact: list[Point] = []
    damage = ""
    count = digest = 0
    try:
        for point in file.points():
            for number in [point.number] if intact else [each for each in keys if each <= point.number]:
                count += keys.pop(number, 0)
                digest += digests.pop(number, 0)
            if intact and point.number != intact[-1].number + 1:
                damage = f"the point after {intact[-1].describe()} is missing"
            elif (count, digest % layout.HASHES) != (point.keys, point.digest):
                damage = f"the keys of the point at {point.describe()} do not match its digest"
            if damage:
                break
            intact.append(point)
    except Damaged:
        damage = "the description of a point fails its checksum"
    if keys and not damage:
        damage = "some values belong to a point that is missing"
    if damage and not intact:
        raise Damaged(file.path, damage)
    return Verdict(intact, damage)


def _changes(rows: Iterator[Any]) -> tuple[Counter[int], Counter[int]]:
    """Return by how much each point changes the number of keys, and the digest. Damaged records are left out."""
    keys: Counter[int] = Counter()
    digests: Counter[int] = Counter()
    for name, first, ended, expected, slot in rows:
        encoded = layout.unpadded(slot)
        if layout.hash_of(encoded) != expected or not isinstance(first, int) or not isinstance(ended, int | None):
            continue
        record = layout.decode(encoded)
        if layout.name_of(record.store, record.key) != name:
            continue
        keys[first] += 1
        digests[first] += expected
        if ended is not None:
            keys[ended] -= 1
            digests[ended] -= expected
    return keys, digests
