"""The changes of one key in a continuous backup, for `kvnode versions`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from kvclient import Item
from kvnode.tools.admin import output
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.continuous.point import Point, describe_instant
from kvnode.tools.bulk.continuous.reader import Reader

HEADERS = ("changed after", "changed by", "written", "value")


class Change(NamedTuple):
    """A key's new state, which it got between two consecutive points."""

    before: Point | None
    """The last point with the earlier state, or None if no kept point shows when the key changed."""
    first: Point
    item: Item | None
    """The value, or None if `first` lacks the key."""
    is_followed: bool = True
    """False if `first` lacks the key only because it did not follow the store."""

    def row(self) -> output.Row:
        """Return the cells of a table with `HEADERS`."""
        after = self.before.describe() if self.before else "-"
        if (item := self.item) is None:
            return after, self.first.describe(), "-", "(missing)" if self.is_followed else "(not followed)"
        value = " | ".join(map(jsonl.dump_value, item.apart()))
        if item.expires_at:
            value += f" (expires {describe_instant(item.expires_at)})"
        return after, self.first.describe(), describe_instant(item.created_at) if item.created_at else "-", value

    def as_json(self, store: str) -> str:
        """Return one line of JSON. Its field "item" is a line of an export, or null."""
        item = self.item
        fields = {
            "changed_after": self.before and self.before.describe(),
            "changed_by": self.first.describe(),
            "written_at": item and item.created_at and describe_instant(item.created_at),
            "followed": self.is_followed,
        }
        exported = "null" if item is None else jsonl.dump_all(store, [item])[0].decode()
        return output.JsonText(f'{output.as_json(fields)[:-1]},"item":{exported}}}')


def changes(file: Reader, store: str, key: str) -> Iterator[Change]:
    """Yield each value of a key, and each time that it disappeared, oldest first. Raises InvalidRequest."""
    end: Change | None = None
    for version in file.versions(store, key):
        if end is not None and end.first.number != version.first.number:
            yield end
        before = version.before
        yield Change(before if before and before.scope.follows(store) else None, version.first, version.item)
        after = version.after
        end = after and Change(version.last, after, None, after.scope.follows(store))
    if end is not None:
        yield end
