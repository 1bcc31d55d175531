"""A parser for JSON request bodies that preserves the exact text of every `value` field.

It accepts what Dapr's Go runtime accepts. Only the first JSON value is read, and trailing data is ignored. Field names
are case-insensitive, and the last duplicate wins. Unknown fields are ignored unless they look like misspellings of
known ones (see `field_names`). A null field is the same as a missing one. In addition, a body that is a JSON string
containing JSON text is unwrapped, because `requests.post(url, json=text)` sends that. The whole body is parsed before
any operation starts.

The body is parsed only once: `kvclient.content` validates each value and reports where it ends, and the value is sliced
out of the text. Invalid input raises a MALFORMED StateError that gives the problem and its position.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple, NoReturn

from kvclient import InvalidRequest, RawJson
from kvclient.content import raw_json_at
from kvnode.dapr import errors, field_names
from kvnode.dapr.errors import Call, StateError
from kvnode.dapr.field_names import Location
from kvnode.dapr.options import ITEMS_MAX

_NULL = RawJson("null")
# Each pattern combines several scanning steps in one match, which halves the time to parse a small body.
_space = re.compile(r"[ \t\n\r]*").match
_plain_name = re.compile(r'"([^"\\\x00-\x1f]*)"[ \t\n\r]*:[ \t\n\r]*').match
_delimiter = re.compile(r"[ \t\n\r]*([,\]}])[ \t\n\r]*").match
_assigned_names = re.compile(r"""\b([\w.-]{1,40}+)[\\"' ]{0,8}[:=]""").findall
_FILTERS = frozenset({"prefix", "match", "separator", "after", "before"})

Reader = Callable[[str, int], tuple[Any, int]]
"""Parses one JSON value at an offset of a text, and returns the value and the offset after it."""


class StateItem(NamedTuple):
    """One item of a save, or the `request` of one transaction operation. Its options are not validated yet."""

    key: str
    value: bytes | RawJson = _NULL
    etag: str = ""
    metadata: Mapping[str, str] = {}
    concurrency: str = ""
    consistency: str = ""


class BulkGet(NamedTuple):
    """The parsed body of a bulk get."""

    keys: list[str]
    parallelism: int = 0
    metadata: Mapping[str, str] = {}


class Step(NamedTuple):
    """One operation of a transaction."""

    operation: str
    request: StateItem


def parse_items(body: bytes) -> list[StateItem]:
    """Parse the body of a save request into its items."""
    return [_item(fields) for fields in _read(body, _ITEMS, "an array of items") or ()]


def parse_lone_item(body: bytes, call: Call | None) -> StateItem | None:
    """Parse the body of a read or a delete, which may have its ETag and options where a save has them.

    The options may also be at the top level, as in `{"consistency": "strong"}`.

    Dapr ignores these bodies, so one that sets no option of `call` may hold anything, and gives None.
    """
    names = {name.casefold().rpartition(".")[2] for name in _given_names(body)}
    if call is Call.LIST and (name := min(names & _FILTERS, default="")):
        raise errors.malformed(f'"{name}" is not supported in the body: use ?{name}=')
    is_delete = call is Call.DELETE
    has_etag = is_delete and ("etags" in names or any(map(field_names.is_condition, names)))
    if not (has_etag or "consistency" in names or (is_delete and "concurrency" in names)):
        return None
    fields = _read(body, _lone_item, "an item")
    item = _item(fields)
    if has_etag and not item.etag:
        raise errors.malformed('the ETag in the body is misplaced: send {"etag": ...}, or the If-Match header')
    return item._replace(
        concurrency=_lone_option(fields, "concurrency", item.concurrency),
        consistency=_lone_option(fields, "consistency", item.consistency),
    )


def _lone_option(fields: Mapping[str, Any], name: str, in_options: str) -> str:
    """Return the option `name` from the top level of a body, or else its value `in_options`."""
    at_top = _text(fields, name)
    if at_top and in_options and at_top != in_options:
        raise errors.malformed(f"{name} is {at_top!r:.80}, but options.{name} is {in_options!r:.80}: send only one")
    return at_top or in_options


def _given_names(body: bytes) -> Iterator[str]:
    """Yield the names that `body` sets, at any depth but outside the values of items. It need not be JSON."""
    try:
        pending = [_read(body, partial(_any, decoder=_skip_decoder), "JSON")]
    except StateError:
        yield from _assigned_names(body.decode(errors="replace"))
        return
    while pending:
        part = pending.pop()
        if isinstance(part, list):
            pending += part
        elif isinstance(part, dict):
            for name, member in part.items():
                if member not in (None, "") and name.casefold() != "value":
                    yield name
                    pending.append(member)


