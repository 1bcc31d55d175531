"""Finds what a model instance loses in JSON, by comparing it with the instance that is read back."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping, Set
from datetime import datetime
from math import isfinite, isnan
from typing import Any, Final, NamedTuple

MASK: Final = "**********"
"""What pydantic serializes instead of a secret."""
_MISSING: Final = object()
_SCALARS: Final = frozenset((str, int, bool, bytes, type(None)))


class Change(NamedTuple):
    """One difference between a value that is written and the value that is read back from its JSON."""

    path: str
    written: Any
    read: Any

    @property
    def is_masked_secret(self) -> bool:
        """Whether a secret was replaced by its mask."""
        if not hasattr(self.written, "get_secret_value"):
            return False
        read = self.read.get_secret_value() if hasattr(self.read, "get_secret_value") else self.read
        return is_equal(read, MASK.encode() if isinstance(read, bytes) else MASK)

    @property
    def is_lost_number(self) -> bool:
        """Whether JSON has turned an infinity or a NaN into null."""
        return isinstance(self.written, float) and not isfinite(self.written) and self.read is None


def is_equal(written: Any, read: Any) -> bool:
    """Return whether the values are equal. Return False if `==` gives no single answer, as with NumPy arrays."""
    try:
        return bool(written == read)
    except TypeError, ValueError:
        return False


def changes(written: Any, read: Any, path: str = "value") -> Iterator[Change]:
    """Yield each difference between a written value and what was read back.

    Objects are compared by their fields, because a class need not define equality.
    """
    if type(written) in _SCALARS:
        if not is_equal(written, read):
            yield Change(path, written, read)
    elif (parts := _parts(written)) is not None and (read_parts := _parts(read)) is not None:
        if not _is_same_kind(written, read):
            yield Change(path, written, read)
        for (name, part), other in zip(parts.items(), _counterparts(parts, read_parts), strict=True):
            inner = f"{path}[{name!r}]" if isinstance(written, Mapping | list | tuple | deque) else f"{path}.{name}"
            yield from [Change(inner, part, other)] if other is _MISSING else changes(part, other, inner)
    elif isinstance(written, Set) and isinstance(read, Set | list):
        yield from _set_changes(written, read, path)
    elif isinstance(written, datetime) and isinstance(read, datetime):
        # In the hour that a zone repeats or skips, `==` is False for every time of another zone (PEP 495).
        if not (is_equal(written, read) or written.isoformat() == read.isoformat()):
            yield Change(path, written, read)
    elif not (is_equal(written, read) or _is_nan(written, read) or _lacks_equality(written, read)):
        yield Change(path, written, read)


def _parts(value: Any) -> Mapping[Any, Any] | None:
    """Return the fields, entries or elements of `value` by name or index, or None for a scalar or a set."""
    kind = type(value)
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__]
    elif hasattr(kind, "model_fields"):
        names = [*kind.model_fields, *(value.model_extra or ())]
    elif hasattr(kind, "__struct_fields__"):
        names = kind.__struct_fields__
    else:
        return None
    return {name: getattr(value, name, None) for name in names}


def _counterparts(parts: Mapping[Any, Any], read: Mapping[Any, Any]) -> Iterator[Any]:
    """Look up each key of `parts` in the mapping `read`, and yield the value found or `_MISSING`.

    A key is also looked up as a string, because JSON turns all keys into strings.
    """
    return (read[name] if name in read else read.get(str(name), _MISSING) for name in parts)


def _is_same_kind(written: Any, read: Any) -> bool:
    if isinstance(written, Mapping) and isinstance(read, Mapping):
        return written.keys() == read.keys()
    if isinstance(written, list | tuple | deque):
        return isinstance(written, type(read)) and len(written) == len(read)
    return type(written) is type(read)


def _set_changes(written: Set[Any], read: Set[Any] | list[Any], path: str) -> Iterator[Change]:
    """Yield the differences between the set `written` and what was read back from its JSON.

    Set elements have no position, so each missing element is compared with an arbitrary element that has appeared.
    """
    if isinstance(read, list):  # an untyped field, which has kept the order of iteration
        yield Change(path, written, read)
        yield from changes(list(written), read, path)
        return
    appeared = next(iter(read - written), None)
    for element in written - read:
        yield from changes(element, appeared, f"{path}[...]")


def _is_nan(*values: Any) -> bool:
    return all(isinstance(value, float) and isnan(value) for value in values)


def _lacks_equality(written: Any, read: Any) -> bool:
    return type(written) is type(read) and not any("__eq__" in vars(cls) for cls in type(written).__mro__[:-1])
