"""Read the saved preview of `kvnode restore --only`, and check it against the backup (R204).

The input may be a pipe, and by mistake an endless one or an unrelated dump. Each entry is therefore checked as it
arrives, and only the fields that the restore needs are kept, in a temporary file.
"""

from __future__ import annotations

import json
import pickle
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import IO, Any, NamedTuple, cast

from kvclient import InvalidRequest
from kvclient.wire.values import parse_etag
from kvnode.tools.admin import output
from kvnode.tools.bulk import jsonl, pipes
from kvnode.tools.bulk.importing import streams
from kvnode.tools.bulk.importing.json_stream import JsonStream, unindent
from kvnode.tools.bulk.restore.differences import side_text
from kvnode.tools.bulk.restore.restore_part import Part
from kvnode.tools.bulk.restore.sorted_part import SortedPart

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
_REFORMATTED_MAX = 32
"""A filter's escapes and spaces make a value at most this many times as long."""
_REPEATS_MAX = 1000
_NAMED_MAX = 5
_SURROGATE = re.compile("[\ud800-\udfff]")


class _Entry(NamedTuple):
    line: int
    store: str
    key: str
    etag: str | None
    backup: bytes | None
    """The JSON text of the backup's side, or None if the backup lacks the key."""


class Selection:
    """The entries of a saved preview. They last as long as `owner`."""

    def __init__(
        self, name: str, file: IO[bytes], owner: ExitStack, stores: Collection[str] = (), *, needs_point: bool = False
    ) -> None:
        """Read the preview `file`, whose entries must be for `stores` if any are given. Raises InvalidRequest."""
        self.name = name
        self.stores: set[str] = set()
        self.point_ms: int | None = None
        """With `needs_point`, the instant of the point that every entry names, unless there is no entry."""
        self._count = 0
        self._line = 0
        with pipes.spooling(name, owner) as self._spooled, self._refusing():
            for entry in self._read(file, stores, needs_point=needs_point):
                pickle.dump(entry, self._spooled)
                self._count += 1
                self.stores.add(entry.store)
        if not self._count:
            output.notice(f"warning: {name} lists no keys")

    def select(self, parts: Mapping[Part, SortedPart], *, can_delete: bool, may_delete: bool) -> None:
        """Select the listed keys in the `parts` of the backup. Raises InvalidRequest if any entry is invalid.

        An entry for a key that the backup lacks deletes it. That needs a backup that proves the key to be newer
        (`can_delete`), and the user's consent (`may_delete`).
        """
        by_store = {part.destination: (part, saved) for part, saved in parts.items()}
        deleted: list[str] = []
        count = 0
        with self._refusing(), output.step("checking the preview", total=self._count) as step:
            for _ in step.counting(range(self._count)):
                entry: _Entry = pickle.load(self._spooled)  # noqa: S301 - this process has written it
                self._line = entry.line
                part, saved = by_store[entry.store]
                _check(entry, part, saved, can_delete=can_delete)
                is_new = saved.select(entry.line, entry.key, entry.etag)
                if saved.etag(entry.key) != entry.etag:
                    raise ValueError(f"key {entry.key!r:.80} is listed twice, with different ETags")
                if is_new and entry.backup is None:
                    count += 1
                    if count <= _NAMED_MAX:
                        deleted.append(f"{entry.key!r:.80} in store {entry.store!r}")
        if count and not may_delete:
            names = ", ".join(deleted) + (f" and {count - len(deleted):,} more" if count > len(deleted) else "")
            raise InvalidRequest(
                f"{self.name} would delete {output.counted(count, 'key')} that the point lacks ({names}); nothing was"
                ' written: remove the lines with "backup":null of the keys to keep, and add --delete if any remain'
            )

    def _read(self, file: IO[bytes], stores: Collection[str], *, needs_point: bool) -> Iterator[_Entry]:
        text = _LimitedText(streams.open_text(file).stream)
        stream = JsonStream(cast("IO[str]", text), _SIDE_BYTES_MAX)
        previous = ("", "")
        repeats = 0
        with output.step("reading the preview") as step:
            for _ in stream.records():
                self._line = stream.line
                fields = _read_fields(stream, text)
                entry = _entry(self._line, fields)
                if stores and entry.store not in stores:
                    raise ValueError(f"it is for store {entry.store!r:.80}, not {' or '.join(map(repr, stores))}")
                if needs_point:
                    self._note_point(fields.get("point"))
                repeats = repeats + 1 if (entry.store, entry.key) == previous else 0
                if repeats > _REPEATS_MAX:
                    raise ValueError(f"key {entry.key!r:.80} is listed over {_REPEATS_MAX:,} times in a row")
                previous = entry.store, entry.key
                step.done += 1
                yield entry

    def _note_point(self, field: bytes | None) -> None:
        if field is None:
            raise ValueError('it names no "point", so it is no preview of a continuous backup')
        point_ms = jsonl.parse_time_ms(json.loads(field))
        if self.point_ms not in (None, point_ms):
            raise ValueError("it names another point than the entries before it")
        self.point_ms = point_ms

    @contextmanager
    def _refusing(self) -> Iterator[None]:
        """A context manager that turns a ValueError into InvalidRequest, with the line of the current entry."""
        try:
            yield
        except ValueError as error:  # includes the InvalidRequest of the stream, which names its line itself
            problem = "not UTF-8; save the file as UTF-8" if isinstance(error, UnicodeError) else error
            where = "" if isinstance(error, InvalidRequest) else f"line {max(1, self._line)}: "
            raise InvalidRequest(
                f"{self.name}, {where}{problem}; nothing was written: save a preview of this backup and store with"
                " --dry-run --jsonl, and only remove entries from it"
            ) from error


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


