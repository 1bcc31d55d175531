"""The changes of one key in a continuous backup, for `kvnode versions`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from kvnode.tools.admin import output
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.continuous.layout import Record
from kvnode.tools.bulk.continuous.point import Point, describe_time
from kvnode.tools.bulk.continuous.reader import Reader

HEADERS = ("changed after", "changed by", "written", "value")


class Change(NamedTuple):
    """A key's new state, which it got between two consecutive points."""

    before: Point | None
    """The last point with the earlier state, or None if no kept point shows when the key changed."""
    first: Point
    record: Record | None
    """The value, or None if `first` lacks the key."""
    is_followed: bool = True
    """False if `first` lacks the key only because it did not follow the store."""

    def row(self) -> output.Row:
        """Return the cells of a table with `HEADERS`."""
        after = self.before.describe() if self.before else "-"
        if (record := self.record) is None:
            return after, self.first.describe(), "-", "(missing)" if self.is_followed else "(not followed)"
        value = " | ".join(map(jsonl.dump_value, record.item().apart()))
        if record.expires_ms:
            value += f" (expires {describe_time(record.expires_ms)})"
        return after, self.first.describe(), describe_time(record.created_ms) if record.created_ms else "-", value

    def as_json(self, store: str) -> str:
        """Return one line of JSON. Its field "item" is a line of an export, or null."""
        record = self.record
        fields = {
            "changed_after": self.before and self.before.describe(),
            "changed_by": self.first.describe(),
            "written_at": describe_time(record.created_ms) if record and record.created_ms else None,
            "followed": self.is_followed,
        }
        exported = "null" if record is None else jsonl.dump_all(store, [record.item()])[0].decode()
        return output.JsonText(f'{output.as_json(fields)[:-1]},"item":{exported}}}')


def changes(file: Reader, store: str, key: str) -> Iterator[Change]:
    """Yield each value of a key, and each time that it disappeared, oldest first. Raises InvalidRequest."""
    disappearance: Change | None = None  # of the previous value, unless the next one has replaced it at once
    for version in file.versions(store, key):
        if disappearance is not None and disappearance.first.number != version.first.number:
            yield disappearance
        before = version.before
        yield Change(before if before and before.scope.follows(store) else None, version.first, version.record)
        after = version.after
        disappearance = after and Change(version.last, after, record=None, is_followed=after.scope.follows(store))
    if disappearance is not None:
        yield disappearance
