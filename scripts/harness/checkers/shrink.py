"""Reduce a non-linearizable history to a minimal counterexample that a person can read.

Three reductions are safe, because each only allows more orders and so cannot make a valid history look invalid:

- Drop everything after some time; operations still in flight get an unknown outcome (histories are prefix-closed).
- Drop a read-only operation.
- Make a write optional: it took effect within its interval, or never.

The result is the remaining operations plus the writers of their values. It is non-linearizable on its own, and no
dropped operation can make it linearizable.

Source: Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input" (2002), for removing halves first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from scripts.harness.checkers.keyed import ABSENT, KeyHistory, returned_ns, reveals_value
from scripts.harness.checkers.operation import Operation, Value

STEPS_MAX: Final = 600_000
"""Total search budget for shrinking, in configurations: a few seconds. If it runs out, the result may
not be minimal.
"""

PartChecker = Callable[[KeyHistory, int], tuple[bool, int]]
"""Given a history and a search budget, returns whether the history is non-linearizable and how much budget was used."""
Weaker = Callable[[Operation], Operation | None]


def smallest_bad_part(
    history: KeyHistory, check_part: PartChecker, steps_max: int = STEPS_MAX
) -> tuple[list[Operation], Operation | None]:
    """Return a minimal non-linearizable subset, as recorded, and the operation whose response completes
    the violation.
    """
    shrinking = _Shrinking(history, check_part, steps_max)
    shrinking.weaken_prefix()
    last = shrinking.cut_suffix()
    shrinking.leave_out(_drop_if_read_only)
    shrinking.leave_out(_make_optional)
    return shrinking.evidence(), last


class _Shrinking:
    """The state of one shrinking run: the smallest non-linearizable subset so far and the remaining budget."""

    def __init__(self, history: KeyHistory, check_part: PartChecker, steps_max: int) -> None:
        self._history = history
        self._check_part = check_part
        self._part = list(history.operations)
        self._left = steps_max

    def _try(self, part: list[Operation]) -> bool:
        granted = min(self._left, 500 + 30 * len(part))
        if granted <= 0:
            return False
        is_bad, explored = self._check_part(self._history.part(part), granted)
        self._left -= explored + len(part)
        if is_bad:
            self._part = part
        return is_bad

    def weaken_prefix(self) -> None:
        """Weaken the longest possible prefix of the history, which makes later searches faster."""
        whole, low, high = self._part, 0, len(self._part)
        while low < high:
            middle = (low + high + 1) // 2
            begin = [left for left in map(_weakest, whole[:middle]) if left is not None]
            if self._try(begin + whole[middle:]):
                low = middle
            else:
                high = middle - 1

    def cut_suffix(self) -> Operation | None:
        """Drop everything after the first response that cannot be linearized, and return that operation."""
        whole = self._part
        completed = sorted((operation for operation in whole if operation.return_ns is not None), key=returned_ns)
        low, high = 0, len(completed) - 1
        while low < high:
            middle = (low + high) // 2
            if self._try(_until(whole, returned_ns(completed[middle]))):
                high = middle
            else:
                low = middle + 1
        if not completed or not self._try(_until(whole, returned_ns(completed[high]))):
            return None
        return completed[high]

    def leave_out(self, weaker: Weaker) -> None:
        """Replace operations with their `weaker` form, or drop them, in chunks that halve down to single operations."""
        size = len(self._part)
        while size >= 1:
            end = len(self._part)
            while end > 0:
                start = max(end - size, 0)
                chunk = self._part[start:end]
                less = [left for left in map(weaker, chunk) if left is not None]
                if less != chunk:
                    self._try(self._part[:start] + less + self._part[end:])
                end = start
            size //= 2

    def evidence(self) -> list[Operation]:
        """Return the remaining operations, plus the writer of each value that they need if that writer is unique."""
        sure = [operation for operation in self._part if operation.is_ok]
        maybe = self._history.part(operation for operation in self._part if not operation.is_ok)
        observed = {operation.index for operation in sure}
        unresolved = _needed(self._history, sure)
        while unresolved:
            writers = maybe.writers.get(unresolved.pop(), ())
            if len(writers) == 1 and writers[0].index not in observed:
                observed.add(writers[0].index)
                unresolved |= _needed(self._history, writers)
        return [operation for operation in self._history.operations if operation.index in observed]


def _until(operations: list[Operation], end_ns: int) -> list[Operation]:
    part: list[Operation] = []
    for operation in operations:
        if operation.call_ns > end_ns:
            break
        if returned_ns(operation) <= end_ns:
            part.append(operation)
        elif operation.may_change:
            part.append(_unknown(operation))
    return part


def _drop_if_read_only(operation: Operation) -> Operation | None:
    return operation if operation.may_change else None


def _weakest(operation: Operation) -> Operation | None:
    left = _drop_if_read_only(operation)
    return None if left is None else _make_optional(left)


def _make_optional(operation: Operation) -> Operation | None:
    return replace(operation, status="info") if operation.may_change and operation.is_ok else operation


def _unknown(operation: Operation) -> Operation:
    return replace(operation, status="info", return_ns=None, saw=None, saw_etag=None)


def _needed(history: KeyHistory, part: Iterable[Operation]) -> set[Value]:
    """Return the values that the operations in `part` observed or required as a condition."""
    needed = {operation.saw for operation in part if reveals_value(operation)}
    needed |= {history.etags[operation.etag] for operation in part if operation.etag in history.etags}
    return needed | {ABSENT for operation in part if operation.f == "create"}
