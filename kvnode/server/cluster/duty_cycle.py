"""The pauses that transfers (streaming, hinted handoff and anti-entropy) take between their batches (R144).

While the node has clients, a batch of 2 ms is followed by a pause of 2 ms, or of up to 6 ms if their latency has risen.
An idle node pauses only briefly and now and then, so that a first request need not wait for the batches of all streams.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvnode.server.runtime import Timers

_REST_FACTOR_MAX: Final = 3.0
"""Maximum length of a bulk transfer's pause, as a multiple of the time that the preceding batch took.

Transfers therefore get at least a quarter of the time, even if client latency is high. Transfers must make progress,
because the data lacks a replica until they end.
"""
_WORK_S_MAX: Final = 0.01
"""Upper limit on the measured duration of one batch of a bulk transfer.

A longer measurement is reduced to this value, because it means that the process was paused.
"""
_IDLE_REST_S: Final = 0.0005
"""An idle node's pause after each `_WORK_S_MAX` of transfers, which lets the event loop run its other work."""
_TIMER_RESOLUTION_S: Final = 0.001


class DutyCycle:
    """The one pause that all transfers of a node share. All times are monotonic."""

    def __init__(self, timers: Timers, now_s: float) -> None:
        self._timers = timers
        self._rests_until_s = now_s
        self._awaits_poll = False
        """Whether a pause has begun since the event loop last read from its sockets."""
        self._worked_s = 0.0
        """How long this node has worked on transfers since its latest pause, while it is idle."""

    def on_batch_while_idle(self, began_s: float, now_s: float) -> None:
        """Count a batch of a node without clients, and pause once the batches add up to `_WORK_S_MAX`."""
        self._worked_s += now_s - began_s
        if self._worked_s >= _WORK_S_MAX:
            self._worked_s = 0.0
            self._rest_until(now_s + _IDLE_REST_S)

    def on_batch_beside_clients(self, began_s: float, now_s: float, share: float) -> None:
        """Pause after a batch. `share` is the allowed fraction of the repair rate, which falls as latency rises."""
        rest_s = min(now_s - began_s, _WORK_S_MAX) * min(1.0 / share, _REST_FACTOR_MAX)
        if rest_s > 0.0:
            self._rest_until(max(self._rests_until_s, now_s) + rest_s)

    def rest_s(self, now_s: float) -> float:
        """Return the seconds that remain of the pause, or 0."""
        rest_s = self._rests_until_s - now_s
        return max(rest_s, 0.0) + _TIMER_RESOLUTION_S if rest_s > 0.0 or self._awaits_poll else 0.0

    def _rest_until(self, until_s: float) -> None:
        """Pause transfers until that time, and at least until the event loop has read from its sockets.

        The time alone would not suffice. It passes while the same iteration does other work, such as sending the
        batch, so the batches of all streams could follow each other before the node reads a request.
        """
        self._rests_until_s = max(self._rests_until_s, until_s)
        if not self._awaits_poll:
            self._awaits_poll = True
            # The loop may run one callback before it polls, but it polls before a callback that this one schedules.
            self._timers.call_soon(partial(self._timers.call_soon, self._on_polled))

    def _on_polled(self) -> None:
        self._awaits_poll = False
