"""Values and items as text: arguments of commands, lines of JSON Lines files, results on stdout.

Decides: what VALUE on a command line stores, and how an item stands in a line, so that an import gives it back as it
was.  Leaves to others: which Python values can be stored at all (`kvclient.content`).

A line is an object of one of these, with its key:

    "value"     JSON as it is stored: no number is read and written again
    "json"      the same as a string, where it has line breaks, or spaces around it
    "base64"    bytes; also what only says that it is JSON
    "siblings"  a list of objects with one of these each, the latest last: what clients have written at the same time

and, where there is something to say, "store" and "expires_at": a time, or null for never.  A backup adds
"created_at", and a first and a last line of its own (`archive`): an import passes over these.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from kvclient import Item, RawJson
from kvclient.content import checked_json, raw_json_at
from kvclient.errors import InvalidRequest
from kvnode.admin.output import as_json

CONTENTS = ("value", "json", "base64")
LINE_FIELDS = {"key", *CONTENTS, "siblings", "store", "expires_at", "created_at"}
BEGIN, END = "backup", "end_of_backup"
"""The only field of a backup's first line, and of its last."""
INCOMPLETE = "incomplete"
"""The only field of the last line of an export that was interrupted."""
NEVER = 0
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_space = re.compile(r"[ \t\n\r]*").match


class Line(NamedTuple):
    """One line of an import: what is to be stored under which key."""

    key: str
    value: bytes | RawJson
    store: str = ""
    """Empty: the one that the import is for."""
    expires_ms: int | None = None
    """Milliseconds since 1970, or NEVER; None: as the store has it."""
    older: tuple[bytes | RawJson, ...] = ()
    """The siblings of the value, the oldest first."""


def parse_value(text: str, kind: str | None = None) -> Any:
    """Return what to store for VALUE: JSON if it parses (or `kind` is "json"), otherwise the text, or its bytes.

    Raises InvalidRequest if it is not what `kind` says.
    """
    if kind == "bytes":
        return text.encode("utf-8", "surrogateescape")
    if kind == "text":
        return text
    try:
        json.loads(text, parse_int=len, parse_float=len, parse_constant=_reject_constant)
    except (ValueError, RecursionError) as error:
        if kind == "json":
            raise InvalidRequest(f"the value is not JSON: {error}") from error
        return text
    return RawJson(text)


def parse_value_bytes(data: bytes, kind: str | None = None) -> Any:
    """Return what to store for the content of a file: its bytes, unless `kind` says json or text."""
    if kind in (None, "bytes"):
        return data
    try:
        return parse_value(data.decode("utf-8"), kind)
    except UnicodeDecodeError as error:
        raise InvalidRequest(f"the value is not UTF-8 text: {error.reason} at byte {error.start}") from error


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


def parse(raw: bytes) -> Line | None:
    """Return what a line of an import says; None if it is about no key.  Raises InvalidRequest."""
    if not raw.strip():
        return None
    fields, text = parse_fields(raw)
    if len(fields) == 1 and (BEGIN in fields or END in fields):
        return None
    _check_fields(fields)
    *older, value = _parse_siblings(fields, text) if "siblings" in fields else [parse_content(fields, text)]
    return Line(fields["key"], value, fields.get("store", ""), _parse_expiry(fields), tuple(older))


def parse_fields(raw: bytes) -> tuple[dict[str, Any], str]:
    """Return the fields of a line, and the text where values stand as they are.  Raises InvalidRequest."""
    try:
        text = raw.decode("utf-8-sig")  # some editors begin a file with a byte order mark
    except UnicodeDecodeError as error:
        raise InvalidRequest(f"not UTF-8: {error.reason} at byte {error.start}; save the file as UTF-8") from error
    try:
        fields = json.loads(text, parse_int=_truncated_int, parse_constant=_reject_constant)
    except json.JSONDecodeError as error:  # its own text counts lines, and there is one
        raise InvalidRequest(f"not a JSON object: {error.msg} at character {error.pos + 1}") from error
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"not a JSON object: {error}") from error
    if not isinstance(fields, dict):
        raise InvalidRequest(f'a line must be {{"key": ..., "value": ...}}, not {type(fields).__name__}')
    return fields, text


def _truncated_int(digits: str) -> int:
    """Return an integer that is no value: none that is one need have so few digits."""
    return int(digits[:18])


def _check_fields(fields: dict[str, Any]) -> None:
    if INCOMPLETE in fields:
        raise InvalidRequest(f"the export is incomplete ({fields[INCOMPLETE]}); run the export again")
    is_known = LINE_FIELDS.issuperset(fields) and sum(name in fields for name in (*CONTENTS, "siblings")) == 1
    if not is_known or not isinstance(fields.get("key"), str) or not isinstance(fields.get("store", ""), str):
        names = ", ".join(map(json.dumps, fields)) or "no fields"
        raise InvalidRequest(
            'a line must have "key" (text) and "value" (or "json", "base64" or "siblings"), may have "store" (text) and'
            f' "expires_at", and nothing else; it has {names}'
        )


