"""The clock, random number and timer interfaces through which a node can run on real or virtual time.

Every component receives a `Runtime` instead of importing `time` or `random`.

`monotonic_s` never goes backwards. `wall_ms` may, so no safety property may depend on it (R2-R5).
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

JUMP_MS: Final = 60_000
"""A larger change of a wall clock is no error of measurement, so the nodes act on its first sample (R260)."""

_time_ns: Final = time.time_ns


class Clock(Protocol):
    """The wall clock and the monotonic clock of one node."""

    def wall_ms(self) -> int:
        """Return the node's current time in milliseconds since the Unix epoch."""

    def machine_ms(self) -> int:
        """Return the machine's uncorrected wall clock in milliseconds, for measuring offsets between machines (R4)."""

    def monotonic_s(self) -> float:
        """Return seconds since an arbitrary fixed point. The value never decreases."""


class Rng(Protocol):
    """A source of random numbers, such as `random.Random`."""

    def random(self) -> float:
        """Return a random number in [0, 1)."""

    def getrandbits(self, k: int, /) -> int:
        """Return an integer with `k` random bits."""


class TimerHandle(Protocol):
    """A handle to a scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback. Does nothing if it has already run."""


class Timers(Protocol):
    """Schedules callbacks, as an asyncio event loop does. Their exceptions go to the loop's exception handler."""

    def call_soon(self, fn: Callable[[], object]) -> object:
        """Call `fn` in the next loop iteration, after the callbacks that were scheduled earlier."""

    def call_later(self, delay_s: float, fn: Callable[[], object]) -> TimerHandle:
        """Call `fn` once, at least `delay_s` seconds from now."""


@dataclass(frozen=True, slots=True)
class Runtime:
    """The clock, random number source and timers of one node."""

    clock: Clock
    rng: Rng
    timers: Timers
    slept_s: Callable[[], float] | None = None
    """Returns how long the machine has been suspended in total, which the monotonic clock does not count."""


class RealClock:
    """The machine's clocks. `offset_ms` is added to the wall clock; tests may change it at any time."""

    __slots__ = ("monotonic_s", "offset_ms")

    def __init__(self, offset_ms: int = 0) -> None:
        self.offset_ms = offset_ms
        self.monotonic_s = time.monotonic  # shared by all processes on a host

    def wall_ms(self) -> int:
        """Return the machine's wall clock plus `offset_ms`."""
        return _time_ns() // 1_000_000 + self.offset_ms

    def machine_ms(self) -> int:
        """Return the same value as `wall_ms`, because this clock applies no correction."""
        return self.wall_ms()


def _slept_s() -> float:
    """Return the lead of a clock that runs during suspend over the monotonic clock, or 0 if there is no such clock."""
    clock = getattr(time, "CLOCK_MONOTONIC_RAW" if sys.platform == "darwin" else "CLOCK_BOOTTIME", None)
    return 0.0 if clock is None else time.clock_gettime(clock) - time.monotonic()


def real_runtime(offset_ms: int = 0) -> Runtime:
    """Return a runtime that uses real time and the running event loop. `offset_ms` is for clock skew tests."""
    return Runtime(RealClock(offset_ms), random.Random(), asyncio.get_running_loop(), _slept_s)
