"""Read JSON records, such as the rows that a database exports, with some of their fields as the key."""

from __future__ import annotations

import io
import json
from collections.abc import Callable

import msgspec

from kvclient import InvalidRequest
from kvclient.content import raw_json_at
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.importing import expiry, json_stream, streams
from kvnode.tools.bulk.importing.columns import Columns, advice_for_repeats, join_key
from kvnode.tools.bulk.importing.json_stream import JsonStream
from kvnode.tools.bulk.jsonl import Line

_MEMBERS_MAX = 100_000
"""Maximum number of members in an oversized record that is still split into fields. It bounds the memory for that."""


class RecordParser:
    """Converts each record to a key and a value. The fields keep their JSON text, so numbers keep their digits."""

    def __init__(self, columns: Columns, value_bytes_max: int, note: Callable[[str], None]) -> None:
        """Create the parser. Raises InvalidRequest if `columns` does not suit records.

        `note` is called with warnings for the user.
        """
        if columns.quoting or columns.delimiter or not columns.has_header:
            raise InvalidRequest(
                "the file is JSON, but --delimiter, --quoting and --no-header apply only to CSV and TSV"
            )
        if not columns.keys and not columns.values:  # the lines of an export would become objects with a field "value"
            raise InvalidRequest(
                "in a JSON file, --expiry-column and --data-column apply to records; also pass --key-column NAME, or"
                ' --value-column value if they have "key" and "value"'
            )
        self._expiry = columns.expiry
        self._note = note
        self._data = columns.data
        self._keys = columns.keys or ("key",)
        self._values = columns.values
        self._value_bytes_max = value_bytes_max
        self._other_names: list[str] = []
        """The fields of the latest record that are neither its key nor its expiry."""
        self._has_found_expiry = False
        self._has_missed_expiry = False
        self._likely_expiry: str | None = None

    def describe(self) -> str:
        """Return a text for the user that says which fields of a record become the key and the value."""
        shape = "" if len(self._values) == 1 else "a JSON object of "
        fields = jsonl.field_names(self._values) if self._values else "the other fields"
        text = f"JSON records, key from field {jsonl.field_names(self._keys)}, value from {shape}{fields}"
        return text if self._expiry is None else f"{text}, expiry from {jsonl.field_names([self._expiry])}"

    def gaps(self) -> list[str]:
        """Return a message if none of the parsed records has the expiry's field, which is then probably misspelled."""
        if self._expiry is None or self._has_found_expiry or not self._has_missed_expiry:
            return []
        gap = f"--expiry-column {jsonl.field_names([self._expiry])} matched no record"
        if self._likely_expiry is not None:
            gap += f"; if {jsonl.field_names([self._likely_expiry])} holds the expiry, import again with that name"
        return [gap]

    def advise_on_repeats(self) -> str:
        """Return the advice for records that have the same key."""
        return advice_for_repeats(self._keys, self._other_names)

    def parse(self, raw: bytes) -> Line:
        """Parse one record. Raises InvalidRequest."""
        if self._values and len(raw) > self._value_bytes_max:
            raw = self._without_unused_fields(raw)
        json_stream.check_size(raw, self._value_bytes_max)
        raw = raw.removeprefix(b"\xef\xbb\xbf").strip()
        if not raw.startswith(b"{"):
            raise InvalidRequest(f"a record must be a JSON object, not {raw[:40].decode(errors='replace')!r}")
        jsonl.parse_fields(raw)  # its errors, unlike those of the stream, name no line
        stream = JsonStream(io.StringIO(raw.decode(streams.VIEW), newline=""), self._value_bytes_max)
        fields = [(streams.decode(name), streams.decode(stream.value())) for name in stream.members()]
        names = [json.loads(name) for name, _ in fields]
        expiry_at = self._find_expiry(names)
        keys = [_index(names, name) for name in self._keys]
        others = [at for at in range(len(names)) if at not in keys and at != expiry_at]
        self._other_names = [names[at] for at in others]
        chosen = [_index(names, name) for name in self._values] or others
        if len(self._values) == 1:
            value = fields[chosen[0]][1]
        else:
            value = "{" + ",".join(":".join(fields[at]) for at in chosen) + "}"
        line = Line(join_key([_key_text(names[at], fields[at][1]) for at in keys]), raw_json_at(value, 0)[0])
        if expiry_at is not None:
            text = fields[expiry_at][1]
            return line._replace(
                expires_ms=expiry.parse(names[expiry_at], json.loads(text) if text[0] == '"' else text)
            )
        if self._expiry is not None:
            self._note(f"some records have no field {jsonl.field_names([self._expiry])}, and get the default TTL")
        else:
            expiry.refuse_unexplained(self._other_names, self._data)
        return line

    def _find_expiry(self, names: list[str]) -> int | None:
        """Return the index of the expiry's field, or None. A record that does not expire may lack the field."""
        if self._expiry is None:
            return None
        if self._expiry.casefold() in map(str.casefold, names):
            self._has_found_expiry = True
            return _index(names, self._expiry)
        self._has_missed_expiry = True
        if not self._has_found_expiry and self._likely_expiry is None:
            self._likely_expiry = expiry.likely_field(self._expiry, names)
        return None

    def _without_unused_fields(self, raw: bytes) -> bytes:
        """Remove the fields that are not stored, so that they do not count towards the size limit."""
        if raw.count(b":") > _MEMBERS_MAX:
            return raw
        try:
            fields = msgspec.json.decode(raw, type=dict[str, msgspec.Raw])
        except ValueError, RecursionError, msgspec.DecodeError:  # the general parser reports the error
            return raw
        names = list(fields)
        used = {names[_index(names, name)] for name in (*self._keys, *self._values)}
        if (expiry_at := self._find_expiry(names)) is not None:
            used.add(names[expiry_at])
        elif self._expiry is None:
            expiry.refuse_unexplained(names, (*self._keys, *self._data))
        return msgspec.json.encode({name: fields[name] for name in used})


def _key_text(name: str, text: str) -> str:
    if text[0] not in '"-0123456789':
        raise InvalidRequest(f'the key field "{name:.80}" must be a string or a number, not {text!r:.40}')
    return json.loads(text) if text[0] == '"' else text


def _index(names: list[str], wanted: str) -> int:
    """Return the index of `wanted` in `names`, ignoring letter case unless there is an exact match."""
    fold = str if wanted in names else str.casefold
    found = [at for at, name in enumerate(names) if fold(name) == fold(wanted)]
    if len(found) != 1:
        raise InvalidRequest(
            f'the record has {len(found) or "no"} fields named "{wanted:.80}"; it has {jsonl.field_names(names)}; if'
            " the records are within one of these, extract them first, for example with jq"
        )
    return found[0]