def _parse_siblings(fields: dict[str, Any], text: str) -> list[bytes | RawJson]:
    siblings = fields["siblings"]
    are_contents = isinstance(siblings, list) and all(
        isinstance(each, dict) and len(each) == 1 and not each.keys().isdisjoint(CONTENTS) for each in siblings
    )
    if not siblings or not are_contents:
        raise InvalidRequest('"siblings" must be a list of {"value": ...}, {"json": ...} or {"base64": ...}')
    written, at, found = _raw_member(text, "siblings"), 0, []
    for each in siblings:
        own, at = raw_json_at(written, written.index("{", at))
        found.append(parse_content(each, own))
    return found


def parse_content(fields: dict[str, Any], text: str) -> bytes | RawJson:
    """Return what is to be stored for fields that have one of CONTENTS; `text` is what they stand in."""
    if "value" in fields:
        return _raw_member(text, "value")
    if "json" in fields:
        if not isinstance(fields["json"], str):
            raise InvalidRequest('"json" must be a string that contains JSON; use "value" for inline JSON')
        return RawJson(fields["json"])
    try:
        return base64.b64decode(fields["base64"], validate=True)
    except (TypeError, ValueError, binascii.Error) as error:
        raise InvalidRequest(f'"base64" is not valid base64: {error}') from error


def _raw_member(text: str, member: str) -> RawJson:
    """Return a member as it is written, of what is known to be an object that has it."""
    found, at = RawJson(), text.index("{") + 1
    while True:
        name, at = _skimming.raw_decode(text, _after_space(text, at))
        at = _after_space(text, _after_space(text, at) + 1)
        if name == member:  # the last one counts, as everywhere
            found, at = raw_json_at(text, at)
        else:
            _, at = _skimming.raw_decode(text, at)
        at = _after_space(text, at)
        if text[at] == "}":
            return found
        at += 1


_skimming = json.JSONDecoder(parse_int=len)


def _after_space(text: str, at: int) -> int:
    match = _space(text, at)
    return match.end() if match else at


def _parse_expiry(fields: dict[str, Any]) -> int | None:
    if "expires_at" not in fields:
        return None
    value = fields["expires_at"]
    if value is None:
        return NEVER
    try:
        return max(1, (datetime.fromisoformat(value) - _EPOCH) // _MS)
    except (TypeError, ValueError) as error:  # also a time without its offset
        raise InvalidRequest(
            f'"expires_at" must be a time like "2030-12-31T23:59:59+00:00", or null, not {value!r:.80}'
        ) from error


def dump(item: Item, text: RawJson | None, *, store: str = "", explicit_expiry: bool = False) -> str:
    """Return an item as a line of an export, without the line break; `parse` reads it back as it was.

    `text` is its `json_of`; `store` is named unless it is empty; `says_never`: also say of a value that it does not
    expire.
    """
    head = f'"store":{as_json(store)},' if store else ""
    expires = item.expires_at
    expiry = (
        f',"expires_at":{as_json(expires.isoformat()) if expires else "null"}' if expires or explicit_expiry else ""
    )
    siblings = item.apart()
    content = _content(item, text) if len(siblings) < 2 else f'"siblings":[{",".join(map(_sibling, siblings))}]'
    return f'{{{head}"key":{as_json(item.key)},{content}{expiry}}}'


def _sibling(item: Item) -> str:
    return f"{{{_content(item, json_text(item))}}}"


def _content(item: Item, text: RawJson | None) -> str:
    if text is None:
        return f'"base64":"{_base64(item)}"'
    if text == text.strip() and "\n" not in text and "\r" not in text:
        return f'"value":{text}'
    return f'"json":{as_json(text)}'


def json_text(item: Item) -> RawJson | None:
    """Return the JSON text of an item; None for bytes, and for what another client only marked as JSON."""
    return checked_json(item.raw) if item.is_json else None


def _base64(item: Item) -> str:
    return base64.b64encode(item.raw).decode("ascii")


def dump_value(item: Item) -> str:
    """Return an item's value for people: JSON on one line, or base64 of bytes, marked as that."""
    text = json_text(item)
    return f"base64:{_base64(item)}" if text is None else _on_one_line(text)


def value_text(item: Item) -> str:
    """Return the JSON of an item on one line.  Raises KvError if it is none."""
    text = json_text(item)
    return as_json(item.value) if text is None else _on_one_line(text)


def _on_one_line(text: str) -> str:
    """Return the same JSON without line breaks, which stand between its parts only."""
    return text.replace("\r", " ").replace("\n", " ")


def item_json(item: Item) -> str:
    """Return an item as one JSON object: key, value (or base64 of its bytes), etag, created_at, expires_at."""
    text, created, expires = json_text(item), item.created_at, item.expires_at
    content = f'"base64":"{_base64(item)}"' if text is None else f'"value":{_on_one_line(text)}'
    rest = {
        "etag": item.etag,
        "created_at": created.isoformat() if created else None,
        "expires_at": expires.isoformat() if expires else None,
    }
    return f'{{"key":{as_json(item.key)},{content},{as_json(rest)[1:]}'
