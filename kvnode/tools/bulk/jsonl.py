"""Convert values and items to and from text: command arguments, JSON Lines files and results on stdout.

An exported line imports back byte for byte. Each line is an object with "key" and exactly one of these fields:

    "value"     the stored JSON, verbatim; numbers are never parsed and reformatted
    "json"      the stored JSON as a string, if it has line breaks or surrounding whitespace
    "base64"    bytes, including a value that is tagged as JSON but is invalid
    "siblings"  concurrently written values, oldest first: a list of objects with one of the fields above

Optional fields are "store" and "expires_at" (a time, or null for never). A backup adds "created_at", a header line and
a summary line (see `archive`), and `kvnode scan --json` adds "etag"; an import ignores all of these. That command also
repeats the latest sibling as the line's own value.
"""

from __future__ import annotations

import base64
import binascii
import codecs
import json
import re
from collections.abc import Callable, Collection
from datetime import UTC, datetime, timedelta
from itertools import islice
from json.encoder import encode_basestring
from typing import IO, Any, NamedTuple

from kvclient import InvalidRequest, Item, RawJson, Ttl
from kvclient.content import NESTING_MAX, checked_json, is_valid_json, raw_json_at
from kvclient.internal import item_content, item_expires_ms
from kvclient.wire.values import TAG_JSON
from kvnode.tools.admin.output import as_json

CONTENTS = ("value", "json", "base64")
LINE_FIELDS = {"key", *CONTENTS, "siblings", "store", "expires_at", "created_at", "etag"}
BEGIN, END = "backup", "end_of_backup"
"""The field names that mark a backup's header line (`BEGIN`) and its final summary line (`END`)."""
INCOMPLETE = "incomplete"
"""The only field of the marker line that ends an interrupted export or preview."""
NEVER = 0
VALUE_BYTES_MAX = 64 << 20
"""The largest size of a value, in bytes, that a cluster can be configured to allow."""
_NAMES_SHOWN_MAX = 8
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_ZONE = re.compile(r" ?(?:UTC|GMT)$| ([+-][\d:]{2,5})$")
_MISREAD_TIME = re.compile(r"(?![\d-]+T\d{4})[^:]*-[\d.]+|[\d-]+\D\d\d[.,].*")
"""Matches the times 14-10 and 14.10, in which `fromisoformat` takes 10 for a UTC offset or a fraction of a second."""
_PLAIN_TEXT = r'"([^"\\\x00-\x1f]*+)"'
_usual_head = re.compile(rf'\{{(?:"store": ?{_PLAIN_TEXT}, ?)?"key": ?{_PLAIN_TEXT}, ?"(value|base64)": ?').match
_usual_tail = re.compile(rf'(, ?"expires_at": ?null)?(?:,"created_at":{_PLAIN_TEXT})?\}}\r?\n?').fullmatch
_LF, _CR, _SPACE = b"\n\r "
_space = re.compile(r"[ \t\n\r]*").match


class Line(NamedTuple):
    """A parsed import line: a key and the value to store under it."""

    key: str
    value: bytes | RawJson
    store: str = ""
    """The store that the line names. Empty means the import's default store."""
    expires_ms: int | None = None
    """Expiry time in milliseconds since 1970, or the constant `NEVER`. None means that `ttl` applies."""
    older: tuple[bytes | RawJson, ...] = ()
    """Older siblings of the value, oldest first."""
    lost_expiry: str = ""
    """A description of an expiry that the source has and the line cannot keep, such as an etcd lease."""
    ttl: Ttl | None = None
    """The TTL of a line without `expires_ms`. None means the store's."""

    @property
    def size(self) -> int:
        """The stored bytes of the line's value, and of its older siblings (concurrent values) if it has any."""
        return sum(map(_stored_bytes, (*self.older, self.value))) if self.older else _stored_bytes(self.value)


def _stored_bytes(value: bytes | str) -> int:
    if isinstance(value, bytes):
        return len(value)
    if not isinstance(value, RawJson):  # text is stored as a JSON string
        value = encode_basestring(value)
    return len(value) if value.isascii() else len(value.encode(errors="replace"))


def parse_value(text: str, kind: str | None = None) -> Any:
    """Convert a VALUE argument to the value to store.

    `kind` forces "json", "text" or "bytes". Without it, the value is JSON if it parses and text otherwise. Raises
    InvalidRequest if `kind` is "json" and the text does not parse.
    """
    if kind == "bytes":
        return text.encode("utf-8", "surrogateescape")
    if kind == "text":
        return text
    try:
        json.loads(text, parse_int=len, parse_float=len, parse_constant=_reject_constant)
    except (ValueError, RecursionError) as error:
        if isinstance(error, RecursionError) and text.rstrip().endswith(("]", "}")):
            raise InvalidRequest(f"the JSON text is nested deeper than {NESTING_MAX} levels") from error
        if kind == "json":
            raise InvalidRequest(f"the value is not JSON: {error}") from error
        return text
    return RawJson(text)


