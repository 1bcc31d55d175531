"""Choose the point that a command reads: the newest, or the last one at or before the time of `--at`.

With points at 14:05:00 and 14:05:10, `--at 14:05:09Z` selects the first. If the follower was then down for an hour,
`--at 14:30Z` is refused, because the point at 14:05:10 would silently undo 25 minutes of good writes too.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from datetime import datetime
from typing import NamedTuple

from kvclient import InvalidRequest
from kvnode.tools.admin import output
from kvnode.tools.bulk.continuous.layout import EPOCH, MS
from kvnode.tools.bulk.continuous.point import Point
from kvnode.tools.bulk.continuous.reader import Reader


class At(NamedTuple):
    """The option --at: its text, and the time that this meant when the command started."""

    text: str
    time: datetime


def select(file: Reader, at: At | None) -> Point:
    """Return the point for `at`, or the newest for None. Raises InvalidRequest if no point stands for that time."""
    if at is None:
        point = newest(file)
        if (now_ms := time.time() * 1000) > point.reach_ms:
            age = output.duration((now_ms - point.time_ms) / 1000)
            output.notice(f"warning: the newest point is {age} old, and lacks all writes since then")
        return point
    time_ms = (at.time - EPOCH) // MS
    if (exact := file.exactly_at(time_ms)) is not None:
        return exact
    found = file.standing_for(time_ms)
    if len(found) == 1:
        return found[0]
    if found:  # their instants are close, but any number of writes may lie between them
        raise InvalidRequest(
            f"the cluster's clock has gone back, so --at {at.text} fits several points of {file.path}, which were taken"
            f" in this order: {' and '.join(each.describe() for each in found)}; pass the time of one to --at"
        )
    before = file.at_or_before(time_ms)
    after = file.after(time_ms)
    if before is None:
        nearest = f"its first point is at {(after or newest(file)).describe()}"
    elif after is None:
        nearest = f"its newest point is at {before.describe()}"
    else:
        nearest = f"the nearest points are at {before.describe()} and {after.describe()}"
    raise InvalidRequest(f"{file.path} has no point for --at {at.text}; {nearest}; pass the time of a point to --at")


def newest(file: Reader) -> Point:
    """Return the last point. Raises InvalidRequest if there is none."""
    if (point := file.newest()) is None:
        raise InvalidRequest(f"{file.path} has no point yet; see the log of `kvnode backup --follow`")
    return point


def check_stores(file: Reader, point: Point, stores: Collection[str] | None) -> None:
    """Raise InvalidRequest unless `point` followed `stores`. For None, which means all, say which ones it followed."""
    if point.scope.stores is None:
        return
    followed = f"the point at {point.describe()} of {file.path} followed only {describe_stores(point)}"
    if stores is None:
        output.notice(f"warning: {followed}")
    elif lacking := [name for name in stores if not point.scope.follows(name)]:
        raise InvalidRequest(f"{followed}, and not {lacking[0]!r}; choose another point or another backup")


def describe_stores(point: Point) -> str:
    """Return which stores `point` followed, as text for a message."""
    names = point.scope.stores
    return "all stores" if names is None else f"store{'s' * (len(names) != 1)} {', '.join(map(repr, names))}"
