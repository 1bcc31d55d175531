"""Select the keys that the saved preview of `kvnode restore --only` lists, and check them against the backup (R204).

The input may be a pipe, and by mistake an endless one or an unrelated dump. Each entry is therefore checked as it
arrives, and only the fields that the restore needs are kept, in a temporary file.
"""

from __future__ import annotations

import json
import pickle
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import IO, Any

from kvclient import InvalidRequest
from kvnode.tools.admin import output
from kvnode.tools.bulk import jsonl, pipes
from kvnode.tools.bulk.importing.json_stream import unindent
from kvnode.tools.bulk.restore.differences import side_text
from kvnode.tools.bulk.restore.part import Part
from kvnode.tools.bulk.restore.preview_entries import Entry, read_entries
from kvnode.tools.bulk.restore.sorted_part import SortedPart

_REFORMATTED_MAX = 32
"""A filter's escapes and spaces make a value at most this many times as long."""
_REPEATS_MAX = 1000
_NAMED_MAX = 5
_SURROGATE = re.compile("[\ud800-\udfff]")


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
                pickle.dump(entry._replace(point=None), self._spooled)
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
        deletions = 0
        with self._refusing(), output.step("checking the preview", total=self._count) as step:
            for _ in step.counting(range(self._count)):
                entry: Entry = pickle.load(self._spooled)  # noqa: S301 - this process has written it
                self._line = entry.line
                part, saved = by_store[entry.store]
                _check(entry, part, saved, can_delete=can_delete)
                is_new = saved.select(entry.line, entry.key, entry.etag)
                if saved.etag(entry.key) != entry.etag:
                    raise ValueError(f"key {entry.key!r:.80} is listed twice, with different ETags")
                if is_new and entry.backup is None:
                    deletions += 1
                    if deletions <= _NAMED_MAX:
                        deleted.append(f"{entry.key!r:.80} in store {entry.store!r}")
        if deletions and not may_delete:
            names = ", ".join(deleted) + (f" and {deletions - len(deleted):,} more" if deletions > len(deleted) else "")
            raise InvalidRequest(
                f"{self.name} would delete {output.counted(deletions, 'key')} that the point lacks ({names}); nothing"
                ' was written: remove the lines with "backup":null of the keys to keep, and add --delete if any remain'
            )

    def _read(self, file: IO[bytes], stores: Collection[str], *, needs_point: bool) -> Iterator[Entry]:
        previous = ("", "")
        repeats = 0
        with output.step("reading the preview") as step:
            for entry in read_entries(file, self._note_line):
                if stores and entry.store not in stores:
                    raise ValueError(f"it is for store {entry.store!r:.80}, not {' or '.join(map(repr, stores))}")
                if needs_point:
                    self._note_point(entry.point)
                repeats = repeats + 1 if (entry.store, entry.key) == previous else 0
                if repeats > _REPEATS_MAX:
                    raise ValueError(f"key {entry.key!r:.80} is listed over {_REPEATS_MAX:,} times in a row")
                previous = entry.store, entry.key
                step.done += 1
                yield entry

    def _note_line(self, line: int) -> None:
        self._line = line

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


def _check(entry: Entry, part: Part, saved: SortedPart, *, can_delete: bool) -> None:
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
