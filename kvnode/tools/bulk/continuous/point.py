"""A *point* of a continuous backup: the instant of a snapshot, what it followed, and the digest of its keys."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from kvnode.tools.bulk.continuous.layout import EPOCH, MS, Damaged, hash_of

GAP_MS_MIN = 60_000
GAP_INTERVALS = 3


class Scope(msgspec.Struct, frozen=True):
    """What a point holds besides its keys. Consecutive points usually share it."""

    cluster: str
    settings: dict[str, dict[str, Any]]
    """The settings of each configured store, as in the summary of an ordinary backup."""
    stores: tuple[str, ...] | None = None
    """The stores that the point followed. None means all."""

    def follows(self, store: str) -> bool:
        """Return whether the point has the keys of `store`."""
        return self.stores is None or store in self.stores


class Point(NamedTuple):
    """One snapshot in the file. Numbers are consecutive, but instants go back if the cluster's clock does."""

    number: int
    time_ms: int
    """The instant of the snapshot, in Unix milliseconds by the cluster's clock."""
    interval_ms: int
    """The time between points that the follower aimed at. It exceeds `--every` while the follower backs off."""
    covered_ms: int
    """The time that all points up to this one cover, without outages. `--keep` applies to this."""
    keys: int
    digest: int
    scope: Scope

    @property
    def instant(self) -> datetime:
        """The instant of the snapshot."""
        return EPOCH + MS * self.time_ms

    @property
    def reach_ms(self) -> int:
        """The latest time for which this point can stand: a minute or three intervals after it, whichever is more."""
        return self.time_ms + max(GAP_MS_MIN, GAP_INTERVALS * self.interval_ms)

    def describe(self) -> str:
        """Return the instant as text that `--at` accepts."""
        return describe_instant(self.instant)


def describe_instant(instant: datetime) -> str:
    """Return a time in UTC as text that `--at` accepts."""
    return instant.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def gaps(points: Iterable[Point]) -> list[tuple[Point, Point]]:
    """Return each pair of consecutive points between which there is a time that no point stands for."""
    return [(before, after) for before, after in pairwise(points) if after.time_ms > before.reach_ms]


def covered_after(previous: Point | None, time_ms: int, interval_ms: int) -> int:
    """Return the `covered_ms` of the point that follows `previous`.

    An outage or a jump of the clock counts as one interval, so that it does not push the earlier points out.
    """
    if previous is None:
        return 0
    elapsed_ms = time_ms - previous.time_ms
    expected_ms = min(interval_ms, previous.interval_ms)
    return previous.covered_ms + (elapsed_ms if 0 <= elapsed_ms <= GAP_INTERVALS * expected_ms else expected_ms)


def insert(db: sqlite3.Connection, point: Point) -> None:
    """Add the row of `point`, and of its scope if that has changed."""
    scope = msgspec.json.encode(point.scope, order="sorted")
    scope_id, latest = db.execute("SELECT id, json FROM scopes ORDER BY id DESC LIMIT 1").fetchone() or (0, b"")
    if scope != latest:
        scope_id += 1
        db.execute("INSERT INTO scopes VALUES (?, ?)", (scope_id, scope))
    numbers = point[:-1]
    checksum = _checksum(numbers, hash_of(scope))
    db.execute("INSERT INTO points VALUES (?, ?, ?, ?, ?, ?, ?, ?)", (*numbers, scope_id, checksum))


def select(db: sqlite3.Connection, path: Path, clause: str, *arguments: int) -> Iterator[Point]:
    """Yield the points that the SQL `clause` selects. Raises Damaged, and the errors that `layout.reading` handles."""
    scopes: dict[int, tuple[Scope, int]] = {}
    for *numbers, scope_id, checksum in db.execute(f"SELECT * FROM points {clause}", arguments):
        if scope_id not in scopes:
            (json,) = db.execute("SELECT CAST(json AS BLOB) FROM scopes WHERE id = ?", (scope_id,)).fetchone() or (b"",)
            scopes[scope_id] = msgspec.json.decode(json or b"", type=Scope), hash_of(json)
        scope, scope_hash = scopes[scope_id]
        if checksum != _checksum(numbers, scope_hash):
            raise Damaged(path, f"point {numbers[0]} fails its checksum")
        yield Point._make([*numbers, scope])


def _checksum(numbers: Iterable[object], scope_hash: int) -> int:
    return hash_of(" ".join(map(str, (*numbers, scope_hash))).encode())
