"""Detect the format of an import's input, and read it as a stream of entries.

Detection looks at the first 64 KiB and at the file's extension. If a file could be read in two ways, the user must
choose with --format. For example:

    {"key": "a", "value": 1}      jsonl, with one such entry on each line
    [{"key": "a", "value": 1}]    json-array
    {"a": 1, "b": 2}              json-object
    key,value                     csv

A sequence of indented objects, as jq prints them, also counts as "json-array", although it has no brackets.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import cache, partial
from pathlib import PurePath
from typing import IO, NamedTuple

from kvclient import InvalidRequest
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.importing import dynamodb, streams, table_header
from kvnode.tools.bulk.importing.columns import Columns
from kvnode.tools.bulk.importing.json_formats import JsonReader
from kvnode.tools.bulk.importing.json_records import RecordParser
from kvnode.tools.bulk.importing.json_stream import first_object
from kvnode.tools.bulk.importing.streams import Entry, Text
from kvnode.tools.bulk.importing.tables import TableReader

_UNTYPED_FORMATS = ("consul", "etcd")
"""The JSON formats whose values are bytes, to which `--as` gives a type."""
_OWN_FORMATS = ("jsonl", "json-array")
"""The formats of kvnode's own entries, which have "key" and "value". A later entry replaces an earlier one."""
_JSON_FORMATS: dict[str, tuple[str, Callable[[JsonReader], Iterator[Entry]]]] = {
    "jsonl": ("JSON Lines", JsonReader.lines),
    "json-array": ("a JSON array or sequence of entries", JsonReader.array),
    "json-object": ("a JSON object of keys and values", JsonReader.mapping),
    "consul": ("the output of `consul kv export`", JsonReader.consul),
    "etcd": ("the output of `etcdctl get -w json`", JsonReader.etcd),
}
_MARKERS = {jsonl.BEGIN, jsonl.END, jsonl.INCOMPLETE}
_FIELDS_MAX = 16
"""Maximum number of members in a JSON object that format detection takes for one key-value entry.

An object with more members is never taken for an entry, even if it has a member named "key".
"""


class ReadOptions(NamedTuple):
    """The user's options for reading an import's input. An option that is None is detected or takes its default."""

    format: str | None = None
    encoding: str | None = None
    kind: str | None = None
    """How to store values that have no type in the input, such as CSV cells: "json", "text" or "bytes"."""
    columns: Columns = Columns()
    match: str | None = None
    """The pattern of the Redis keys to import."""
    convert: str | None = None
    """The Django cache backend that wrote the Redis keys: "django" or "django-redis"."""
    serializer: str | None = None
    """The format in which a Django cache wrote its values to Redis, such as "json". None means "pickle"."""


class Input(NamedTuple):
    """The source of an import, opened as a stream of entries, with its format and any signs of missing data."""

    entries: Iterator[Entry]
    """The input's entries. Iteration raises InvalidRequest, which names the line, if the rest cannot be read."""
    format: str = "jsonl"
    description: str = ""
    is_plain: bool = True
    """True if the file needed no decompression or re-encoding, so that line numbers refer to the file itself."""
    pending: Callable[[], Awaitable[object] | None] | None = None
    """A callback that says whether the next entry has to be awaited. Only input from Redis has one.

    Call it before taking each entry. It returns an awaitable if the entry has not arrived yet, and otherwise None.
    """
    gaps: Callable[[], Sequence[str]] = tuple
    """Returns a message for each sign that the input is only a part of the data. Call it after parsing all entries."""
    advise_on_repeats: Callable[[], str] | None = None
    """Returns the advice for a repeated key, or "". It is None if the format lets the last value of a key win."""
    is_blank: bool = False
    """True if the input has no text at all, unlike an empty array or a table without rows."""
    can_pause: bool = False
    """True if `entries` reads a pipe or a terminal, and so must not run on the event loop."""

    @property
    def unit(self) -> str:
        """The unit in which the input's entries are numbered: "line", "record" or "key"."""
        if self.format == "redis":
            return "key"
        return "line" if self.format in ("jsonl", "csv", "tsv") else "record"


def backup_lines(file: IO[bytes], bytes_max: int) -> Input:
    """Return the decompressed lines of a backup as an `Input`. The caller must already have checked their sizes."""
    lines = enumerate(iter(partial(file.readline, bytes_max), b""), 1)
    return Input(Entry(number, number, partial(jsonl.parse, raw)) for number, raw in lines)


