"""Fake clocks and timers that advance only when a test advances them.

`manual_runtime()` returns a `Runtime` for any component. `advance` moves both clocks and runs the due callbacks,
ordered by due time and then by scheduling order.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field

from kvnode.server.runtime import Runtime


@dataclass
class ManualClock:
    """Clocks that the test sets. `offset_ms` shifts only the wall clock."""

    now_s: float = 1000.0
    epoch_ms: int = 1_700_000_000_000
    offset_ms: int = 0

    def wall_ms(self) -> int:
        return self.epoch_ms + round((self.now_s - 1000.0) * 1000) + self.offset_ms

    def machine_ms(self) -> int:
        return self.wall_ms()

    def monotonic_s(self) -> float:
        return self.now_s


@dataclass(eq=False)
class ManualTimer:
    """One scheduled callback."""

    due_s: float
    number: int
    fn: Callable[[], object]
    is_cancelled: bool = False

    def cancel(self) -> None:
        self.is_cancelled = True


@dataclass
class ManualTimers:
    """Timers that fire only in `advance`."""

    clock: ManualClock
    waiting: list[ManualTimer] = field(default_factory=list)
    _scheduled: int = 0

    def call_soon(self, fn: Callable[[], object]) -> object:
        return self.call_later(0.0, fn)

    def call_later(self, delay_s: float, fn: Callable[[], object]) -> ManualTimer:
        self._scheduled += 1
        timer = ManualTimer(self.clock.now_s + delay_s, self._scheduled, fn)
        self.waiting.append(timer)
        return timer

    def run_soon(self) -> None:
        """Run the callbacks that are due now, including any that they schedule without a delay."""
        self.advance(0.0)

    def advance(self, elapsed_s: float) -> None:
        """Advance time by `elapsed_s`, running each due callback at its own due time."""
        end_s = self.clock.now_s + elapsed_s
        while True:
            self.waiting = [timer for timer in self.waiting if not timer.is_cancelled]
            due = [timer for timer in self.waiting if timer.due_s <= end_s]
            if not due:
                break
            timer = min(due, key=lambda one: (one.due_s, one.number))
            self.waiting.remove(timer)
            self.clock.now_s = max(self.clock.now_s, timer.due_s)
            timer.fn()
        self.clock.now_s = end_s


def manual_runtime() -> tuple[Runtime, ManualClock, ManualTimers]:
    """Return a runtime with manual time, together with its clock and timers."""
    clock = ManualClock()
    timers = ManualTimers(clock)
    return Runtime(clock, random.Random(0), timers), clock, timers
