"""Parse the entries of a saved preview, which `kvnode restore --dry-run --jsonl` has written (R204).

The input may by mistake be an unrelated dump of any size. Only the known fields of an object are therefore kept, and
each has a limit on its length.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from typing import IO, NamedTuple, cast

from kvclient.wire.values import parse_etag
from kvnode.tools.admin import output
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.importing import streams
from kvnode.tools.bulk.importing.json_stream import JsonStream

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
_TEXT_BYTES_MAX = 4 << 20
"""The limit for anything but an object or an array."""
_SIDE_BYTES_MAX = 2 * jsonl.VALUE_BYTES_MAX + _TEXT_BYTES_MAX
"""The limit for an object or an array, which has room for the largest value with its escapes."""


class Entry(NamedTuple):
    """One key of a preview."""

    line: int
    store: str
    key: str
    etag: str | None
    backup: bytes | None
    """The JSON text of the backup's side, or None if the backup lacks the key."""
    point: bytes | None
    """The JSON text of the instant of a continuous backup's point, or None if the entry names none."""


def read_entries(file: IO[bytes], on_line: Callable[[int], None]) -> Iterator[Entry]:
    """Yield the entries of a preview. Raises ValueError, after `on_line` has got the line of the invalid entry."""
    text = _LimitedText(streams.open_text(file).stream)
    stream = JsonStream(cast("IO[str]", text), _SIDE_BYTES_MAX)
    for _ in stream.records():
        line = stream.line
        on_line(line)
        yield _entry(line, _read_fields(stream, text))


class _LimitedText:
    """A text stream that raises ValueError once it has given more than `allow` has permitted."""

    def __init__(self, stream: IO[str]) -> None:
        self._stream = stream
        self._limit = _TEXT_BYTES_MAX
        self._given = 0

    def allow(self, limit: int) -> None:
        self._limit = limit
        self._given = 0

    def read(self, size: int) -> str:
        if self._given > self._limit:
            raise ValueError(f"a field is longer than {output.size(self._limit)}, so it is no part of a preview")
        chunk = self._stream.read(size)
        self._given += len(chunk)
        return chunk


def _read_fields(stream: JsonStream, text: _LimitedText) -> dict[str, bytes]:
    """Return the JSON text of the fields that `_entry` needs, or no fields if the value is certainly no entry.

    An unrelated dump would take many times its size in memory if it were parsed.
    """
    if stream.peek() != "{":
        return {}
    fields = {}
    for count, quoted in enumerate(stream.members()):
        if count == _FIELDS_MAX:
            return {}
        text.allow(_SIDE_BYTES_MAX if stream.peek() in ("{", "[") else _TEXT_BYTES_MAX)
        if stream.peek() in _FIELD_STARTS.get(name := quoted[1:-1], ()):
            fields[name] = stream.value(is_record=True).encode(streams.VIEW)
        else:
            stream.skip()
        text.allow(_TEXT_BYTES_MAX)
    return fields


def _entry(line: int, fields: dict[str, bytes]) -> Entry:
    if jsonl.INCOMPLETE in fields:
        raise ValueError("the preview failed or was interrupted, so it may lack keys")
    if not fields.keys() >= {"store", "key", "backup", "etag"}:
        raise ValueError('an entry needs the fields "store", "key", "backup" and "etag" of a preview')
    store, key, etag = (json.loads(fields[name].decode()) for name in ("store", "key", "etag"))
    if etag is not None and parse_etag(etag) is None:
        raise ValueError("its ETag is malformed")
    backup = None if fields["backup"] == b"null" else fields["backup"]
    return Entry(line, store, key, etag, backup, fields.get("point"))