def read(file: IO[bytes], name: str, options: ReadOptions, value_bytes_max: int, note: Callable[[str], None]) -> Input:
    """Detect the format of an import file, and return its entries as an `Input`. Raises InvalidRequest.

    `note` is called with one message for each kind of data that is not imported.
    """
    if options.match is not None or options.convert or options.serializer:
        raise InvalidRequest("--match, --convert and --serializer apply only to a Redis URL, not to a file")
    text = streams.open_text(file, options.encoding)
    note = cache(note)
    suffix = PurePath(name.lower().removesuffix(".gz")).suffix
    found = options.format or _detect(text.head, suffix, options.columns)
    is_blank = not text.head.strip()
    if found == "dynamodb":
        source = _read_dynamodb(text, options, value_bytes_max, note)
    elif found in _JSON_FORMATS:
        source = _read_json(text, found, options, value_bytes_max, note)
    elif not is_blank:
        source = _read_table(text, options, value_bytes_max, note)
    elif not options.columns.has_header:
        source = Input(iter(()), found, "an empty table")
    else:
        raise InvalidRequest("line 1: the CSV header is missing, because the file is empty")
    return source._replace(
        description=source.description + (f" ({', '.join(text.layers)})" if text.layers else ""),
        is_plain=not text.layers,
        is_blank=is_blank and len(text.head) < streams.CHUNK_BYTES,  # a full head may be followed by entries
    )


def _read_dynamodb(text: Text, options: ReadOptions, value_bytes_max: int, note: Callable[[str], None]) -> Input:
    _check_dynamodb_options(options)
    reader = JsonReader(text.stream, value_bytes_max, kind=None, note=note)
    records = RecordParser(options.columns, value_bytes_max, note)
    return Input(
        reader.dynamodb(records.parse, is_wrapped=not dynamodb.starts_with_item(text.head)),
        "dynamodb",
        f"DynamoDB's {records.describe()}",
        gaps=lambda: reader.gaps() + records.gaps(),
        advise_on_repeats=records.advise_on_repeats,
    )


def _read_json(
    text: Text, found: str, options: ReadOptions, value_bytes_max: int, note: Callable[[str], None]
) -> Input:
    description, method = _JSON_FORMATS[found]
    _check_json_options(options, found, description)
    if found in _UNTYPED_FORMATS:
        description += f", values as {options.kind or 'bytes'}"
    reader = JsonReader(text.stream, value_bytes_max, options.kind, note)
    reader.is_detected = options.format is None
    if (start := text.head.lstrip()).startswith("{") and not first_object(start).is_followed:
        reader.advice = "; if each member is a key, pass --format json-object"
    if options.columns == Columns():
        advise = None if found in _OWN_FORMATS else lambda: ""
        return Input(method(reader), found, description, gaps=reader.gaps, advise_on_repeats=advise)
    records = RecordParser(options.columns, value_bytes_max, note)
    entries = (reader.lines if found == "jsonl" else reader.array)(records.parse)
    return Input(entries, found, records.describe(), gaps=records.gaps, advise_on_repeats=records.advise_on_repeats)


def _read_table(text: Text, options: ReadOptions, value_bytes_max: int, note: Callable[[str], None]) -> Input:
    text = streams.with_longer_head(text, table_header.HEADER_BYTES_MAX)
    header = table_header.find_header(text.head, _delimiters(options), options.columns)
    table = TableReader(header, options.columns, value_bytes_max, options.kind, note)
    found = "tsv" if header.delimiter == "\t" else "csv"
    separated = (
        "TSV" if found == "tsv" else f"CSV with {table_header.DELIMITERS.get(header.delimiter, header.delimiter)}"
    )
    description = f"{separated}, {table.describe()}"
    return Input(table.entries(text.stream), found, description, advise_on_repeats=table.advise_on_repeats)


def _delimiters(options: ReadOptions) -> str:
    """Return the characters among which the delimiter of a table is detected, unless the user has named it."""
    if options.format != "tsv":
        return "".join(table_header.DELIMITERS)
    if options.columns.delimiter not in (None, "\t"):
        raise InvalidRequest("--format tsv means that tabs are the delimiter; omit it or --delimiter")
    return "\t"


def _check_json_options(options: ReadOptions, found: str, description: str) -> None:
    if options.columns != Columns() and found not in ("jsonl", "json-array"):
        raise InvalidRequest(
            f"the file is {description}, but --quoting and column options apply only to CSV, TSV and JSON records"
        )
    if options.kind and found not in _UNTYPED_FORMATS:
        raise InvalidRequest(f"the file is {description}, whose values have their own types; omit --as")


