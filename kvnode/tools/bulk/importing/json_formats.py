"""Readers for the JSON formats of `kvnode import`: JSON Lines, arrays, objects, and the exports of other stores."""

from __future__ import annotations

import base64
import io
import json
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import IO, Any

from kvclient import InvalidRequest
from kvclient.content import raw_json_at
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.importing import dynamodb, expiry, json_stream, streams
from kvnode.tools.bulk.importing.json_stream import JsonStream
from kvnode.tools.bulk.importing.streams import Entry
from kvnode.tools.bulk.jsonl import Line

_BACKUP_BEGIN, _BACKUP_END = (f'{{"{name}":'.encode() for name in (jsonl.BEGIN, jsonl.END))
_CONSUL_FIELDS = {"key", "flags", "value", "namespace", "partition"}
_CONSUL_API_FIELDS = {*map(str.title, _CONSUL_FIELDS), "CreateIndex", "ModifyIndex", "LockIndex", "Session"}
_ETCD_FIELDS = {"key", "create_revision", "mod_revision", "version", "value", "lease"}
_RECORDS = re.compile(r"\[\s*([{\[])")
"""Matches the start of an array of records, which are objects or rows without field names."""
_WRAPPED_FRACTION = 0.75
"""If one array of records is this much of a file's values, the rest is probably only its wrapper."""
_WRAPPERS_MAX = 4