def parse_bulk_get(body: bytes) -> BulkGet:
    """Parse the body of a bulk get request."""
    fields = _read(body, _BULK_GET, "an object with keys")
    keys = _field(fields, "keys", list, "an array of strings")
    if not all(isinstance(key, str) for key in keys):
        raise errors.malformed(f"keys must be an array of strings, not {keys!r:.80}")
    return BulkGet(keys, _field(fields, "parallelism", int, "an integer"), _metadata(fields))


def parse_transaction(body: bytes) -> list[Step]:
    """Parse the body of a transaction request into its operations."""
    fields = _read(body, _TRANSACTION, "an object with operations")
    _metadata(fields, field_names.TRANSACTION_METADATA)
    return [Step(_text(step, "operation"), _item(step.get("request") or {})) for step in fields.get("operations") or ()]


# -- fields


def _item(fields: dict[str, Any]) -> StateItem:
    concurrency = consistency = ""
    if options := _field(fields, "options", dict, "an object"):
        field_names.check(
            field_names.OPTIONS, (name for name in options if name.casefold() not in field_names.OPTIONS.names)
        )
        options = {name.casefold(): option for name, option in options.items()}
        concurrency = _text(options, "concurrency")
        consistency = _text(options, "consistency")
    _text(fields, "contenttype")  # only its type is checked
    return StateItem(
        _text(fields, "key"),
        fields.get("value", _NULL),
        _text(fields, "etag"),
        _metadata(fields),
        concurrency,
        consistency,
    )


def _metadata(fields: Mapping[str, Any], location: Location = field_names.METADATA) -> Mapping[str, str]:
    metadata = _field(fields, "metadata", dict, "an object of strings")
    for name, text in metadata.items():
        if not isinstance(text, str | None):
            raise errors.malformed(f"metadata values must be strings, but {name!r:.80} is {text!r:.80}")
    field_names.check(location, metadata)
    return {name: text or "" for name, text in metadata.items()}


def _text(fields: Mapping[str, Any], name: str) -> str:
    return _field(fields, name, str, "a string")


def _field[Field](fields: Mapping[str, Any], name: str, kind: type[Field], expected: str) -> Field:
    """Return the field `name`, which must have type `kind`, or that type's empty value if it is missing or null."""
    value = fields.get(name)
    if value is None:
        return kind()
    if type(value) is not kind:
        raise errors.malformed(f"{name} must be {expected}, not {value!r:.80}")
    return value


# -- JSON


def _read(body: bytes, read: Reader, expected: str) -> Any:
    """Parse the first JSON value of `body` with `read`. `expected` describes the value in error messages."""
    try:
        text = body.decode()
    except UnicodeDecodeError as error:
        raise errors.malformed(f"the body is not UTF-8: {error}") from error
    at = _skip(text, 0)
    if text[at : at + 1] == '"':
        text, at = _unwrap_string(text, at)
    if at == len(text):
        raise errors.malformed(f"the body is empty: send {expected}")
    return read(text, at)[0]


def _unwrap_string(text: str, at: int) -> tuple[str, int]:
    """Decode the JSON string at offset `at` of `text`.

    Return a tuple of the decoded string and the offset of its first character that is not whitespace.
    """
    inner, _ = _string(text, at)
    try:
        inner.encode()
    except UnicodeEncodeError as error:
        raise errors.malformed(f"the text in the body is not valid Unicode: {error.reason}") from error
    return inner, _skip(inner, 0)


def _skip(text: str, at: int) -> int:
    match = _space(text, at)
    return match.end() if match else at


def _syntax_error(text: str, at: int, expected: str) -> StateError:
    found = repr(text[at : at + 20]) if at < len(text) else "the end of the body"
    return errors.malformed(f"invalid JSON body: expected {expected} at character {at}, found {found}")


def _string(text: str, at: int) -> tuple[str, int]:
    if text[at : at + 1] != '"':
        raise _syntax_error(text, at, "a name in double quotes")
    return _any(text, at)


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


_decoder = json.JSONDecoder(parse_constant=_reject_constant)
_skip_decoder = json.JSONDecoder(parse_int=len, parse_float=len, parse_constant=_reject_constant)


def _any(text: str, at: int, decoder: json.JSONDecoder = _decoder) -> tuple[Any, int]:
    try:
        return decoder.raw_decode(text, at)
    except (ValueError, RecursionError) as error:
        raise errors.malformed(f"invalid JSON body: {error}") from error


