"""Print the keys that differ from a backup, as a table or as JSON Lines. `selection` reads the latter."""

from __future__ import annotations

import json
from datetime import UTC
from typing import NamedTuple

from kvclient import Item
from kvnode.tools.admin import output
from kvnode.tools.bulk import jsonl

TABLE_ROWS_MAX = 1000
"""Number of rows after which a table is printed and the next one begins."""
INCOMPLETE_LINE = f'{{"{jsonl.INCOMPLETE}":"the preview failed or was interrupted"}}'
_CELL_CHARACTERS = 60
_VALUE_FIELDS = (*jsonl.CONTENTS, "siblings")
_Side = dict[str, str]
"""The JSON text of a value and of its expiry time, by their fields in an export."""


class Difference(NamedTuple):
    """A key whose value or expiry time in the cluster is not that of the backup."""

    store: str
    key: str
    saved: bytes
    """The backup's line, or empty bytes if the key was created after the backup."""
    live: Item | None


def _side(exported: bytes) -> _Side:
    fields = jsonl.members(exported.decode())
    return {name: fields[name] for name in (*_VALUE_FIELDS, "expires_at") if name in fields}


def _sides(difference: Difference) -> list[_Side]:
    """Return the side of the backup and that of the cluster, without the one that lacks the key."""
    store, _, saved, live = difference
    return [_side(line) for line in (saved, *jsonl.dump_all(store, [] if live is None else [live])) if line]


def _written(live: Item | None, timespec: str) -> str | None:
    if live is None or live.created_at is None:
        return None
    return live.created_at.astimezone(UTC).isoformat(timespec=timespec).replace("+00:00", "Z")


def _object(members: dict[str, str]) -> str:
    return "{" + ",".join(f'"{name}":{text}' for name, text in members.items()) + "}"


def side_text(saved: bytes) -> str:
    """Return the field "backup" of a difference, for a line of the backup."""
    return _object(_side(saved))


def as_json(difference: Difference, point: str = "") -> str:
    """Format a difference as one line of JSON, for `--only`. `point` is the instant of a continuous backup."""
    store, key, saved, live = difference
    sides = [_object(side) for side in _sides(difference)]
    members = {
        "store": jsonl.compact(store),
        "key": jsonl.compact(key),
        "backup": sides[0] if saved else "null",
        "live": "null" if live is None else sides[-1],
        "written_at": jsonl.compact(_written(live, "auto")),
        "etag": jsonl.compact(None if live is None else live.etag),
    }
    if point:
        members["point"] = jsonl.compact(point)
    return output.JsonText(_object(members))


class Table:
    """Prints differences as tables. Call `flush` at the end."""

    def __init__(self, *, shows_store: bool = False) -> None:
        self._first_column = 0 if shows_store else 1  # the store is column 0
        self._rows: list[output.Row] = []

    def add(self, difference: Difference) -> None:
        """Add a row. Long values are shortened to the place where they begin to differ."""
        sides = _sides(difference)
        texts = [_value_text(side) for side in sides]
        start = max(0, _common_length(texts) - _CELL_CHARACTERS // 3) if len(set(texts)) > 1 else 0
        cells = [_shortened(text, start) for text in texts]
        expiries = [json.loads(side.get("expires_at", "null")) or "never" for side in sides]
        if len(set(expiries)) > 1:
            cells = [f"{cell} (expires {expiry})" for cell, expiry in zip(cells, expiries, strict=True)]
        saved = cells[0] if difference.saved else "(missing)"
        live = "(missing)" if difference.live is None else cells[-1]
        written = _written(difference.live, "milliseconds") or "-"
        self._rows.append((difference.store, difference.key, saved, live, written)[self._first_column :])
        if len(self._rows) == TABLE_ROWS_MAX:
            self.flush()

    def flush(self) -> None:
        """Print the rows that have not been printed."""
        if self._rows:
            output.echo(output.table(("store", "key", "backup", "live", "written")[self._first_column :], self._rows))
            self._rows = []


def _value_text(side: _Side) -> str:
    name, raw = next(iter(side.items()))
    return ("" if name == "value" else f"{name}:") + raw


def _common_length(texts: list[str]) -> int:
    """Return the length of the longest prefix that all `texts` share."""
    first, last = min(texts), max(texts)  # the others sort between these two, so they share that prefix
    return next((at for at, character in enumerate(first) if character != last[at]), len(first))


def _shortened(text: str, start: int) -> str:
    if len(text) <= _CELL_CHARACTERS:
        return text
    end = start + _CELL_CHARACTERS
    return ("..." if start else "") + text[start:end] + ("..." if end < len(text) else "")
