"""What each fault cost the program: the errors and waits of the calls that it overlapped."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, Final

from kvnode.local.fault_log import Fault
from kvnode.testing.history.merge import Recording
from kvnode.testing.history.records import Entry

HEADINGS: Final = ("fault", "from", "for", "calls", "unknown outcomes", "longest wait", "errors")


@dataclass
class Cost:
    """The calls during one fault, or during none if `fault` is None. Times count from the start of the recording."""

    fault: str | None
    began_s: float | None
    duration_s: float
    calls: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    unknown_outcomes: int = 0
    """The writes without a definite answer, whether they raised an error, were cancelled, or their process ended."""
    longest_wait_s: float = 0.0

    def add(self, entry: Entry) -> None:
        """Count a call."""
        self.calls += 1
        if entry.error:
            self.errors[entry.error] += 1
        self.unknown_outcomes += entry.status == "info" and entry.f not in ("read", "exists")
        if entry.ended_ns is not None:
            self.longest_wait_s = max(self.longest_wait_s, (entry.ended_ns - entry.call_ns) / 1e9)

    def cells(self) -> tuple[str, ...]:
        """Return the row of a table with `HEADINGS`."""
        return (
            self.fault or "no fault",
            "" if self.began_s is None else f"{self.began_s:.3f} s",
            f"{self.duration_s:.3f} s",
            f"{self.calls:,}",
            f"{self.unknown_outcomes:,}",
            f"{self.longest_wait_s:.3f} s",
            ", ".join(f"{count:,} {name}" for name, count in self.errors.most_common()) or "none",
        )

    def as_json(self) -> dict[str, Any]:
        """Return the fields for `kvnode chaos --json`."""
        return {name: round(value, 6) if isinstance(value, float) else value for name, value in vars(self).items()}


def last_event_ns(recording: Recording, faults: Iterable[Fault]) -> int:
    """Return the end of the time that a report shows, which leaves out the idle time before the check."""
    calls = (entry.ended_ns or entry.call_ns for entry in recording.entries if not entry.is_extra)
    changes = (int(at_ns) for fault in faults for at_ns in (fault.began_ns, fault.ended_ns) if at_ns < recording.end_ns)
    return max(recording.zero_ns, *calls, *changes, 0) + 1


def costs(recording: Recording, faults: Sequence[Fault]) -> tuple[Cost, list[Cost]]:
    """Return the cost of the healthy time, and that of each fault. A call counts for each fault that it overlaps."""
    zero_ns, end_ns = recording.zero_ns, last_event_ns(recording, faults)
    during = [fault for fault in faults if fault.began_ns < end_ns and fault.ended_ns > zero_ns]
    starts = [max(fault.began_ns, zero_ns) for fault in during]
    ends = [min(fault.ended_ns, end_ns) for fault in during]
    latest_ends = list(accumulate(ends, max))
    rows = [
        Cost(fault.text, (began_ns - zero_ns) / 1e9, (ended_ns - began_ns) / 1e9)
        for fault, began_ns, ended_ns in zip(during, starts, ends, strict=True)
    ]
    healthy = Cost(None, None, _gaps_ns([*starts, end_ns], [zero_ns, *latest_ends]) / 1e9)
    for entry in recording.entries:
        if entry.is_extra:
            continue
        first, beyond = bisect_left(latest_ends, entry.call_ns), bisect_left(starts, entry.ended_ns or entry.call_ns)
        for row in [rows[at] for at in range(first, beyond) if ends[at] >= entry.call_ns] or [healthy]:
            row.add(entry)
    return healthy, rows


def _gaps_ns(starts: Sequence[int], previous_ends: Sequence[float]) -> float:
    return sum(max(0, began_ns - ended_ns) for began_ns, ended_ns in zip(starts, previous_ends, strict=True))