def read_value(file: IO[bytes]) -> bytes:
    """Read a whole file as one value. Raises InvalidRequest if no cluster could store it."""
    data = file.read(VALUE_BYTES_MAX + 1)
    if len(data) > VALUE_BYTES_MAX:
        raise InvalidRequest(f"the value is too large: more than {VALUE_BYTES_MAX:,} bytes, the limit of any cluster")
    return data


def parse_value_bytes(data: bytes, kind: str | None = None, bytes_max: int = VALUE_BYTES_MAX) -> Any:
    """Convert file content to the value to store: bytes, unless `kind` is "json" or "text".

    Text must be UTF-8, and its byte order mark is not stored. Raises InvalidRequest.
    """
    if kind in (None, "bytes"):
        return data
    size = len(data.removeprefix(codecs.BOM_UTF8))
    if size > bytes_max:  # parsing would take many times the size in memory
        raise InvalidRequest(f"the value is too large: {size:,} bytes, limit {bytes_max:,}")
    try:
        return parse_value(data.decode("utf-8-sig"), kind)
    except UnicodeDecodeError as error:
        raise InvalidRequest(
            f"the value is not UTF-8 text: {error.reason} at byte {error.start}; save it as UTF-8, or store it"
            " unchanged with --as bytes"
        ) from error


def parse_untyped(data: bytes, kind: str | None, bytes_max: int, note: Callable[[str], None]) -> Any:
    """Convert imported bytes that have no type, such as a CSV cell, to the value to store.

    `kind` selects the type: "json", "text" or "bytes" (the default). The callback `note` receives a message if the
    conversion changes the data, for example by removing a byte order mark.
    """
    if kind == "json" and not data:  # an empty cell, or a folder in Consul
        note("some values are empty, and are stored as null")
        return RawJson("null")
    if kind in ("json", "text") and data.startswith(codecs.BOM_UTF8):
        note("some values start with a byte order mark, which is removed; --as bytes keeps it")
    return parse_value_bytes(data, kind, bytes_max)


def compact(value: object) -> RawJson:
    """Return the JSON text of a value, without spaces."""
    return RawJson(json.dumps(value, ensure_ascii=False, separators=(",", ":")))


def _reject_constant(name: str) -> None:
    raise ValueError(f"{name} is not JSON")


def parse(raw: bytes) -> Line | None:
    """Parse one import line. Return None for a blank line or a backup's header or summary. Raises InvalidRequest."""
    return parse_usual(raw) or (parse_line(*parse_fields(raw)) if raw.strip() else None)


def parse_usual(raw: bytes) -> Line | None:
    """Parse an import line by a fast path, or return None if it needs the general parser.

    The fast path accepts only valid lines that have the exact layout of an export or a backup, and no expiry time. It
    is several times faster than `parse_fields` and `parse_line`.
    """
    try:
        text = raw.decode()
        if (head := _usual_head(text)) is None:
            return None
        store, key, field = head.groups("")
        written, end = raw_json_at(text, head.end())
        if (tail := _usual_tail(text, end)) is None or (field == "base64" and written[0] != '"'):
            return None
        value = written if field == "value" else base64.b64decode(written[1:-1], validate=True)
    except ValueError:  # includes InvalidRequest; the general parser reports the error
        return None
    return Line(key, value, store, NEVER if tail[1] else None)


def parse_line(fields: dict[str, Any], text: str, advice: str = "") -> Line | None:
    """Convert a decoded JSON line to a `Line`. Return None for a backup's header or summary line.

    `fields` is the decoded object, and `text` is its source. `advice` is appended to the error for an object that has
    no key and value.
    """
    if len(fields) == 1 and (BEGIN in fields or END in fields):
        return None
    _check_fields(fields, advice)
    *older, value = _parse_siblings(fields, text) if "siblings" in fields else [parse_content(fields, text)]
    if "siblings" in fields and not fields.keys().isdisjoint(CONTENTS):
        _check_latest(parse_content(fields, text), value)
    return Line(fields["key"], value, fields.get("store", ""), parse_expiry(fields), tuple(older))