class JsonReader:
    """Reads the entries of an import file in one of the JSON formats.

    Call only the method for the file's format. It yields the entries, and raises InvalidRequest if it cannot continue.
    """

    def __init__(self, stream: IO[str], value_bytes_max: int, kind: str | None, note: Callable[[str], None]) -> None:
        """Prepare to read import entries from `stream`.

        `kind` ("json", "text" or "bytes") says how to store the untyped values of a Consul or etcd export. `note` is
        called with a message about data that is not imported, such as Consul's flags.
        """
        self._stream = stream
        self._json = JsonStream(stream, value_bytes_max)
        self._value_bytes_max = value_bytes_max
        self._kind = kind
        self._note = note
        self._consul_scope: tuple[object, object] | None = None
        self._gaps: list[str] = []
        self._has_etcd_value = False
        self._lacks_etcd_value = False
        self.is_detected = False
        """Whether the format was detected. A user who has named it needs no notice about another reading."""
        self.advice = "; to import records with other fields, pass --key-column NAME"
        """A hint that is appended to the error for a JSON object that lacks the expected key and value fields."""

    def gaps(self) -> list[str]:
        """Return a message for each kind of data that the file is known to lack, once all entries are parsed."""
        if self._lacks_etcd_value and not self._has_etcd_value:
            return [*self._gaps, "no key has a value, so all were stored empty; export again without --keys-only"]
        return self._gaps

    def lines(self, parse: Callable[[bytes], Line] | None = None) -> Iterator[Entry]:
        """Yield an entry for each line of JSON Lines. `parse`, if given, replaces the default parser of a line."""
        is_backup = False
        number = 0
        raw = b""
        for number, raw in streams.lines(self._stream, json_stream.entry_bytes_max(self._value_bytes_max)):
            is_backup = is_backup or (number == 1 and parse is None and raw.startswith(_BACKUP_BEGIN))
            yield Entry(number, number, partial(parse or self._parse_line, raw))
        if parse and number == 1:
            self._note_if_wrapper([], raw.decode(streams.VIEW), len(raw))
        has_end = parse is None and raw.startswith(_BACKUP_END)
        if is_backup and not has_end:
            self._gaps.append("the file starts like a backup, but lacks a backup's last line; copy it again")
        elif has_end and not is_backup:
            self._gaps.append("the file ends like a backup, but lacks a backup's first line; copy it again")

    def array(self, parse: Callable[[bytes], Line] | None = None) -> Iterator[Entry]:
        """Yield an entry for each object of a JSON array, or of a sequence of indented objects as jq prints them."""
        return self._entries(self._json.records(), parse or self._parse_line, is_record=parse is not None)

    def mapping(self) -> Iterator[Entry]:
        """Read one object whose members are the keys and values."""
        largest_name = ""
        largest = ""
        total = 0
        for number, name in enumerate(self._json.members(), 1):
            line = self._json.line
            value = self._member_value(name)
            total += len(value)
            if len(value) > len(largest):
                largest_name = name
                largest = value
            yield Entry(number, line, partial(self._parse_member, name, value))
        self._json.end()
        self._note_if_wrapper([largest_name], largest, total)

    def dynamodb(self, parse: Callable[[bytes], Line], *, is_wrapped: bool) -> Iterator[Entry]:
        """Read DynamoDB's items. `parse` gets each as a plain JSON record."""
        stops = dynamodb.Wrappers(self._json, self._gaps, self._note).items() if is_wrapped else self._json.records()
        return self._entries(stops, lambda raw: parse(dynamodb.plain_record(raw, self._note)))

    def consul(self) -> Iterator[Entry]:
        """Read the output of `consul kv export`: an array of objects with "key", "flags" and a base64 "value".

        Consul's HTTP API returns the same with capitalized names and more fields.
        """
        return self._entries(self._json.records(), self._parse_consul)

    def etcd(self) -> Iterator[Entry]:
        """Read the output of `etcdctl get -w json`: an object whose "kvs" have a base64 "key" and "value"."""
        return self._entries(self._etcd_elements(), self._parse_etcd)

    def _entries(
        self, stops: Iterator[None], parse: Callable[[bytes], Line | None], *, is_record: bool = False
    ) -> Iterator[Entry]:
        number = 0
        raw = b""
        for number, _ in enumerate(stops, 1):
            line = self._json.line
            raw = json_stream.unindent(self._json.value(is_record=is_record)).encode(streams.VIEW)
            yield Entry(number, line, partial(parse, raw))
        if is_record and number == 1:
            self._note_if_wrapper([], raw.decode(streams.VIEW), len(raw))

    def _member_value(self, name: str) -> str:
        """Consume a member's value. One that is too large ends the import, so its notice cannot wait for the end."""
        records = _RECORDS.match(self._json.upcoming(100))
        try:
            value = json_stream.unindent(self._json.value())
        except InvalidRequest:
            if records:
                self._note_records([name], records)
            raise
        if records and len(value) > self._value_bytes_max:
            self._note_records([name], records)
        return value

    def _note_if_wrapper(self, path: list[str], value: str, total: int) -> None:
        """Give a notice if an array of records in `value`, at the quoted names `path`, is most of `total` bytes."""
        if not _WRAPPED_FRACTION * total <= len(value) <= self._value_bytes_max:
            return
        if path and (records := _RECORDS.match(value)):
            self._note_records(path, records)
        elif value.startswith("{") and len(path) < _WRAPPERS_MAX:
            with suppress(ValueError):  # the object is empty, or its entry has been reported as invalid
                inner = JsonStream(io.StringIO(value, newline=""), self._value_bytes_max)
                members = ((name, inner.value()) for name in inner.members())
                name, largest = max(members, key=lambda member: len(member[1]))
                self._note_if_wrapper([*path, name], largest, total)

    def _note_records(self, path: list[str], records: re.Match[str]) -> None:
        if self.is_detected:
            query = "".join(f".{name:.200}" for name in path).encode(streams.VIEW).decode(errors="replace")
            options = " --key-column NAME"
            if records[1] == "[":  # a row has no field names, so its first cell becomes the key
                query = query + " | map({key: (.[0] | tostring), value: .[1:]})"
                options = ""
            self._note(
                "an array of records is read as one value; to give each record its own key, run"
                f" `jq {shlex.quote(query)} FILE | kvnode import -{options}`"
            )

    def _etcd_elements(self) -> Iterator[None]:
        has_keys = False
        count = "0"
        for name in self._json.members():
            line = self._json.line
            if name == '"kvs"':
                has_keys = True
                yield from self._json.elements()
            elif name not in ('"header"', '"count"', '"more"'):
                raise InvalidRequest(f"line {line}: `etcdctl get -w json` does not write a field {name:.80}")
            elif (value := self._json.value()) == "true":
                self._gaps.append('etcd has more keys ("more": true); export again without --limit')
            elif name == '"count"':
                count = value
        self._json.end()
        if count != "0" and not has_keys:
            raise InvalidRequest(f"the file counts {count:.20} keys but has none; export again without --count-only")

    def _parse_line(self, raw: bytes) -> Line | None:
        json_stream.check_line_size(raw, self._value_bytes_max)
        if usual := jsonl.parse_usual(raw):
            return usual
        fields, text = jsonl.parse_fields(raw)
        expires_at = fields.get("expires_at")
        # Other programs write times in more ways than a backup, which is all that `parse_line` accepts.
        line = jsonl.parse_line(fields if expires_at is None else fields | {"expires_at": None}, text, self.advice)
        if "etag" in fields:
            self._note("ETags are neither checked nor imported; each key gets a new one")
        if line is not None and expires_at is not None:
            return line._replace(expires_ms=expiry.parse("expires_at", str(expires_at)))
        return line

    def _parse_member(self, name: str, value: str) -> Line:
        if len(value) > self._value_bytes_max:
            raise InvalidRequest(f"the value is too large: {len(value):,} bytes, limit {self._value_bytes_max:,}")
        key = streams.decode(name)
        return Line(json.loads(key) if "\\" in key else key[1:-1], raw_json_at(streams.decode(value), 0)[0])

    def _parse_consul(self, raw: bytes) -> Line:
        fields = _fields(raw, "consul kv export", _CONSUL_FIELDS, _CONSUL_API_FIELDS)
        scope = fields.get("namespace"), fields.get("partition")
        self._consul_scope = self._consul_scope or scope
        if scope != self._consul_scope:
            raise InvalidRequest("the keys are from several Consul namespaces or partitions; export each separately")
        if any(scope):
            self._note("Consul's namespace and partition are not imported; choose a store with --store")
        if fields.get("flags"):
            self._note("some keys have Consul flags, which are not imported")
        if fields.get("session"):
            self._note("some keys are locked by a Consul session, which is not imported")
        return Line(fields["key"], self._value(fields))

    def _parse_etcd(self, raw: bytes) -> Line:
        fields = _fields(raw, "etcdctl get -w json", _ETCD_FIELDS)
        if "value" in fields:
            self._has_etcd_value = True
        else:
            self._lacks_etcd_value = True
            self._note("some keys have no value and are stored empty; `etcdctl get --keys-only` omits all values")
        key = _base64(fields, "key")
        lease = "the key has an etcd lease, whose end is not in the export" if fields.get("lease") else ""
        try:
            return Line(key.decode(), self._value(fields), lost_expiry=lease)
        except UnicodeDecodeError as error:
            raise InvalidRequest(f"the key {key!r:.80} is not UTF-8 text") from error

    def _value(self, fields: dict[str, Any]) -> Any:
        return jsonl.parse_untyped(_base64(fields, "value"), self._kind, self._value_bytes_max, self._note)


def _fields(raw: bytes, program: str, *layouts: set[str]) -> dict[str, Any]:
    """Parse one JSON entry exported by `program` (Consul or etcd), and return its fields by lower-case name.

    Raises InvalidRequest unless it has a key, and all its field names are in one of the sets in `layouts`.
    """
    given, _ = jsonl.parse_fields(raw)
    fields = {name.lower(): value for name, value in given.items()}
    if not any(known.issuperset(given) for known in layouts) or not isinstance(fields.get("key"), str):
        raise InvalidRequest(f"not an entry of `{program}`: it has {jsonl.field_names(given)}")
    return fields


def _base64(fields: dict[str, Any], name: str) -> bytes:
    try:
        return base64.b64decode("" if fields.get(name) is None else fields[name], validate=True)
    except (TypeError, ValueError) as error:
        raise InvalidRequest(f'"{name}" is not valid base64: {error}') from error
