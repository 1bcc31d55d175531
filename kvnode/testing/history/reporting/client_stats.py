"""Client-side statistics for a time span: outcomes, latency, and the longest gap without a success.

An operation is counted at the time it returned, or at the time it was called if it never returned. A conditional write
whose condition failed counts as a success, because the check worked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from kvnode.testing.checker.operation import Operation
from kvnode.util.quantiles import quantile

SECOND_NS = 1_000_000_000


@dataclass
class Second:
    """Operation counts and p99 latency for one second of a run."""

    strong: int = 0
    """Number of successful strong operations."""
    eventual: int = 0
    failed: int = 0
    unknown: int = 0
    has_requests: bool = False
    """Whether any operation was in flight during this second."""
    p99_ms: float | None = None

    @property
    def ok(self) -> int:
        """Number of successful operations, strong and eventual."""
        return self.strong + self.eventual

    @property
    def is_outage(self) -> bool:
        """Whether operations were in flight during this second but none succeeded."""
        return self.has_requests and not self.ok


@dataclass(frozen=True)
class Summary:
    """Outcome counts, latencies and availability gaps for the operations in a time span."""

    ok: int
    failed: int
    unknown: int
    p50_ms: float | None
    p99_ms: float | None
    gap_s: float
    """The longest interval without a successful operation."""
    strong_gap_s: float
    """The longest interval without a successful strong operation."""
    seconds: list[Second] = field(repr=False)


def moment_ns(operation: Operation) -> int:
    """Return an operation's return time, or its call time if it never returned."""
    return operation.call_ns if operation.return_ns is None else operation.return_ns


def within(operations: Iterable[Operation], begin_ns: int, end_ns: int) -> list[Operation]:
    """Return the operations that fall between `begin_ns` (inclusive) and `end_ns` (exclusive)."""
    return [operation for operation in operations if begin_ns <= moment_ns(operation) < end_ns]


def summary(operations: Sequence[Operation], begin_ns: int, end_ns: int) -> Summary:
    """Summarize the operations between `begin_ns` and `end_ns`."""
    selected = within(operations, begin_ns, end_ns)
    took = sorted(_took_ms(operation) for operation in selected if operation.status == "ok")
    return Summary(
        ok=len(took),
        failed=sum(operation.status == "fail" for operation in selected),
        unknown=sum(operation.status == "info" for operation in selected),
        p50_ms=quantile(took, 0.5),
        p99_ms=quantile(took, 0.99),
        gap_s=_gap_s(selected, begin_ns, end_ns, lambda operation: True),
        strong_gap_s=_gap_s(selected, begin_ns, end_ns, lambda operation: operation.is_strong),
        seconds=by_second(selected, begin_ns, end_ns),
    )


def whole(operations: Sequence[Operation], begin_ns: int, hold_ns: int, go_ns: int, end_ns: int) -> Summary:
    """Summarize a whole run. The client pause from `hold_ns` to `go_ns` does not count as an availability gap."""
    counted = summary(operations, begin_ns, end_ns)
    parts = [summary(operations, begin_ns, hold_ns), summary(operations, go_ns, end_ns)]
    return replace(
        counted,
        gap_s=max(part.gap_s for part in parts),
        strong_gap_s=max(part.strong_gap_s for part in parts),
    )


def by_second(operations: Iterable[Operation], begin_ns: int, end_ns: int, step_ns: int = SECOND_NS) -> list[Second]:
    """Return statistics for each second, or other step, from `begin_ns` to `end_ns`. The last one may be shorter."""
    seconds = [Second() for _ in range(begin_ns, end_ns, step_ns)]
    took: list[list[float]] = [[] for _ in seconds]
    for operation in within(operations, begin_ns, end_ns):
        number = (moment_ns(operation) - begin_ns) // step_ns
        second = seconds[number]
        for waited in seconds[max(0, operation.call_ns - begin_ns) // step_ns : number + 1]:
            waited.has_requests = True
        if operation.status == "fail":
            second.failed += 1
        elif operation.status == "info":
            second.unknown += 1
        else:
            second.strong += operation.is_strong
            second.eventual += not operation.is_strong
            took[number].append(_took_ms(operation))
    for second, times in zip(seconds, took, strict=True):
        second.p99_ms = quantile(sorted(times), 0.99)
    return seconds


def _gap_s(operations: Iterable[Operation], begin_ns: int, end_ns: int, counts: Callable[[Operation], bool]) -> float:
    moments = (moment_ns(operation) for operation in operations if operation.status == "ok" and counts(operation))
    ends = [begin_ns, *sorted(moments), end_ns]
    return max(later - earlier for earlier, later in pairwise(ends)) / SECOND_NS


def _took_ms(operation: Operation) -> float:
    return ((operation.return_ns or operation.call_ns) - operation.call_ns) / 1e6
