"""A running maximum, or any other running result, that can be looked up for any time by binary search."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable
from itertools import accumulate


class Running[T]:
    """Combines items in the order of their times.

    With `max`, and the items 5, 9 and 7 at the times 1, 2 and 3, the result is 5 before time 2, and 9 before time 4.
    """

    def __init__(self, timed: Iterable[tuple[float, T]], combine: Callable[[T, T], T]) -> None:
        ordered = sorted(timed, key=lambda each: each[0])
        self._times = [at_ns for at_ns, _ in ordered]
        self._results = list(accumulate((item for _, item in ordered), combine))

    def before(self, at_ns: float) -> T | None:
        """Return the result for the items with an earlier time, or None if there are none."""
        count = bisect_left(self._times, at_ns)
        return self._results[count - 1] if count else None
