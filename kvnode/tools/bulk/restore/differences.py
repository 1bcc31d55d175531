"""Print the keys that differ from a backup, as a table or as JSON Lines, and read a saved list of them (R204)."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC
from typing import IO, Any, NamedTuple

from kvclient import InvalidRequest, Item
from kvclient.wire.values import parse_etag
from kvnode.tools.admin import output
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.importing import streams
from kvnode.tools.bulk.importing.json_stream import JsonStream
from kvnode.tools.bulk.restore.sorted_part import SortedPart

TABLE_ROWS_MAX = 1000
"""Number of rows after which a table is printed and the next one begins."""
INCOMPLETE_LINE = f'{{"{jsonl.INCOMPLETE}":"the preview failed or was interrupted"}}'
_CELL_CHARACTERS = 60
_VALUE_FIELDS = (*jsonl.CONTENTS, "siblings")
_Side = dict[str, str]
"""The JSON text of a value and of its expiry time, by their fields in an export."""
_FIELD_STARTS = {
    "store": ('"',),
    "key": ('"',),
    "etag": ('"', "n"),
    "backup": ("{", "n"),
    "point": ('"',),
    jsonl.INCOMPLETE: ('"',),
}
"""The fields that are read from a saved preview, and the characters with which their JSON text may start."""
_FIELDS_MAX = 1000
"""An object with more members is no entry of a preview, whatever a filter has added."""
_SURROGATE = re.compile("[\ud800-\udfff]")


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


def as_json(difference: Difference, point: str = "") -> str:
    """Format a difference as one line of JSON, which `select` reads. `point` is the instant of a continuous backup."""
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

    def __init__(self) -> None:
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
        self._rows.append((difference.key, saved, live, _written(difference.live, "milliseconds") or "-"))
        if len(self._rows) == TABLE_ROWS_MAX:
            self.flush()

    def flush(self) -> None:
        """Print the rows that have not been printed."""
        if self._rows:
            output.echo(output.table(("key", "backup", "live", "written"), self._rows))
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


def point_of(name: str, file: IO[bytes]) -> int | None:
    """Return the instant of the point that a saved preview names, in milliseconds, or None if it lists no keys.

    Raises InvalidRequest unless every entry names the same point.
    """
    found: set[int] = set()
    with _entries(name, file) as entries:
        for entry in entries:
            if "point" not in entry:
                raise ValueError('it names no "point", so it is no preview of a continuous backup')
            found.add(jsonl.parse_time_ms(entry["point"]))
            if len(found) > 1:
                raise ValueError("it names another point than the entries before it")
    return min(found, default=None)


def select(name: str, file: IO[bytes], part: SortedPart, store: str, *, deletes_under: str | None = None) -> None:
    """Select the keys of `part` that the saved preview `file` lists. Raises InvalidRequest if any line is invalid.

    An entry for a key that the backup lacks is valid only if the key starts with the prefix `deletes_under`.
    """
    with _entries(name, file) as entries:
        for entry in entries:
            _select(entry, part, store, deletes_under)
    if next(part.selected(), None) is None:
        output.notice(f"warning: {name} lists no keys")


@contextmanager
def _entries(name: str, file: IO[bytes]) -> Iterator[Iterator[dict[str, Any]]]:
    """A context manager that yields the entries of a saved preview, each with the number of its "line".

    A ValueError within the block becomes InvalidRequest, with the line of the current entry.
    """
    line = 0

    def read() -> Iterator[dict[str, Any]]:
        nonlocal line
        stream = JsonStream(streams.open_text(file).stream, 4 * jsonl.VALUE_BYTES_MAX)  # two values, perhaps escaped
        for _ in stream.records():
            line = stream.line
            fields = _read_entry(stream)
            if jsonl.INCOMPLETE in fields:
                raise ValueError("the preview failed or was interrupted, so it may lack keys")
            yield {"line": line} | {field: _parsed(raw.decode()) for field, raw in fields.items()}

    try:
        with output.step("reading the preview") as step:
            yield step.counting(read())
    except ValueError as error:  # includes the InvalidRequest of the stream, which names its line itself
        problem = "not UTF-8; save the file as UTF-8" if isinstance(error, UnicodeDecodeError) else error
        where = "" if isinstance(error, InvalidRequest) else f"line {line}: "
        raise InvalidRequest(
            f"{name}, {where}{problem}; nothing was written: save a preview of this backup and store with --dry-run"
            " --jsonl, and only remove entries from it"
        ) from error


def _read_entry(stream: JsonStream) -> dict[str, bytes]:
    """Return the JSON text of the fields that `_select` needs, or no fields if the value is certainly no entry.

    The file may be an unrelated dump, which would take many times its size in memory if it were parsed.
    """
    if stream.peek() != "{":
        return {}
    fields = {}
    for count, quoted in enumerate(stream.members()):
        if count == _FIELDS_MAX:
            return {}
        if stream.peek() in _FIELD_STARTS.get(name := quoted[1:-1], ()):
            fields[name] = stream.value(is_record=True).encode(streams.VIEW)
        else:
            stream.skip()
    return fields


def _select(entry: dict[str, Any], part: SortedPart, store: str, deletes_under: str | None) -> None:
    match entry:
        case {"store": other} if other != store:
            raise ValueError(f"it is for store {other!r:.80}, not {store!r}")
        case {"store": _, "key": str(key), "backup": dict() | None as backup, "etag": str() | None as etag}:
            pass
        case _:
            raise ValueError('an entry needs the fields "store", "key", "backup" and "etag" of a preview')
    if saved := part.line(key):
        if backup is None or _normalized(backup) != _normalized(_parsed(_object(_side(saved)))):
            raise ValueError(f"the backup has another value or expiry time for key {key!r:.80}")
    elif backup is not None or etag is None:
        raise ValueError(f"the restored part of the backup has no key {key!r:.80}")
    elif deletes_under is None:
        raise ValueError(f"it would delete key {key!r:.80}, which needs the continuous backup itself, and no --into")
    elif not key.startswith(deletes_under):
        raise ValueError(f"key {key!r:.80} does not start with --prefix")
    if etag is not None and parse_etag(etag) is None:
        raise ValueError("its ETag is malformed")
    if not part.select(entry["line"], key, etag):
        raise ValueError(f"key {key!r:.80} is listed twice, with different ETags")


def _parsed(text: str) -> Any:
    """Parse JSON with all numbers as floats, because filters such as jq reformat and round them."""
    return json.loads(text, parse_int=float)


def _normalized(side: dict[str, Any]) -> object:
    """Undo what else a filter may change: the form of the expiry time, and halves of surrogate pairs."""
    text = jsonl.compact(side | {"expires_at": jsonl.parse_expiry(side)})
    return json.loads(_SURROGATE.sub("\N{REPLACEMENT CHARACTER}", text))
