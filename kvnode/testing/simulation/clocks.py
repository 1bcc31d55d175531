"""The clocks of a simulated host, which can jump, drift or freeze relative to virtual time.

Invariant: the monotonic clock never goes backwards (`kvnode.server.runtime.Clock`). Drift changes only its rate.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.server.runtime import Runtime
from kvnode.testing.simulation.loop import EPOCH_S, SimLoop
from kvnode.testing.simulation.processes import SimHandle, SimProcess

WALL_EPOCH_MS = 1_700_000_000_000


class SimClock:
    """A host's wall clock, which can jump, drift or freeze, and its monotonic clock, which can only drift."""

    def __init__(self, loop: SimLoop) -> None:
        self._loop = loop
        self._rate = 1.0
        self._anchor_s = loop.now_s
        self._monotonic_s = loop.now_s
        self._offset_ms = 0.0
        self._wall_ms = WALL_EPOCH_MS + (loop.now_s - EPOCH_S) * 1000
        self._is_frozen = False
        self.slept_s = 0.0
        """How much of the wall clock's jumps the host reports as time spent in suspend."""

    # -- fault injection

    @property
    def offset_ms(self) -> float:
        """The error injected into the wall clock, in milliseconds. Setting it makes the clock jump."""
        return self._offset_ms

    @offset_ms.setter
    def offset_ms(self, offset_ms: float) -> None:
        self._wall_ms += offset_ms - self._offset_ms
        self._offset_ms = offset_ms

    @property
    def rate(self) -> float:
        """Clock seconds per second of virtual time. Changing the rate does not move timers that are
        already scheduled.
        """
        return self._rate

    @rate.setter
    def rate(self, rate: float) -> None:
        self._take_anchor()
        self._rate = rate

    @property
    def is_frozen(self) -> bool:
        """Whether the wall clock is stopped. When unfrozen it resumes from where it stopped, and lags
        until `correct`.
        """
        return self._is_frozen

    @is_frozen.setter
    def is_frozen(self, is_frozen: bool) -> None:
        self._take_anchor()
        self._is_frozen = is_frozen

    def correct(self) -> None:
        """Remove all clock faults and step the wall clock to the true time, as NTP would."""
        self._take_anchor()
        self._rate = 1.0
        self._is_frozen = False
        self._offset_ms = 0.0
        self._wall_ms = WALL_EPOCH_MS + (self._loop.now_s - EPOCH_S) * 1000

    # -- the `Clock` interface used by the node

    def wall_ms(self) -> int:
        """Return this host's wall-clock time in milliseconds since the Unix epoch."""
        if self._is_frozen:
            return int(self._wall_ms)
        return int(self._wall_ms + (self._loop.now_s - self._anchor_s) * self._rate * 1000)

    def machine_ms(self) -> int:
        """Return the machine's uncorrected wall-clock time, which here equals `wall_ms`."""
        return self.wall_ms()

    def monotonic_s(self) -> float:
        """Return this host's monotonic time in seconds."""
        return self._monotonic_s + (self._loop.now_s - self._anchor_s) * self._rate

    def _take_anchor(self) -> None:
        now_s = self._loop.now_s
        elapsed_s = (now_s - self._anchor_s) * self._rate
        self._anchor_s = now_s
        self._monotonic_s += elapsed_s
        if not self._is_frozen:
            self._wall_ms += elapsed_s * 1000


class SimTimers:
    """The timers of one simulated process, measured on its host's monotonic clock."""

    __slots__ = ("_clock", "_loop", "_process")

    def __init__(self, loop: SimLoop, process: SimProcess, clock: SimClock) -> None:
        self._loop = loop
        self._process = process
        self._clock = clock

    def call_soon(self, fn: Callable[[], object]) -> SimHandle:
        """Schedule `fn` to run as a separate event-loop callback."""
        return self._loop.post(self._process, 0.0, fn)

    def call_later(self, delay_s: float, fn: Callable[[], object]) -> SimHandle:
        """Call `fn` once, after `delay_s` seconds on the host's clock."""
        loop = self._loop
        return loop.post(self._process, loop.now_s + delay_s / self._clock.rate, fn)


def sim_runtime(loop: SimLoop, process: SimProcess, clock: SimClock) -> Runtime:
    """Return the `Runtime` (clock, randomness and timers) for a simulated node process."""
    return Runtime(clock, process.rng, SimTimers(loop, process, clock), lambda: clock.slept_s)