def _value(text: str, at: int) -> tuple[RawJson, int]:
    try:
        return raw_json_at(text, at)
    except InvalidRequest as error:
        raise errors.malformed(f"a value cannot be stored: {error}") from error


def _array(text: str, at: int, element: Reader) -> tuple[list[Any] | None, int]:
    if text.startswith("null", at):
        return None, at + 4
    if text[at : at + 1] != "[":
        raise _syntax_error(text, at, "an array")
    elements: list[Any] = []
    at = _skip(text, at + 1)
    if text[at : at + 1] == "]":
        return elements, at + 1
    while True:
        read, at = element(text, at)
        elements.append(read)
        if len(elements) > ITEMS_MAX:
            raise errors.malformed(f"the body has more than {ITEMS_MAX} items: send several requests")
        delimiter = _delimiter(text, at)
        if delimiter is None or delimiter[1] == "}":
            raise _syntax_error(text, at, "',' or ']'")
        at = delimiter.end()
        if delimiter[1] == "]":
            return elements, at


def _object(text: str, at: int, location: Location, fields: Mapping[str, Reader]) -> tuple[dict[str, Any], int]:
    """Parse a JSON object. Return the members listed in `fields`, keyed by lower-case name, and the end offset."""
    if text.startswith("null", at):
        return {}, at + 4
    if text[at : at + 1] != "{":
        raise _syntax_error(text, at, "an object")
    members: dict[str, Any] = {}
    at = _skip(text, at + 1)
    if text[at : at + 1] == "}":
        return members, at + 1
    while True:
        plain = _plain_name(text, at)
        given, at = _name(text, at) if plain is None else (plain[1], plain.end())
        name = given
        read = fields.get(given)
        if read is None:
            name = given.casefold()
            read = fields.get(name)
        if read is None:
            field_names.check(location, (given,))
            ignored, at = _any(text, at, _skip_decoder)
            if name in ("options", "metadata") and isinstance(ignored, dict):
                _check_stray(ignored, location)
        else:
            members[name], at = read(text, at)
        delimiter = _delimiter(text, at)
        if delimiter is None or delimiter[1] == "]":
            raise _syntax_error(text, at, "',' or '}'")
        at = delimiter.end()
        if delimiter[1] == "}":
            return members, at


def _check_stray(options: dict[str, Any], location: Location) -> None:
    """Raise StateError if it matters that `options` are ignored, because `location` has no place for them."""
    names = [name for name, value in options.items() if value not in (None, "", "last-write", "eventual")]
    if location is not field_names.KEYS:  # a transaction is strong anyway
        names = [name for name in names if name != "consistency"]
    field_names.check(field_names.STRAY, names)


def _lone_item(text: str, at: int) -> tuple[dict[str, Any], int]:
    """Parse one item, which may be in an array."""
    if text[at] != "[":
        return _LONE_ITEM(text, at)
    items, at = _array(text, at, _LONE_ITEM)
    assert items is not None  # only `null` gives None
    if len(items) != 1:
        raise errors.malformed(f"the body has {len(items)} items, but this call takes one: send a request for each")
    return items[0], at


def _name(text: str, at: int) -> tuple[str, int]:
    """Parse a member name and its colon. Return the name and the offset of the member's value."""
    name, at = _string(text, at)
    at = _skip(text, at)
    if text[at : at + 1] != ":":
        raise _syntax_error(text, at, "':'")
    return name, _skip(text, at + 1)


_ITEM_FIELDS: dict[str, Reader] = {
    "key": _any, "value": _value, "etag": _any, "metadata": _any, "options": _any, "contenttype": _any,
}  # fmt: skip
_ITEM: Reader = partial(_object, location=field_names.ITEM, fields=_ITEM_FIELDS)
_LONE_ITEM: Reader = partial(
    _object, location=field_names.ITEM, fields={**_ITEM_FIELDS, "concurrency": _any, "consistency": _any}
)
_ITEMS: Reader = partial(_array, element=_ITEM)
_STEP: Reader = partial(_object, location=field_names.STEP, fields={"operation": _any, "request": _ITEM})
_TRANSACTION: Reader = partial(
    _object, location=field_names.TRANSACTION, fields={"operations": partial(_array, element=_STEP), "metadata": _any}
)
_BULK_GET: Reader = partial(
    _object, location=field_names.KEYS, fields={"keys": _any, "parallelism": _any, "metadata": _any}
)
