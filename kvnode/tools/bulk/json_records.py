"""Read JSON records, such as the rows that a database exports, with some of their fields as the key."""

from __future__ import annotations

import io
import json

import msgspec

from kvclient import InvalidRequest
from kvclient.content import raw_json_at
from kvnode.tools.bulk import json_stream, jsonl, streams
from kvnode.tools.bulk.json_stream import JsonStream
from kvnode.tools.bulk.jsonl import Line
from kvnode.tools.bulk.tables import Columns, join_key

_MEMBERS_MAX = 100_000
"""Maximum number of members in an oversized record that is still split into fields. It bounds the memory for that."""


class RecordParser:
    """Converts each record to a key and a value. The fields keep their JSON text, so numbers keep their digits."""

    def __init__(self, columns: Columns, value_bytes_max: int) -> None:
        """Create the parser. Raises InvalidRequest if `columns` has options that apply only to CSV and TSV."""
        if columns.quoting or not columns.has_header:
            raise InvalidRequest("the file is JSON, but --quoting and --no-header apply only to CSV and TSV")
        self._keys = columns.keys or ("key",)
        self._values = columns.values
        self._value_bytes_max = value_bytes_max

    def describe(self) -> str:
        """Return a text for the user that says which fields of a record become the key and the value."""
        shape = "" if len(self._values) == 1 else "a JSON object of "
        fields = jsonl.field_names(self._values) if self._values else "the other fields"
        return f"JSON records, key from field {jsonl.field_names(self._keys)}, value from {shape}{fields}"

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
        keys = [_index(names, name) for name in self._keys]
        chosen = [_index(names, name) for name in self._values] or [at for at in range(len(names)) if at not in keys]
        if len(self._values) == 1:
            value = fields[chosen[0]][1]
        else:
            value = "{" + ",".join(":".join(fields[at]) for at in chosen) + "}"
        return Line(join_key([_key_text(names[at], fields[at][1]) for at in keys]), raw_json_at(value, 0)[0])

    def _without_unused_fields(self, raw: bytes) -> bytes:
        """Remove the fields that are not stored, so that they do not count towards the size limit."""
        if raw.count(b":") > _MEMBERS_MAX:
            return raw
        try:
            fields = msgspec.json.decode(raw, type=dict[str, msgspec.Raw])
        except (ValueError, RecursionError, msgspec.DecodeError):  # the general parser reports the error
            return raw
        names = list(fields)
        used = {names[_index(names, name)] for name in (*self._keys, *self._values)}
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
