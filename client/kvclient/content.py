"""Conversion between Python values and stored content (one tag byte, then the payload; see `wire.values`).

A stored value must read back equal, and any value that would not is rejected before it is sent. `bytes` and `bytearray`
read back as `bytes`. Everything else is stored as JSON:

- Accepted: `None`, `bool`, `int`, finite `float`, `str`, `list`, `dict` with `str` keys, and subclasses that compare
  equal to these (`IntEnum`, `OrderedDict`).
- Rejected: NaN and infinities, tuples (they would read back as lists), keys that are not `str` (they would read back as
  `str`), lone surrogates (not valid UTF-8), nesting deeper than `NESTING_MAX`, and all other types.

Integers of more than 4,300 digits are also rejected, because Python refuses the slow conversion to and from text. Such
integers in `RawJson`, or written by other clients, are preserved; only `Item.value` cannot decode them.

The standard `json` defines the results and the errors. `fast_json` computes the same results for the usual values.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any, NoReturn

from kvclient import fast_json
from kvclient.base_errors import InvalidRequest, KvError
from kvclient.fast_json import DECLINED
from kvclient.wire.values import TAG_BYTES, TAG_JSON

NESTING_MAX = fast_json.NESTING_MAX

_PLACE_CHARS_MAX = 200
_BYTES_PREFIX = bytes([TAG_BYTES])
_JSON_PREFIX = bytes([TAG_JSON])
_SCALARS = frozenset({str, int, float, bool, type(None)})

_to_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, check_circular=False, separators=(",", ":")).encode
_from_json = json.JSONDecoder().decode


class RawJson(str):
    """JSON text that is stored verbatim: `put("k", RawJson('{"a": 1.0}'))`.

    The text is validated (NaN and infinities are rejected), but number formatting, whitespace and key order are
    preserved. Readers get the decoded value from `Item.value` and the original text from `Item.text`.
    """

    __slots__ = ()


class _CheckedJson(RawJson):
    """JSON text that has already been validated, so `encode` does not parse it again."""

    __slots__ = ()


class _Unstorable(Exception):
    """A part of a value that JSON cannot hold. Only then is its place searched, so valid values pay nothing."""

    def __init__(self, part: object) -> None:
        self.part = part


def encode(value: Any) -> bytes:
    """Encode `value` as a tag byte and a payload. Raises InvalidRequest if it would not read back equal."""
    kind = type(value)
    if kind is bytes:
        return _BYTES_PREFIX + value  # type: ignore[no-any-return]
    if kind is _CheckedJson:
        return _JSON_PREFIX + _utf8(value)
    if text := fast_json.encode(value):
        return _JSON_PREFIX + text
    if kind not in _SCALARS:
        if isinstance(value, bytes | bytearray):
            return _BYTES_PREFIX + value
        if isinstance(value, RawJson):
            return _JSON_PREFIX + _checked_text(value)
        try:
            _check(value, 0)
        except _Unstorable as error:
            raise InvalidRequest(_describe_unstorable(value, error.part)) from None
    try:
        return _JSON_PREFIX + _to_json(value).encode()
    except UnicodeEncodeError as error:
        raise _invalid_unicode(error, _place(value, _has_surrogate)) from error
    except ValueError as error:
        place = _place(value, _is_unstorable_number) or " in the value"
        raise InvalidRequest(f"cannot serialize a number{place} as JSON: {error}; pass a str or None") from error


def decode(content: bytes) -> Any:
    """Decode stored content to a Python value.

    Raises KvError if the content has an unknown tag from a newer client, or is tagged as JSON but cannot be decoded.
    """
    if content[0] == TAG_BYTES:
        return content[1:]
    raw = payload(content)
    if (value := fast_json.decode(raw)) is not DECLINED:
        return value
    try:
        return _from_json(raw.decode())
    except (json.JSONDecodeError, UnicodeDecodeError, RecursionError) as error:
        raise _invalid_json(raw, error) from error
    except ValueError as error:
        raise KvError(f"the value contains an integer that is too large to decode ({error}); use Item.text") from error


def _invalid_json(raw: bytes, error: Exception) -> KvError:
    return KvError(f"the value is tagged as JSON but is invalid ({error}): {raw[:60]!r}; use Item.raw for its bytes")


def is_json(content: bytes) -> bool:
    """Return whether the tag byte of the encoded value `content` marks it as JSON."""
    return content[0] == TAG_JSON


def payload(content: bytes) -> bytes:
    """Return the stored bytes, or the JSON text in UTF-8. Raises KvError for an unknown tag from a newer client."""
    if content[0] not in (TAG_BYTES, TAG_JSON):
        raise KvError(f"the value has the unknown tag {content[0]}: it was written by a newer client")
    return content[1:]


def json_text(content: bytes) -> str | None:
    """Return the JSON text in `content`, or None if it is not tagged as JSON.

    Raises KvError if the payload is not valid UTF-8. The JSON syntax is not checked.
    """
    if content[0] != TAG_JSON:
        return None
    try:
        return content[1:].decode()
    except UnicodeDecodeError as error:
        raise _invalid_json(content[1:], error) from error


def is_valid_json(raw: bytes) -> bool:
    """Return whether this client would store `raw` as JSON text.

    The check is needed because nodes accept anything that a client tags as JSON. It does not raise, so that a malformed
    value affects only its own readers.
    """
    try:
        _check_text(raw)
    except UnicodeDecodeError, InvalidRequest:
        return False
    return True


def checked_json(raw: bytes) -> RawJson | None:
    """Return `raw` as validated JSON text, or None unless it `is_valid_json`."""
    return _CheckedJson(raw.decode()) if is_valid_json(raw) else None


def _utf8(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise _invalid_unicode(error) from error


def _invalid_unicode(error: UnicodeEncodeError, place: str = "") -> InvalidRequest:
    return InvalidRequest(
        f"a string{place or ' in the value'} is not valid Unicode: {error.reason};"
        f" remove or replace the character {error.object[error.start]!r}"
    )


def _check(value: Any, depth: int) -> None:
    """Raise _Unstorable for a type that a JSON round trip would change, and InvalidRequest for too deep a nesting."""
    if isinstance(value, dict):
        _check_depth(depth)
        for key, element in value.items():
            if not isinstance(key, str):
                raise _Unstorable(value)
            if type(element) not in _SCALARS:
                _check(element, depth + 1)
    elif isinstance(value, list):
        _check_depth(depth)
        for element in value:
            if type(element) not in _SCALARS:
                _check(element, depth + 1)
    elif isinstance(value, RawJson) or not isinstance(value, str | int | float | None):
        raise _Unstorable(value)


def _describe_unstorable(value: Any, part: object) -> str:
    """Return the error message for the `part` of `value` that `_check` has rejected."""
    place = _place(value, lambda each: each is part)
    if isinstance(part, dict):
        key = next(key for key in part if not isinstance(key, str))
        return f"cannot serialize the {type(key).__name__} key {key!r:.80}{place}: JSON object keys must be str"
    if isinstance(part, tuple):
        return f"cannot serialize the tuple {part!r:.80}{place}, which would read back as a list: pass a list"
    if isinstance(part, RawJson):
        return f"RawJson{place} cannot be nested in another value: pass the whole value as one RawJson"
    if part is value:
        remedy = "pass bytes or a JSON-compatible value"
    elif isinstance(part, bytes | bytearray | memoryview):
        remedy = "a list or dict is stored as JSON, which has no bytes; convert them to text, for example with `.hex()`"
    else:
        remedy = "convert it to a str, int, float, bool, list or dict"
    return f"cannot serialize type {type(part).__name__}{place}: {remedy}"


def _place(value: Any, is_wanted: Callable[[Any], bool]) -> str:
    """Return where the first wanted part of `value` is, such as " at value['tags'][0]", or "" for `value` itself."""
    subscripts = "".join(f"[{step!r:.80}]" for step in _path(value, is_wanted) or ())
    if len(subscripts) > _PLACE_CHARS_MAX:
        subscripts = f"{subscripts[: _PLACE_CHARS_MAX // 2]}...{subscripts[-_PLACE_CHARS_MAX // 2 :]}"
    return f" at value{subscripts}" if subscripts else ""


def _path(value: Any, is_wanted: Callable[[Any], bool]) -> list[object] | None:
    """Return the keys and indexes that lead to the first wanted part of `value`, or None if it has no such part.

    The order is that of `_check`, so the search ends before it can reach a circular reference.
    """
    if is_wanted(value):
        return []
    if isinstance(value, dict | list):
        for step, element in value.items() if isinstance(value, dict) else enumerate(value):
            if (rest := _path(element, is_wanted)) is not None:
                return [step, *rest]
    return None


def _has_surrogate(part: object) -> bool:
    """Return whether `part` is a string that UTF-8 cannot encode, or a dict with such a key."""
    texts = part if isinstance(part, dict) else [part]
    return any(isinstance(text, str) and re.search(r"[\ud800-\udfff]", text) for text in texts)


def _is_unstorable_number(part: object) -> bool:
    if isinstance(part, int | float):
        try:
            _to_json(part)
        except ValueError:
            return True
    return False


def _check_depth(depth: int) -> None:
    if depth >= NESTING_MAX:
        raise InvalidRequest(f"the value is nested deeper than {NESTING_MAX} levels, or contains a circular reference")


def _refuse_constant(name: str) -> NoReturn:
    raise InvalidRequest(f"the JSON text contains {name}, which is not valid JSON")


def _finite(text: str) -> float:
    number = float(text)
    if number - number != 0.0:
        raise InvalidRequest(f"the JSON text contains {text:.80}, which would be decoded as infinity")
    return number


# This decoder only validates. It does not convert integers, so they may have any size.
_validator = json.JSONDecoder(parse_int=len, parse_float=_finite, parse_constant=_refuse_constant)


def _checked_text(text: RawJson) -> bytes:
    try:
        raw = text.encode()
    except UnicodeEncodeError as error:
        _validate(text)  # an error of syntax comes first
        raise _invalid_unicode(error) from error
    _check_text(raw)
    return raw


def _check_text(raw: bytes) -> None:
    if not fast_json.is_storable(raw):
        _validate(raw.decode())


def _validate(text: str) -> None:
    try:
        _check(_validator.decode(text), 0)
    except json.JSONDecodeError as error:
        raise InvalidRequest(f"RawJson is not valid JSON: {error}") from error
    except RecursionError as error:
        raise InvalidRequest(f"the JSON text is nested deeper than {NESTING_MAX} levels") from error


def raw_json_at(text: str, at: int) -> tuple[RawJson, int]:
    """Return the verbatim text of the JSON value that starts at `text[at]`, and the index at which it ends.

    Use this to extract values from a larger JSON document. The result is validated, and is not parsed again when it is
    stored. Raises InvalidRequest.
    """
    try:
        value, end = _validator.raw_decode(text, at)
    except json.JSONDecodeError as error:
        raise InvalidRequest(f"it is not JSON: {error}") from error
    except RecursionError as error:
        raise InvalidRequest(f"the JSON text is nested deeper than {NESTING_MAX} levels") from error
    if not fast_json.is_shallow(value):
        _check(value, 0)
    return _CheckedJson(text[at:end]), end
