"""A *point* of a continuous backup: the instant of a snapshot, what it followed, and the digest of its keys."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from datetime import datetime
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from kvnode.tools.bulk.continuous.layout import EPOCH, MS, Damaged, hash_of

GAP_MS_MIN = 60_000
GAP_INTERVALS = 3
_MINUTE_MS = 60_000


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
        return describe_time(self.time_ms)


def describe_time(time_ms: int) -> str:
    """Return a time in Unix milliseconds as text in UTC that `--at` accepts, such as 2030-12-31T14:04:58.120Z."""
    minute, within_ms = divmod(time_ms, _MINUTE_MS)
    digits = str(100_000 + within_ms)  # the leading 1 keeps the zeros
    return f"{_describe_minute(minute)}:{digits[1:3]}.{digits[3:]}Z"


@lru_cache(maxsize=8)  # a key's history has three times in each row, and `isoformat` is slow
def _describe_minute(minute: int) -> str:
    return (EPOCH + MS * _MINUTE_MS * minute).isoformat(timespec="minutes").removesuffix("+00:00")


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
    checksum = _checksum(point, hash_of(scope))
    db.execute("INSERT INTO points VALUES (?, ?, ?, ?, ?, ?, ?, ?)", (*point[:-1], scope_id, checksum))


def select(
    db: sqlite3.Connection, path: Path, clause: str, *arguments: int, skips_damaged: bool = False
) -> Iterator[Point]:
    """Yield the points that the SQL `clause` selects. Raises Damaged, and the errors that `layout.reading` handles."""
    scopes: dict[int, tuple[Scope, int]] = {}
    rows = db.execute(f"SELECT * FROM points {clause}", arguments)
    for number, time_ms, interval_ms, covered_ms, keys, digest, scope_id, checksum in rows:
        if scope_id not in scopes:
            (json,) = db.execute("SELECT CAST(json AS BLOB) FROM scopes WHERE id = ?", (scope_id,)).fetchone() or (b"",)
            scopes[scope_id] = msgspec.json.decode(json or b"", type=Scope), hash_of(json)
        scope, scope_hash = scopes[scope_id]
        point = Point(number, time_ms, interval_ms, covered_ms, keys, digest, scope)
        if checksum == _checksum(point, scope_hash):
            yield point
        elif not skips_damaged:
            raise Damaged(path, f"point {number} fails its checksum")


def _checksum(point: Point, scope_hash: int) -> int:
    number, time_ms, interval_ms, covered_ms, keys, digest, _ = point
    return hash_of(f"{number} {time_ms} {interval_ms} {covered_ms} {keys} {digest} {scope_hash}".encode())
