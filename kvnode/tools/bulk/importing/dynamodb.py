"""Find the items in DynamoDB's JSON, and convert their typed attributes to plain JSON.

An item such as {"id": {"N": "7"}, "name": {"S": "Ada"}} becomes {"id":7,"name":"Ada"}. Items come in these wrappers:

    {"Items": [ITEM, ...], "Count": ...}                 scan, query and execute-statement
    {"Item": ITEM}                                       get-item, and each line of an export to S3
    {"Responses": {TABLE: [ITEM, ...]}}                  batch-get-item
    {"Responses": [{"Item": ITEM}, ...]}                 transact-get-items and batch-execute-statement
    {TABLE: [{"PutRequest": {"Item": ITEM}}, ...]}       the input of batch-write-item, perhaps within "RequestItems"
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal

from kvclient import InvalidRequest
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.importing.json_stream import JsonStream, first_object

_TYPED = re.compile(
    r'\{\s*"(?:[SNB]"\s*:\s*"|(?:BOOL|NULL)"\s*:\s*[tf]|(?:L|[SNB]S)"\s*:\s*\['
    r'|M"\s*:\s*\{\s*(?:\}|"(?:[^"\\]|\\.)*"\s*:\s*\{))'
)
"""Matches the start of a typed attribute's value."""
_FIRST_DELETE = re.compile(r'(?:\{\s*"[\w.-]+"\s*:\s*){1,2}\[\s*\{\s*"DeleteRequest"\s*:\s*\{\s*"Key"')
_PUT_REQUEST = re.compile(r'\{\s*"PutRequest"\s*:\s*\{\s*"Item"')
_CHANGE = re.compile(r'\{\s*"Metadata"\s*:\s*\{\s*"WriteTimestampMicros"')
_JSON_NUMBER = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?", re.ASCII)
_METADATA = (
    "Count", "ScannedCount", "ConsumedCapacity", "ResponseMetadata", "$metadata", "ReturnConsumedCapacity",
    "ReturnItemCollectionMetrics",
)  # fmt: skip
_CONTINUATIONS = ("LastEvaluatedKey", "NextToken", "UnprocessedKeys")
_WRAPPERS_MAX = 4
"""The deepest nesting of wrappers, which is that of an item within "RequestItems"."""


def starts_with_item(head: str) -> bool:
    """Return whether `head`, the start of a file, begins with an item without a wrapper, or an array of such items."""
    members = first_object(head.lstrip().removeprefix("[")).members
    values = list(members.values())
    if len(values) > 1 and head.endswith(values[-1]):  # it may be cut off before its type
        values.pop()
    return bool(values) and all(map(_TYPED.match, values))


def refuse_incremental_export(head: str) -> None:
    """Raise InvalidRequest if `head` begins such an export. It has deletions too, which an import cannot apply."""
    if _CHANGE.match(head):
        raise InvalidRequest("the file is an incremental export of DynamoDB, which lists changes; import a full export")


def starts_with_wrapper(head: str) -> bool:
    """Return whether `head`, the start of a file, begins with one of DynamoDB's wrappers."""
    if _FIRST_DELETE.match(head):  # `Wrappers` would refuse it before it reaches an item
        return True
    json = JsonStream(io.StringIO(head, newline=""), len(head))
    with suppress(InvalidRequest):
        for _ in Wrappers(json, [], lambda _: None).items():
            return starts_with_item(json.upcoming(len(head)))
        names = first_object(head).members.keys()  # only its field names identify a reply without items
        return names >= {"Items", "ScannedCount"} or names >= {"Responses", "UnprocessedKeys"}
    return False


