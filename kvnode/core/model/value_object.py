"""A base class for small value objects: like a named tuple, but faster when compiled with mypyc.

Speed matters because every request creates dozens of these objects. With seven fields, compiled code constructs one 8
times as fast as a named tuple, and reads a field 40 times as fast. Treat instances as immutable; `_replace` returns a
modified copy.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar, Self


class ValueObject:
    """A base class that provides equality, hashing, iteration and `repr`.

    A subclass must list its fields in `__match_args__`, in the order of its constructor's arguments.
    """

    __slots__ = ()
    __match_args__: ClassVar[tuple[str, ...]] = ()

    def _replace(self, **changes: Any) -> Self:
        """Return a copy with the given fields replaced."""
        return type(self)(**{name: getattr(self, name) for name in self.__match_args__} | changes)

    def __iter__(self) -> Iterator[Any]:
        return iter([getattr(self, name) for name in self.__match_args__])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ValueObject) and type(self) is type(other) and list(self) == list(other)

    def __hash__(self) -> int:
        return hash(tuple(self))

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={getattr(self, name)!r}" for name in self.__match_args__)
        return f"{type(self).__name__}({fields})"
