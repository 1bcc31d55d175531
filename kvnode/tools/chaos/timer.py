"""Decides when the faults of `kvnode chaos` begin, and when its program is stopped.

The duration counts from the program's first call. On a busy machine, a fixed end would often prove nothing: the program
may still be starting, or each of its short runs may fall between two faults. Such a run gets up to `OVERTIME_S` more.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvnode.faults.fault_log import FaultLog
from kvnode.testing.history.recording.journal import Journal
from kvnode.testing.history.recording.records import Entry

OVERTIME_S: Final = 60.0
STEP_S: Final = 0.5
"""Overtime is granted in steps, because each decision reads the journal."""


def has_begun(journal: Journal, faults: FaultLog) -> bool:
    """Return whether the program has made a call. Of a client that cannot be recorded, the connection counts."""
    if not journal.is_empty or faults.last_writes_ns():
        return True
    return any(set(note) & set(faults.addresses) for note in journal.notes())


class Timer:
    """The time of one command, which may run its program many times."""

    def __init__(
        self,
        journal: Journal,
        faults: FaultLog,
        duration_s: float,
        *,
        repeats: bool,
        begin_faults: Callable[[], object],
        tell: Callable[[str], None],
    ) -> None:
        self._journal = journal
        self._faults = faults
        self._duration_s = duration_s
        self._repeats = repeats
        self._begin_faults = begin_faults
        self._tell = tell
        self._has_called = False
        self._due_s = self._now_s() + duration_s
        self._until_s = self._due_s
        """The end, with the overtime that has been granted so far."""

    def has_time(self, *, is_first_run: bool) -> bool:
        """Return whether the program may go on. The caller polls this, which also begins the faults."""
        now_s = self._now_s()
        # Faults during the program's start would test nothing, and would shift with the machine's speed.
        if not self._has_called and has_begun(self._journal, self._faults):
            self._has_called = True
            self._until_s = self._due_s = now_s + self._duration_s
            self._begin_faults()
        if self._until_s <= now_s < self._due_s + OVERTIME_S and (reason := self._why_overtime(is_first_run)):
            if self._until_s == self._due_s:
                self._tell(f"{reason}, so the run goes on for up to {OVERTIME_S:g} s")
            self._until_s = now_s + STEP_S
        return now_s < self._until_s

    def _now_s(self) -> float:
        return self._faults.now_ns() / 1e9

    def _why_overtime(self, is_first_run: bool) -> str:
        if not self._has_called:
            # A program that has ended without a call, or that cannot be recorded, gains nothing from more time.
            is_starting = is_first_run and not self._journal.notes()
            return "the program has made no call yet" if is_starting else ""
        return self._missing_evidence() if self._repeats else ""

    def _missing_evidence(self) -> str:
        faults = list(self._faults.faults)
        has_calls = has_result = False
        has_met_fault = any(each.error for each in self._faults.all_injections())
        for _, entry in self._journal.records():
            if isinstance(entry, Entry) and not entry.is_extra:
                last_ns = entry.ended_ns or entry.call_ns
                has_calls = True
                has_result |= entry.status == "ok"
                has_met_fault |= any(each.began_ns < last_ns and entry.call_ns <= each.ended_ns for each in faults)
                if has_result and has_met_fault:
                    return ""
        if not has_calls:  # such as a program that uses another cluster
            return ""
        return "no call has met a fault yet" if has_result else "no call has succeeded yet"