def parse_fields(raw: bytes) -> tuple[dict[str, Any], str]:
    """Parse a line as a JSON object. Return its fields and the decoded line. Raises InvalidRequest."""
    try:
        text = raw.decode("utf-8-sig")  # some editors start a file with a byte order mark
    except UnicodeDecodeError as error:
        raise InvalidRequest(f"not UTF-8: {error.reason} at byte {error.start}; save the file as UTF-8") from error
    try:
        fields = json.loads(text, parse_int=_truncated_int, parse_constant=_reject_constant)
    except json.JSONDecodeError as error:  # its own message would always report line 1
        raise InvalidRequest(f"not a JSON object: {error.msg} at character {error.pos + 1}") from error
    except RecursionError as error:
        raise InvalidRequest(f"not a JSON object: nested deeper than {NESTING_MAX} levels") from error
    except ValueError as error:
        raise InvalidRequest(f"not a JSON object: {error}") from error
    if not isinstance(fields, dict):
        raise InvalidRequest(f'a line must be {{"key": ..., "value": ...}}, not {type(fields).__name__}')
    return fields, text


def _truncated_int(digits: str) -> int:
    """Parse only the first 20 characters of a JSON integer, because Python refuses to convert very long ones.

    Stored values are not affected, because they are copied from the original text.
    """
    return int(digits[:20])


def _check_fields(fields: dict[str, Any], advice: str) -> None:
    if INCOMPLETE in fields:
        raise InvalidRequest(f"the export is incomplete ({fields[INCOMPLETE]!s:.200}); run the export again")
    contents = sum(name in fields for name in CONTENTS)
    is_known = LINE_FIELDS.issuperset(fields) and (contents == 1 or (contents == 0 and "siblings" in fields))
    if not is_known or not isinstance(fields.get("store", ""), str) or "key" not in fields:
        is_entry = "key" in fields and not fields.keys().isdisjoint((*CONTENTS, "siblings"))
        hint = "" if is_entry else advice
        raise InvalidRequest(
            'a line must have "key" (text) and "value" (or "json", "base64" or "siblings"), may have "store" (text) and'
            f' "expires_at", and nothing else; it has {field_names(fields)}{hint}'
        )
    if not isinstance(key := fields["key"], str):
        found = "a number; put it in quotes" if type(key) in (int, float) else f"{json.dumps(key):.40}"
        raise InvalidRequest(f'"key" must be a string, not {found}')


def field_names(names: Collection[str]) -> str:
    """List the first few names of fields or columns, for an error message."""
    shown = ", ".join(as_json(name[:40]) for name in islice(names, _NAMES_SHOWN_MAX)) or "no fields"
    return shown + (f" and {len(names) - _NAMES_SHOWN_MAX:,} more" if len(names) > _NAMES_SHOWN_MAX else "")


def _parse_siblings(fields: dict[str, Any], text: str) -> list[bytes | RawJson]:
    siblings = fields["siblings"]
    are_contents = isinstance(siblings, list) and all(
        isinstance(each, dict) and len(each) == 1 and not each.keys().isdisjoint(CONTENTS) for each in siblings
    )
    if not siblings or not are_contents:
        raise InvalidRequest('"siblings" must be a list of {"value": ...}, {"json": ...} or {"base64": ...}')
    written = _raw_member(text, "siblings")
    at = 0
    found = []
    for each in siblings:
        own, at = raw_json_at(written, written.index("{", at))
        found.append(parse_content(each, own))
    return found


def _check_latest(own: bytes | RawJson, latest: bytes | RawJson) -> None:
    """Refuse a line whose own value was edited, because only its siblings are stored."""
    shown = [each if isinstance(each, bytes) else _on_one_line(each).strip() for each in (own, latest)]
    if shown[0] != shown[1]:
        raise InvalidRequest('the line\'s value differs from the last of its "siblings"; remove one of the two fields')


def parse_content(fields: dict[str, Any], text: str) -> bytes | RawJson:
    """Return the value to store, from the field "value", "json" or "base64". `text` is the JSON source of `fields`."""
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
    return raw_json_at(members(text)[member], 0)[0]


def members(text: str) -> dict[str, str]:
    """Return the verbatim JSON of each member by its name. `text` must be a valid JSON object with a member."""
    found = {}
    at = text.index("{")
    while text[at] != "}":
        name, at = _skimming.raw_decode(text, _after_space(text, at + 1))
        start = _after_space(text, _after_space(text, at) + 1)
        _, end = _skimming.raw_decode(text, start)
        found[name], at = text[start:end], _after_space(text, end)  # the last duplicate wins, as in `json.loads`
    return found


_skimming = json.JSONDecoder(parse_int=len)


def _after_space(text: str, at: int) -> int:
    match = _space(text, at)
    return match.end() if match else at


def parse_time(text: str) -> datetime:
    """Parse an ISO 8601 time that ends in a UTC offset, "Z" or "UTC". Raises ValueError."""
    text = _ZONE.sub(lambda zone: zone[1] or "Z", text.strip().upper())
    time = datetime.fromisoformat(text)
    if time.tzinfo is None or _MISREAD_TIME.fullmatch(text):
        raise ValueError("the time is ambiguous")
    return time


