"""A set of byte strings, stored as sorted, disjoint, half-open ranges."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final

_OUTSIDE: Final = 0
_INSIDE: Final = 1
"""The parity of a string's position among the bounds, which says whether it is in a range."""


class RangeSet:
    """Ranges [start, end) of byte strings. Ranges that overlap or touch are merged."""

    __slots__ = ("_bounds",)

    def __init__(self) -> None:
        self._bounds: list[bytes] = []
        """The start and end of every range, in one strictly increasing list: starts at even positions, ends at odd."""

    def __len__(self) -> int:
        """Return the number of ranges."""
        return len(self._bounds) // 2

    def end_of(self, key: bytes) -> bytes:
        """Return the end of the range that contains `key`, or empty bytes if there is none."""
        at = bisect_right(self._bounds, key)
        return self._bounds[at] if at & 1 else b""

    def start_below(self, end: bytes) -> bytes:
        """Return the start of the range for which `range start < end <= range end`, or empty bytes if there is none."""
        at = bisect_left(self._bounds, end)
        return self._bounds[at - 1] if at & 1 else b""

    def touches(self, start: bytes, end: bytes) -> bool:
        """Return whether [start, end) overlaps or adjoins a range."""
        low = bisect_left(self._bounds, start)
        return bool(low & 1) or low != bisect_right(self._bounds, end)

    def add(self, start: bytes, end: bytes) -> None:
        """Add the range [start, end)."""
        self._flip(start, end, _OUTSIDE)

    def discard(self, key: bytes) -> None:
        """Remove one key, which may split a range."""
        self._flip(key, key + b"\0", _INSIDE)

    def _flip(self, start: bytes, end: bytes, was: int) -> None:
        """Move all of [start, end) out of the state `was`. Each end needs a bound if that state continues beyond it."""
        if start < end:
            low = bisect_left(self._bounds, start)
            high = bisect_right(self._bounds, end)
            self._bounds[low:high] = ([start] if low & 1 == was else []) + ([end] if high & 1 == was else [])
