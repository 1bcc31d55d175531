"""Notices that the client's own event loop has not run, so that errors and warnings name that cause (R229).

A stall is measured as the lateness of a timer, usually that of the pool's periodic check. Suppose that the check is due
at 10.25 s, and a handler blocks the loop from 10.1 s to 13.1 s. The stall then counts as 2.85 s, a lower bound.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf
from typing import Final, TypeVar

from kvclient.errors import KvError

STALL_S_MIN: Final = 0.1
"""The lateness from which a timer indicates a stall. asyncio's debug mode calls a callback slow from the same limit."""
RECENT_S: Final = 1.0
"""A stall explains failures for as long again as it lasted, but for at most this long."""
_CAUSE: Final = "the client's event loop was blocked"

Error = TypeVar("Error", bound=KvError)

_log = logging.getLogger(__name__)


class Stalls:
    """The latest stall of one client's event loop, whose clock is `time`. Stalls in close succession count as one."""

    def __init__(self, time: Callable[[], float]) -> None:
        self._time = time
        self._due_s = inf
        self._ended_s = -inf
        self._length_s = 0.0

    def expect_tick(self, within_s: float) -> None:
        """Record that the loop runs now, and that the next call is due in `within_s`, which may be infinite."""
        self.note_timer(self._due_s)
        self._due_s = self._time() + within_s

    def note_timer(self, due_s: float) -> None:
        """Record that the loop has only now reached something that was due at `due_s`."""
        now_s = self._time()
        began_s = max(min(due_s, self._due_s), self._ended_s)  # several timers can report the same stall
        if now_s - began_s >= STALL_S_MIN:
            self._length_s = self._recent_s(began_s) + now_s - began_s
            self._ended_s = now_s

    def describe(self) -> str:
        """Return the cause and remedy of a stall that has just ended, or an empty string if there was none."""
        self.note_timer(self._due_s)  # the caller may run before the overdue tick
        if not (length_s := self._recent_s(self._time())):
            return ""
        return f"{_CAUSE} for {length_s:.1f} s or more: look for a blocking call, a pause or overload in this process"

    def explain(self, error: Error) -> Error:
        """Add any recent stall to the message of `error`, which reports that time ran out. Return `error`."""
        if (stall := self.describe()) and _CAUSE not in str(error):  # it may quote an error that has the addition
            error.args = (f"{error}; {stall}",)
        return error

    def report(self, loss: str) -> None:
        """Log a warning if a recent stall explains `loss`, for which the program gets no exception."""
        if stall := self.describe():
            _log.warning("%s; %s", loss, stall)

    def _recent_s(self, at_s: float) -> float:
        return self._length_s if at_s - self._ended_s <= min(self._length_s, RECENT_S) else 0.0