def parse_time_ms(text: str) -> int:
    """Return the time of `parse_time` in milliseconds since 1970, and at least 1. Raises ValueError."""
    return max(1, (parse_time(text) - _EPOCH) // _MS)


def parse_expiry(fields: dict[str, Any]) -> int | None:
    """Return the field "expires_at" in milliseconds since 1970, `NEVER` if it is null, or None if it is missing.

    Raises InvalidRequest if it is not a valid time.
    """
    if "expires_at" not in fields:
        return None
    value = fields["expires_at"]
    if value is None:
        return NEVER
    try:
        return parse_time_ms(str(value))
    except ValueError as error:
        raise InvalidRequest(
            f'"expires_at" must be a time like "2030-12-31T23:59:59+00:00", or null, not {value!r:.80}'
        ) from error


def dump(item: Item, text: RawJson | None, *, store: str = "", explicit_expiry: bool = False) -> str:
    """Format an item as an export line, without the newline. `parse` reverses this exactly.

    `text` must be `json_text(item)`. The "store" field is omitted if `store` is empty. With `explicit_expiry`, a value
    that never expires gets `"expires_at":null`.
    """
    head = f'"store":{as_json(store)},' if store else ""
    expires = item.expires_at
    expiry = (
        f',"expires_at":{as_json(expires.isoformat()) if expires else "null"}' if expires or explicit_expiry else ""
    )
    siblings = item.apart()
    content = _content(item, text) if len(siblings) < 2 else f'"siblings":[{",".join(map(_sibling, siblings))}]'
    return f'{{{head}"key":{as_json(item.key)},{content}{expiry}}}'


def dump_all(store: str, items: list[Item]) -> list[bytes]:
    """Format each item as a UTF-8 line of an export, always including the fields "store" and "expires_at".

    This is a faster form of `dump` that copies most JSON values without decoding them. A property test checks that the
    two give the same result.
    """
    head = f'{{"store":{as_json(store)},"key":'.encode()
    lines = []
    for item in items:
        content = item_content(item)
        if content and content[0] == TAG_JSON and not item.state and _is_inline_json(raw := content[1:]):
            expires = item.expires_at if item_expires_ms(item) else None
            expiry = b'"%b"' % expires.isoformat().encode() if expires else b"null"
            key = encode_basestring(item.key).encode()
            lines.append(b'%b%b,"value":%b,"expires_at":%b}' % (head, key, raw, expiry))
        else:
            lines.append(dump(item, json_text(item), store=store, explicit_expiry=True).encode())
    return lines


def _is_inline_json(raw: bytes) -> bool:
    """Return whether `raw` is valid JSON that can be copied into one line."""
    return is_valid_json(raw) and raw[0] > _SPACE and raw[-1] > _SPACE and _LF not in raw and _CR not in raw


def _sibling(item: Item) -> str:
    return f"{{{_content(item, json_text(item))}}}"


def _content(item: Item, text: RawJson | None) -> str:
    if text is None:
        return f'"base64":"{_base64(item)}"'
    if text == text.strip() and "\n" not in text and "\r" not in text:
        return f'"value":{text}'
    return f'"json":{as_json(text)}'


def json_text(item: Item) -> RawJson | None:
    """Return an item's JSON text, or None if it holds bytes or is tagged as JSON but invalid."""
    return checked_json(item.raw) if item.is_json else None


def _base64(item: Item) -> str:
    return base64.b64encode(item.raw).decode("ascii")


def dump_value(item: Item) -> str:
    """Format an item's value for display: JSON on one line, or bytes as "base64:..."."""
    text = json_text(item)
    return f"base64:{_base64(item)}" if text is None else _on_one_line(text)


def value_text(item: Item) -> str:
    """Return an item's value as JSON text on one line. Raises KvError if the stored JSON is invalid."""
    text = json_text(item)
    return as_json(item.value) if text is None else _on_one_line(text)


def _on_one_line(text: str) -> str:
    """Replace line breaks with spaces. This is safe because valid JSON has them only between tokens."""
    return text.replace("\r", " ").replace("\n", " ")


def item_json(item: Item) -> str:
    """Format an item as one JSON object with key, value (or base64), etag, created_at and expires_at.

    Of several siblings, the value is the latest, and a further field lists them all.
    """
    text = json_text(item)
    created = item.created_at
    expires = item.expires_at
    content = f'"base64":"{_base64(item)}"' if text is None else f'"value":{_on_one_line(text)}'
    if len(siblings := item.apart()) > 1:
        content += f',"siblings":[{",".join(map(_sibling, siblings))}]'
    rest = {
        "etag": item.etag,
        "created_at": created.isoformat() if created else None,
        "expires_at": expires.isoformat() if expires else None,
    }
    return f'{{"key":{as_json(item.key)},{content},{as_json(rest)[1:]}'
