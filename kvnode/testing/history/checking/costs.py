"""What each fault cost the program: the errors and waits of the calls that it overlapped."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from math import inf
from operator import attrgetter
from typing import Any, Final, NamedTuple

from kvnode.faults.fault_log import Fault
from kvnode.faults.injections import Injection
from kvnode.testing.history.checking.wording import listed
from kvnode.testing.history.recording.merge import Recording
from kvnode.testing.history.recording.records import Entry

HEADINGS: Final = ("fault", "from", "for", "calls", "unknown outcomes", "max wait", "errors")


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
    unanswered: int = 0
    """The reads and writes with neither an answer nor an error, because they were cancelled or their process ended."""
    longest_wait_s: float = 0.0

    def add(self, entry: Entry) -> None:
        """Count a call."""
        self.calls += 1
        if entry.error:
            self.errors[entry.error] += 1
        elif has_failed(entry):
            self.unanswered += 1
        self.unknown_outcomes += entry.status == "info" and entry.f not in ("read", "exists")
        if entry.ended_ns is not None:
            self.longest_wait_s = max(self.longest_wait_s, (entry.ended_ns - entry.call_ns) / 1e9)

    def cells(self) -> tuple[str, ...]:
        """Return the row of a table with `HEADINGS`."""
        return (
            self.fault or "no fault",
            "-" if self.began_s is None else f"{self.began_s:.3f} s",
            f"{self.duration_s:.3f} s",
            f"{self.calls:,}",
            f"{self.unknown_outcomes:,}",
            f"{self.longest_wait_s:.3f} s",
            _errors_text(self.errors + Counter({"without an answer": self.unanswered})),
        )

    def as_json(self) -> dict[str, Any]:
        """Return the fields for `kvnode chaos --json`."""
        return {name: round(value, 6) if isinstance(value, float) else value for name, value in vars(self).items()}


def has_failed(entry: Entry) -> bool:
    """Return whether a call raised an error or had no answer. The summary and the table both count these calls."""
    return bool(entry.error) or entry.status == "info"


def _errors_text(errors: Counter[str]) -> str:
    return ", ".join(f"{count:,} {name}" for name, count in errors.most_common()) or "none"


def injected_rows(injections: Sequence[Injection]) -> list[tuple[str, ...]]:
    """Return a row with `HEADINGS` for the errors that were injected into the program's calls, if there are any."""
    errors = Counter(each.error for each in injections if each.error)
    row = (
        "injected errors",
        "-",
        "-",
        f"{errors.total():,}",
        f"{errors['OutcomeUnknown']:,}",
        "-",
        _errors_text(errors),
    )
    return [row] if errors else []


def last_event_ns(recording: Recording, faults: Iterable[Fault]) -> int:
    """Return the end of the time that a report shows, which leaves out the idle time before the check."""
    calls = (entry.ended_ns or entry.call_ns for entry in recording.entries if not entry.is_extra)
    changes = (int(at_ns) for fault in faults for at_ns in (fault.began_ns, fault.ended_ns) if at_ns < recording.end_ns)
    return max(recording.zero_ns, *calls, *changes, 0) + 1


def outages(faults: Iterable[Fault]) -> list[Fault]:
    """Join the faults that overlap, because no call shows which of them it has felt. They come in order of time."""
    groups: list[list[Fault]] = []
    ended_ns = -inf
    for fault in faults:
        if fault.began_ns > ended_ns:
            groups.append([])
        groups[-1].append(fault)
        ended_ns = max(ended_ns, fault.ended_ns)
    return [Fault(_joint_text(group), group[0].began_ns, max(each.ended_ns for each in group)) for group in groups]


def _joint_text(faults: Iterable[Fault]) -> str:
    """Return "n1, n3 paused; n2 down" for the faults "n3 paused", "n1 paused" and "n2 down"."""
    subjects: dict[str, set[str]] = defaultdict(set)
    for fault in faults:
        subject, _, state = fault.text.partition(" ")
        subjects[state].add(subject)
    return listed([f"{', '.join(sorted(each))} {state}" for state, each in subjects.items()], "; ")


def faults_of(recording: Recording, faults: Iterable[Fault]) -> list[Fault]:
    """Return the faults that overlap a recording."""
    return [fault for fault in faults if fault.began_ns < recording.end_ns and fault.ended_ns > recording.zero_ns]


def costs(recording: Recording, faults: Sequence[Fault], end_ns: int) -> tuple[Cost, list[Cost]]:
    """Return the cost of the healthy time, and that of each fault. A call counts for each fault that it overlaps."""
    zero_ns = recording.zero_ns
    healthy = Cost(None, None, 0.0)
    spans: list[_Span] = []
    healed_ns: float = zero_ns
    for fault in faults:
        began_ns = max(fault.began_ns, zero_ns)
        ended_ns = min(fault.ended_ns, end_ns)
        healthy.duration_s += max(0, began_ns - healed_ns) / 1e9
        healed_ns = max(healed_ns, ended_ns)
        cost = Cost(fault.text, (began_ns - zero_ns) / 1e9, (ended_ns - began_ns) / 1e9)
        spans.append(_Span(began_ns, ended_ns, healed_ns, cost))
    healthy.duration_s += (end_ns - healed_ns) / 1e9

    for entry in recording.entries:
        if not entry.is_extra:
            for cost in _overlapped(spans, entry) or [healthy]:
                cost.add(entry)
    return healthy, [span.cost for span in spans]


class _Span(NamedTuple):
    began_ns: int
    ended_ns: float
    healed_ns: float
    """When this fault and all earlier ones have ended. It never falls, so it allows a binary search."""
    cost: Cost


def _overlapped(spans: Sequence[_Span], entry: Entry) -> list[Cost]:
    first = bisect_left(spans, entry.call_ns, key=attrgetter("healed_ns"))
    beyond = bisect_left(spans, entry.ended_ns or entry.call_ns, key=attrgetter("began_ns"))
    return [span.cost for span in spans[first:beyond] if span.ended_ns >= entry.call_ns]
