"""Check counters: an acknowledged increment counts once, an unknown one at most once, and a failed one never.

If each increment adds a distinct power of 4, each base-4 digit of the value shows how often that increment was applied.

For a key that is only incremented and read, a strong or final read must lie between the sum of the increments
acknowledged before it began and the sum of those invoked before it ended. No two positive increments may return the
same value.

Jepsen's counter checker uses the same bounds. See docs/development/testing.md.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Final

from scripts.harness.checkers.keyed import KeyHistory, returned_ns, reveals_value
from scripts.harness.checkers.operation import Operation, describe
from scripts.harness.checkers.report import Finding

NAME: Final = "counters"


def check(history: KeyHistory) -> Finding | None:
    """Return a finding for two increments with the same result, a miscounted increment, or a read that is out of
    bounds.
    """
    return (
        (_duplicate_result(history) or _miscounted(history) or _out_of_bounds(history)) if history.is_counter else None
    )


def added(operation: Operation) -> int:
    """Return the amount that an increment adds."""
    return 1 if operation.value is None else int(operation.value)


class _Sums:
    """Prefix sums of increments, ordered by the time that `moment` returns for each."""

    def __init__(self, increments: Iterable[Operation], moment: Callable[[Operation], int]) -> None:
        ordered = sorted(increments, key=moment)
        self._moments = [moment(increment) for increment in ordered]
        self._raising = list(accumulate((max(added(increment), 0) for increment in ordered), initial=0))
        self._lowering = list(accumulate((min(added(increment), 0) for increment in ordered), initial=0))

    def before(self, moment_ns: int) -> tuple[int, int]:
        """Return the sums of the positive and of the negative increments strictly before `moment_ns`."""
        at = bisect_left(self._moments, moment_ns)
        return self._raising[at], self._lowering[at]

    def until(self, moment_ns: int) -> tuple[int, int]:
        """Return the sums of the positive and of the negative increments up to and including `moment_ns`."""
        at = bisect_right(self._moments, moment_ns)
        return self._raising[at], self._lowering[at]


def _out_of_bounds(history: KeyHistory) -> Finding | None:
    acknowledged = _Sums((change for change in history.changes if change.is_ok), returned_ns)
    invoked = _Sums(history.changes, lambda change: change.call_ns)
    for read in history.operations:
        if not reveals_value(read) or not (read.is_strong or read.is_final):
            continue
        up_acknowledged, down_acknowledged = acknowledged.before(read.call_ns)
        up_invoked, down_invoked = invoked.until(returned_ns(read))
        low, high = up_acknowledged + down_invoked, up_invoked + down_acknowledged
        count = 0 if read.saw is None else read.saw
        if not isinstance(count, int) or not low <= count <= high:
            message = f"operation {read.index}, {describe(read)}, is not between {low} (acknowledged earlier) "
            message += f"and {high} (invoked by then)"
            return Finding(NAME, history.key, message, [*_around(history, read), read])
    return None


def _miscounted(history: KeyHistory) -> Finding | None:
    increments = {added(operation): operation for operation in history.operations if operation.f == "incr"}
    are_digits = all(amount > 0 and amount.bit_count() == 1 and amount.bit_length() % 2 for amount in increments)
    if not are_digits or len(increments) < sum(operation.f == "incr" for operation in history.operations):
        return None
    for observed in history.operations:
        if not isinstance(observed.saw, int) or not (observed.is_strong or observed.is_final):
            continue
        for amount, increment in increments.items():
            times = observed.saw // amount % 4
            is_required = increment.is_ok and (increment is observed or returned_ns(increment) < observed.call_ns)
            if not (is_required and increment.may_change) <= times <= increment.may_change:
                message = (
                    f"operation {observed.index}, {describe(observed)}, includes {times} applications of operation "
                )
                return Finding(
                    NAME, history.key, f"{message}{increment.index}, {describe(increment)}", [increment, observed]
                )
    return None


def _around(history: KeyHistory, read: Operation) -> list[Operation]:
    """Return the last five increments invoked before `read` returned; all of them would be too many to display."""
    return [change for change in history.changes if change.call_ns <= returned_ns(read)][-5:]


def _duplicate_result(history: KeyHistory) -> Finding | None:
    if any(added(change) <= 0 for change in history.changes):
        return None
    given: dict[object, Operation] = {}
    for change in history.changes:
        if change.is_ok and change.saw is not None:
            first = given.setdefault(change.saw, change)
            if first is not change:
                message = (
                    f"operations {first.index} and {change.index} both returned {change.saw}: an increment was lost"
                )
                return Finding(NAME, history.key, message, [first, change])
    return None