class Wrappers:
    """Moves a `JsonStream` from item to item, and adds a message to `gaps` if the file says that it lacks some."""

    def __init__(self, json: JsonStream, gaps: list[str], note: Callable[[str], None]) -> None:
        self._json = json
        self._gaps = gaps
        self._note = note
        self._table = ""
        self._continuations: set[str] = set()

    def items(self) -> Iterator[None]:
        """Yield with the cursor at each item, which the caller must consume. Raises InvalidRequest."""
        for _ in self._json.records():
            # A page continues the one before it, but a later batch may have asked for other keys.
            self._continuations &= {"UnprocessedKeys"}
            yield from self._response(1)
        for name in sorted(self._continuations):
            self._gaps.append(f'DynamoDB has more items ("{name}"); export and import the rest')

    def _response(self, depth: int) -> Iterator[None]:
        """Read a wrapper, or the null with which DynamoDB answers for a key that has no item."""
        if self._json.peek() == "n":
            self._json.skip()
            self._note("DynamoDB found no item for some keys; those responses are null, and are skipped")
        else:
            yield from self._wrapper(depth)

    def _wrapper(self, depth: int) -> Iterator[None]:
        json = self._json
        for quoted in json.members():
            name = quoted[1:-1]
            if depth > _WRAPPERS_MAX:
                raise self._unknown(name)
            if json.peek() == "[" and name not in _METADATA:
                yield from self._array(name, depth)
            elif name == "Item":
                yield
            elif name == "Responses":
                yield from self._tables()
            elif name in ("RequestItems", "UnprocessedItems", "PutRequest"):
                yield from self._wrapper(depth + 1)
            else:
                self._read_metadata(name)

    def _tables(self) -> Iterator[None]:
        for table in self._json.members():
            for _ in self._json.elements():  # a table without items collides with no other
                self._enter_table(table[1:-1])
                yield

    def _array(self, name: str, depth: int) -> Iterator[None]:
        for _ in self._json.elements():
            if name == "Items" and not self._is_at_request():
                yield
            elif name == "Responses":
                yield from self._response(depth + 1)
            else:
                self._enter_table(name)
                yield from self._wrapper(depth + 1)

    def _is_at_request(self) -> bool:
        """Return whether "Items" is the name of a table in a batch. Its first element decides that."""
        return self._table == "Items" or bool(self._json.peek() and _PUT_REQUEST.match(self._json.upcoming(200)))

    def _read_metadata(self, name: str) -> None:
        if name not in (*_METADATA, *_CONTINUATIONS, "TableName"):
            raise self._unknown(name)
        value = self._json.value()
        if name == "TableName":
            self._enter_table(value[1:-1])
        elif name in _CONTINUATIONS and "".join(value.split()) not in ("null", "{}", '""'):
            self._continuations.add(name)

    def _enter_table(self, name: str) -> None:
        self._table = self._table or name
        if name != self._table:
            raise InvalidRequest(
                f"line {self._json.line}: the file has the DynamoDB tables {jsonl.field_names([self._table, name])},"
                " whose keys could collide; import the array of each table separately (jq can extract it)"
            )

    def _unknown(self, name: str) -> InvalidRequest:
        return InvalidRequest(
            f'line {self._json.line}: "{name:.80}" holds no DynamoDB items that can be imported; remove it, or export'
            " the table with `aws dynamodb scan`"
        )


def plain_record(raw: bytes, note: Callable[[str], None]) -> bytes:
    """Convert an item to plain JSON, and call `note` for each type that JSON lacks. Raises InvalidRequest."""
    if not raw.startswith(b"{"):
        raise InvalidRequest(f"a DynamoDB item must be a JSON object, not {raw[:40].decode(errors='replace')!r}")
    try:
        text = _plain({"M": jsonl.parse_fields(raw)[0]}, note)
    except RecursionError as error:
        raise InvalidRequest("the item is nested deeper than DynamoDB allows") from error
    return text.encode(errors="backslashreplace")  # half of a surrogate pair becomes its JSON escape again


def _plain(attribute: object, note: Callable[[str], None]) -> str:
    match list(attribute.items()) if isinstance(attribute, dict) else None:
        case [("S", str(value))] | [("BOOL", bool(value))]:
            return jsonl.compact(value)
        case [("N", str(digits))]:
            return _number(digits)
        case [("NULL", True)]:
            return "null"
        case [("B", str(encoded))]:
            note("DynamoDB's binary attributes are stored as base64 text")
            return jsonl.compact(encoded)
        case [("M", dict(members))]:
            return "{" + ",".join(f"{jsonl.compact(name)}:{_plain(each, note)}" for name, each in members.items()) + "}"
        case [("L", list(elements))]:
            return "[" + ",".join(_plain(each, note) for each in elements) + "]"
        case [("SS" | "NS" | "BS" as kind, list(elements))]:
            note("DynamoDB's sets are stored as JSON arrays")
            return _plain({"L": [{kind[0]: each} for each in elements]}, note)
    raise InvalidRequest(f'a DynamoDB attribute must look like {{"N": "7"}}, not {jsonl.compact(attribute):.80}')


def _number(digits: str) -> str:
    if _JSON_NUMBER.fullmatch(digits):
        return digits
    with suppress(ArithmeticError):  # a request may have a form that JSON lacks, such as +1 or .5
        if (number := Decimal(digits)).is_finite():
            return str(number)
    raise InvalidRequest(f'a DynamoDB number must look like "-12.5", not {jsonl.compact(digits):.80}')
