"""What `kvnode restore --check` says about a continuous backup: its range, its gaps and its stores."""

from __future__ import annotations

from collections import Counter
from itertools import groupby
from typing import Any, NamedTuple

from kvclient.wire.lock_keys import TOKENS
from kvnode.tools.admin import output
from kvnode.tools.bulk import exporter
from kvnode.tools.bulk.continuous import choice, verification
from kvnode.tools.bulk.continuous.choice import At
from kvnode.tools.bulk.continuous.point import Point, gaps
from kvnode.tools.bulk.continuous.reader import Reader


class Overview(NamedTuple):
    """The intact points of a file, and the keys of one of them."""

    points: list[Point]
    damage: str
    """What is wrong with the file, or "" if the whole file is intact."""
    counted: Point
    keys: dict[str, int]
    """The number of keys that each store has at the point `counted`."""

    @property
    def _changes_of_stores(self) -> list[Point]:
        """The first point, and each one that followed other stores than the point before it."""
        return [next(same) for _, same in groupby(self.points, lambda point: point.scope.stores)]

    def stats(self) -> dict[str, Any]:
        """Return the overview as a dictionary for `--json` output."""
        return {
            "cluster": self.counted.scope.cluster,
            "points": len(self.points),
            "first": self.points[0].describe(),
            "last": self.points[-1].describe(),
            "gaps": [{"from": before.describe(), "to": after.describe()} for before, after in gaps(self.points)],
            "followed": [{"from": each.describe(), "stores": each.scope.stores} for each in self._changes_of_stores],
            "point": self.counted.describe(),
            "stores": self.keys,
            "damage": self.damage or None,
        }

    def describe(self, name: str) -> str:
        """Return the overview of the file `name` as human-readable lines."""
        first = self.points[0].describe()
        last = self.points[-1].describe()
        verdict = "is valid"
        if self.damage:
            verdict = f"is damaged ({self.damage}), and the newest point that can be restored is at {last}. Intact"
        points = f"{output.counted(len(self.points), 'point')} of cluster {self.counted.scope.cluster!r:.200}"
        lines = [f"{name} {verdict}: {points}, from {first} to {last}"]
        found = [
            f"gap: no point between {before.describe()} and {after.describe()}" for before, after in gaps(self.points)
        ]
        lines += found or ["no gaps"]
        lines += [f"from {each.describe()}: follows {choice.describe_stores(each)}" for each in self._changes_of_stores]
        stores = exporter.format_store_counts(self.keys)
        keys = output.counted(sum(self.keys.values()), "key")
        lines.append(f"at {self.counted.describe()}: {keys}{stores and f' ({stores})'}")
        return output.paragraphs(lines)


def check(file: Reader, at: At | None) -> Overview:
    """Verify `file`, and count the keys of the point for `at`, or of the last intact one. Raises InvalidRequest."""
    points, damage = verification.verify(file)
    last = points[-1] if points else choice.newest(file)  # which raises, because the file has no point
    counted = last if at is None else choice.select(file, at)
    keys: Counter[str] = Counter()
    with output.step("counting", total=counted.keys) as step:
        for page in file.pages(counted):
            keys += {store: sum(item.key != TOKENS for item in items) for store, items in page.items()}
            step.done = keys.total()
    return Overview(points, damage, counted, dict(sorted(keys.items())))
