"""Compare every key of a snapshot with the stored point of that snapshot, in constant memory, for an `audit`.

Equal sets of records have equal counts and digests, so the comparison only sums hashes. It also looks up each key, in
order to name some that differ. A key that only the point has shows in the counts.
"""

from __future__ import annotations

from kvnode.tools.bulk.continuous import layout
from kvnode.tools.bulk.continuous.layout import Page
from kvnode.tools.bulk.continuous.point import Point
from kvnode.tools.bulk.continuous.reader import Reader

EXAMPLES_MAX = 5
_HASH_AT_POINT = """
    SELECT hash FROM live WHERE name = :name AND first <= :point
    UNION ALL SELECT hash FROM past INDEXED BY past_by_name WHERE name = :name AND ended > :point AND first <= :point
"""


class Comparison:
    """Pass every page of the point's snapshot to `add`, and then ask for the `difference`."""

    def __init__(self, file: Reader, point: Point) -> None:
        self._file = file
        self._point = point
        self._snapshot_keys = 0
        self._digest = 0
        self._also_in_point = 0
        self._wrong = 0
        self._examples: list[str] = []

    def add(self, page: Page) -> None:
        """Compare some items of the snapshot. Those of stores that the point did not follow are ignored."""
        followed = {store: items for store, items in page.items() if self._point.scope.follows(store)}
        with layout.reading(self._file.path):
            for name, encoded in layout.encode_page(followed).items():
                stored = self._file.db.execute(_HASH_AT_POINT, {"name": name, "point": self._point.number}).fetchall()
                found = layout.hash_of(encoded)
                self._snapshot_keys += 1
                self._digest += found
                self._also_in_point += bool(stored)
                if stored != [(found,)]:
                    self._wrong += 1
                    if len(self._examples) < EXAMPLES_MAX:
                        record = layout.decode(encoded)
                        self._examples.append(f"{record.key!r:.200} in store {record.store!r}")

    def difference(self) -> str:
        """Return how the point differs from the snapshot, or "" if they are equal."""
        if (self._snapshot_keys, self._digest % layout.HASHES) == (self._point.keys, self._point.digest):
            return ""
        examples = f" (such as {', '.join(self._examples)})" if self._examples else ""
        surplus = self._point.keys - self._also_in_point
        return f"keys that are missing or wrong: {self._wrong:,}{examples}; keys that the snapshot lacks: {surplus:,}"