def _entry(line: int, fields: dict[str, bytes]) -> _Entry:
    if jsonl.INCOMPLETE in fields:
        raise ValueError("the preview failed or was interrupted, so it may lack keys")
    if not fields.keys() >= {"store", "key", "backup", "etag"}:
        raise ValueError('an entry needs the fields "store", "key", "backup" and "etag" of a preview')
    store, key, etag = (json.loads(fields[name].decode()) for name in ("store", "key", "etag"))
    if etag is not None and parse_etag(etag) is None:
        raise ValueError("its ETag is malformed")
    return _Entry(line, store, key, etag, None if fields["backup"] == b"null" else fields["backup"])


def _check(entry: _Entry, part: Part, saved: SortedPart, *, can_delete: bool) -> None:
    key = entry.key
    if not part.selects(key):
        raise ValueError(f"key {key!r:.80} is not among those that --prefix and --match select")
    if line := saved.line(key):
        if entry.backup is None or not _is_same(entry.backup.decode(), side_text(line)):
            raise ValueError(f"the backup has another value or expiry time for key {key!r:.80}")
    elif entry.backup is not None or entry.etag is None:
        raise ValueError(f"the restored part of the backup has no key {key!r:.80}")
    elif not can_delete:
        raise ValueError(f"it would delete key {key!r:.80}, which needs the continuous backup itself, and no --into")


def _is_same(listed: str, saved: str) -> bool:
    if listed == saved:
        return True
    # Parsing takes up to twenty times the size of the text.
    return len(unindent(listed)) <= _REFORMATTED_MAX * len(saved) and _normalized(listed) == _normalized(saved)


def _normalized(text: str) -> object:
    """Undo what a filter such as jq may change: numbers, the form of the expiry time, and halves of surrogate pairs."""
    side: dict[str, Any] = json.loads(text, parse_int=float)
    compact = jsonl.compact(side | {"expires_at": jsonl.parse_expiry(side)})
    return json.loads(_SURROGATE.sub("\N{REPLACEMENT CHARACTER}", compact))