def _check_dynamodb_options(options: ReadOptions) -> None:
    if not options.columns.keys:
        raise InvalidRequest(
            "the file holds DynamoDB items, but does not say which attributes are their key; pass --key-column NAME"
            " for the partition key, and again for a sort key (--format json-object would store each member as it is)"
        )
    if options.kind:
        raise InvalidRequest("the file holds DynamoDB items, whose values have their own types; omit --as")


def _detect(head: str, suffix: str, columns: Columns) -> str:
    start = head.lstrip(" \t\r\n")
    if not start:
        return "csv" if columns.quoting or columns.delimiter or not columns.has_header else "jsonl"
    dynamodb.refuse_incremental_export(start)
    # Without --key-column, an item that has no wrapper is an ordinary object of keys and values.
    if dynamodb.starts_with_wrapper(start) or (columns.keys and dynamodb.starts_with_item(start)):
        return "dynamodb"
    if re.match(r'\[\s*(?:[\[\]{"]|$)', start):  # a JSON array
        if columns != Columns():
            return "json-array"
        names = first_object(start[1:]).members.keys()
        return "consul" if {"key", "flags", "value"} <= names or {"Key", "Flags", "Value"} <= names else "json-array"
    if re.match(r'\{\s*(?:["}]|$)', start):  # a JSON object
        if columns != Columns():  # column options say that the objects are records, so only their layout is open
            return "jsonl" if first_object(start).lines == 1 else "json-array"
        return _detect_object(start, suffix)
    if suffix in (".csv", ".tsv") or columns != Columns():
        return "csv"
    if suffix in (".jsonl", ".ndjson") or re.search(r'[\r\n]\{\s*"', start):  # only the first line is invalid
        return "jsonl"
    if start[0] in "[{" or suffix == ".json":
        return "json-array" if start[0] == "[" else "json-object"
    return "csv"


def _detect_object(start: str, suffix: str) -> str:
    """Return the name of the import format of a file that begins with a JSON object.

    `start` is the beginning of the file's text, and `suffix` is its extension. Raises InvalidRequest if the format is
    ambiguous.
    """
    members, lines, is_followed = first_object(start)
    if members.keys() <= {"header", "kvs", "count", "more"} and re.search(
        r'"(?:cluster_id|raft_term|revision|mod_revision)"', members.get("header", "") + members.get("kvs", "")
    ):
        return "etcd"
    if lines > 1 and is_followed:  # indented objects, as jq prints them
        return "json-array"
    # If the first object is invalid, `is_followed` is False, but a later line may still begin an entry.
    is_sequence = is_followed or re.search(r'[\r\n]\{\s*"key"', start) is not None
    if not is_sequence and len(members) == 1 and members.keys() <= {jsonl.BEGIN, jsonl.END}:
        raise InvalidRequest(  # as JSON Lines, it would be skipped
            f'line 1: the JSON object is ambiguous; pass --format json-object if "{min(members)}" is a key, and'
            " otherwise copy the file again, because it has only one line of a backup"
        )
    if is_sequence:
        return "jsonl"
    is_entry = _has_entry_fields(members)
    if lines <= 1 and (is_entry or suffix in (".jsonl", ".ndjson")):  # JSON Lines with a single line
        return "jsonl"
    if is_entry:  # an indented {"key": "a", "value": 1} could also be the two keys "key" and "value"
        raise InvalidRequest(
            "line 1: the JSON object is ambiguous; pass --format json-array if it is one entry, or --format"
            " json-object if each member is a key"
        )
    for name, value in members.items():
        if re.match(r'\[\s*\{[^{}]*"key"\s*:', value):  # such as {"items": [{"key": "a", "value": 1}]}
            raise InvalidRequest(
                f'the JSON object is ambiguous, because "{name:.80}" holds an array of entries; import that array alone'
                " (jq can extract it), or pass --format json-object to store it under one key"
            )
    return "json-object"


def _has_entry_fields(members: dict[str, str]) -> bool:
    """Return whether an object with these `members` looks like a line of an export or a backup, even a faulty one."""
    names = {name.lower() for name in members}
    if not 0 < len(names) <= _FIELDS_MAX:
        return False
    return "key" in names or names <= jsonl.LINE_FIELDS or members.keys() <= _MARKERS
