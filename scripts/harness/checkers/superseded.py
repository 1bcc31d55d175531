"""Check that a value overwritten by an acknowledged strong write never reappears: no lost write, no resurrection.

This applies to strong responses and to all final reads. The returned value must not have been overwritten by a strong
write that began after the value's writer ended and that ended before the read began. A violation takes only three
operations, the shortest possible evidence. `linear` finds these violations and more but may run out of budget; this
check always finishes, in about O(n log n).

A final read also must not miss all acknowledged eventual writes, because each is on W disks.

Sources: the protocol's section 3, R34 and P4. Checking against acknowledged updates in linear time is D. Rystsov's
idea (rystsov/perseus and related projects).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from itertools import accumulate
from typing import Final

from scripts.harness.checkers.keyed import ABSENT, NEVER_NS, KeyHistory, returned_ns, reveals_value
from scripts.harness.checkers.operation import Operation, Value, describe
from scripts.harness.checkers.report import Finding

NAME: Final = "superseded"


def _first_to_end(one: Operation, other: Operation) -> Operation:
    return one if returned_ns(one) <= returned_ns(other) else other


def _last_to_end(one: Operation, other: Operation) -> Operation:
    return one if returned_ns(one) >= returned_ns(other) else other


class _Changes:
    """An index of acknowledged writes that finds the first to end among those that began after a given time."""

    def __init__(self, changes: Iterable[Operation]) -> None:
        by_call = sorted(changes, key=lambda change: change.call_ns)
        self._calls = [change.call_ns for change in by_call]
        self._first_ended = list(accumulate(reversed(by_call), _first_to_end))[::-1]

    def after(self, moment_ns: int) -> Operation | None:
        """Return the write that ended first among those that began after `moment_ns`, or None."""
        at = bisect_right(self._calls, moment_ns)
        return self._first_ended[at] if at < len(self._first_ended) else None


class _Writers:
    """An index of one value's possible writers that finds the one least likely to have been overwritten."""

    def __init__(self, writers: Iterable[Operation]) -> None:
        by_call = sorted(writers, key=lambda writer: writer.call_ns)
        self._calls = [writer.call_ns for writer in by_call]
        self._last_ended = list(accumulate(by_call, _last_to_end))

    def before(self, moment_ns: int) -> Operation | None:
        """Return the writer that ended last among those that began by `moment_ns`, or None."""
        at = bisect_right(self._calls, moment_ns)
        return self._last_ended[at - 1] if at else None


def check(history: KeyHistory) -> Finding | None:
    """Return a finding for the first response that returned an overwritten value."""
    return None if history.has_lost_sums else _Checker(history).check()


class _Checker:
    def __init__(self, history: KeyHistory) -> None:
        acknowledged = [change for change in history.changes if change.is_ok]
        strong = [change for change in acknowledged if change.is_strong]
        self._history = history
        self._all = _Changes(acknowledged)
        self._strong = _Changes(strong)
        # A delete of an absent key changes nothing, so an eventual write that it did not see may still take effect.
        self._real = _Changes(change for change in strong if change.f != "delete" or change.is_checked)
        self._writers: dict[Value, tuple[_Writers, _Writers]] = {}

    def check(self) -> Finding | None:
        """Check every strong response and final read, and return the first finding."""
        for observed in self._history.operations:
            if reveals_value(observed) and (observed.is_strong or observed.is_final):
                finding = self._check_response(observed)
                if finding is not None:
                    return finding
        return None

    def _check_response(self, observed: Operation) -> Finding | None:
        evidence: list[Operation] = []
        strong, eventual = self._get_writers(observed.saw)
        for writers, changes in ((strong, self._strong), (eventual, self._real)):
            writer = writers.before(returned_ns(observed))
            if writer is not None:
                replaced = self._replaced(changes, returned_ns(writer), observed)
                if replaced is None:
                    return None
                evidence = [writer, replaced]
        if observed.saw is ABSENT:
            replaced = self._replaced(self._all if observed.is_final else self._strong, -1, observed)
            if replaced is None:
                return None
            evidence = evidence or [replaced]
        return self._finding(observed, evidence) if evidence else None

    def _replaced(self, changes: _Changes, ended_ns: int, observed: Operation) -> Operation | None:
        change = changes.after(ended_ns) if ended_ns < NEVER_NS else None
        return change if change is not None and returned_ns(change) < observed.call_ns else None

    def _get_writers(self, value: Value) -> tuple[_Writers, _Writers]:
        if value not in self._writers:
            writers = self._history.writers.get(value, [])
            strong = _Writers(writer for writer in writers if writer.is_strong)
            self._writers[value] = strong, _Writers(writer for writer in writers if not writer.is_strong)
        return self._writers[value]

    def _finding(self, observed: Operation, evidence: list[Operation]) -> Finding:
        change = evidence[-1]
        message = (
            f"operation {observed.index}, {describe(observed)}, misses operation {change.index}, {describe(change)}"
        )
        message += ", which was acknowledged earlier"
        if len(evidence) > 1:
            message += f" and followed operation {evidence[0].index}, {describe(evidence[0])}"
        return Finding(NAME, self._history.key, message, [*evidence, observed])
