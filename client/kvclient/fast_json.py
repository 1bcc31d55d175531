"""The JSON that msgspec handles exactly as the standard `json` does, only several times as fast.

The standard library defines what is stored, how it is decoded and what is refused. Each function here either gives
that result or declines, and `content` then asks the standard library. No error of msgspec reaches a caller.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

NESTING_MAX: Final = 200
"""Maximum nesting depth of lists and dicts, which keeps the recursive parser below Python's default 1,000 frames."""
DECLINED: Final = object()
_DECIMAL_MIN: Final = 1e-4
_DECIMAL_MAX: Final = 1e15
"""Both libraries write a float between these bounds without an exponent. Their exponents differ: 1e+16 and 1e16."""

_encode: Final[Callable[[Any], bytes]] = msgspec.json.Encoder().encode
_decode: Final[Callable[[bytes], Any]] = msgspec.json.Decoder().decode


def encode(value: object) -> bytes:
    """Return the JSON text of `value` in UTF-8, or empty bytes to decline."""
    if not _is_plain(value, 0, is_written=True):
        return b""
    try:
        return _encode(value)
    except ValueError, OverflowError, RecursionError:  # a lone surrogate, or an integer with too many digits
        return b""


def decode(raw: bytes) -> Any:
    """Return the value of the JSON text `raw`, or `DECLINED`.

    Besides invalid text, msgspec declines NaN, floats beyond the range, lone surrogates and very long integers.
    """
    try:
        return _decode(raw)
    except msgspec.DecodeError, ValueError, RecursionError:
        return DECLINED


def is_storable(raw: bytes) -> bool:
    """Return True only if `raw` is JSON text that the client would store. False declines."""
    return is_shallow(decode(raw))


def is_shallow(decoded: object) -> bool:
    """Return whether `decoded` is a result of a JSON parser that is nested no deeper than `NESTING_MAX`."""
    return _is_plain(decoded, 0, is_written=False)


def _is_plain(value: Any, depth: int, is_written: bool) -> bool:
    """Return whether `value` has only the types of JSON, without subclasses, and is not nested too deeply."""
    kind: object = type(value)
    if kind is dict:
        if depth >= NESTING_MAX:
            return False
        members: dict[object, object] = value
        for key, member in members.items():
            if type(key) is not str:
                return False
            kind = type(member)
            if kind is not str and kind is not int and not _is_plain(member, depth + 1, is_written):
                return False
        return True
    if kind is list:
        if depth >= NESTING_MAX:
            return False
        elements: list[object] = value
        for element in elements:
            kind = type(element)
            if kind is not str and kind is not int and not _is_plain(element, depth + 1, is_written):
                return False
        return True
    if kind is float:
        number: float = value
        return not is_written or _DECIMAL_MIN <= abs(number) < _DECIMAL_MAX or number == 0.0
    return kind is str or kind is int or kind is bool or value is None
