"""Requests that wait until this node has time for them, and those that would wait too long.

Decides: how much of a turn of the event loop goes to new requests, and who is refused (NOT_APPLIED, nothing was sent):
who would wait longer than half of his timeout; and, once somebody has waited at every moment of a second, who would
wait longer than `WAIT_S_MAX`.  Leaves to others: what a request does (`admission`), and how many there may be at all.

So a burst is worked off, however long it takes, and lasting overload costs nobody much time: what is begun is done in
time, and what is not is refused at once.  What other nodes ask is never put off: they have begun it.  The requests of a
turn share rounds (R14).

While nobody waits, the first request of every `SHARE_S` costs a callback of the event loop, and each further one a
comparison.

Source: Nichols and Jacobson, "Controlling Queue Delay" (2012): a queue is judged by how long it has stood, not by how
long it is; here who comes is refused, not who is there, for he would have waited for nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

from kvclient.wire.messages import Message
from kvnode.coordinator.request import Request
from kvnode.runtime import Runtime

SHARE_S: Final = 0.004
"""Of a turn in which nobody waits: enough for `SHARE_MAX` writes in pure Python.  A frame that is cut makes two rounds
of one (R14), and two syncs."""
SHARE_MIN: Final = 8.0
SHARE_MAX: Final = 64.0
"""Requests that begin in a turn in which some wait.  What was begun comes back, as answers and as what the others have
begun, so it costs some ten times as much as to begin it: if all take much longer than usual, fewer begin.  Fewer also
while others are refused, who hear of it once a turn: with 8 in place of 64 a turn is about half as long, and 4 to 20 %
less was done in three pairs of runs."""
STANDING_S: Final = 1.0
WAIT_S_MAX: Final = 1.0
"""Some hundred clients that each wait for their answer make a queue that stands and harms nobody: on a slow machine it
is half a second long."""
WAIT_S: Final = 0.1
"""By how much longer than usual requests may take."""
TEXT: Final = "this node is asked for more than it can do; try again later, and less often"
_SMOOTHING: Final = 0.1


class Rounds(Protocol):
    """What runs the requests that were begun."""

    round_s: float
    """How long they take lately from their beginning: one with less time left is not begun."""

    def start_ready(self) -> None:
        """Hear that these were all that can be begun now."""


class Backlog:
    """The requests of all clients that were admitted and not begun."""

    def __init__(self, runtime: Runtime, begin: Callable[[Request, Message], None], rounds: Rounds) -> None:
        """`begin` works on a request."""
        self._rounds = rounds
        self.until_s = 0.0
        """Before this a request may begin at once: nobody waits, and this share of time, which may reach over several
        turns, is not used up."""
        self.is_shut = False
        """True: whoever comes now is refused, whatever his timeout is."""
        self._runtime = runtime
        self._begin = begin
        self._waiting: deque[tuple[Request, Message, float]] = deque()
        self._is_armed = False
        self._share = SHARE_MAX
        self._usual_s = 0.0
        """How long requests take, from their beginning, while nobody waits."""
        self._each_s = 0.0
        """How long it takes until the next one begins, while some wait."""
        self._began_s = self._begun = 0.0
        """Since when some wait, and how many have begun since; of a long time the later half."""
        self._stands = False
        """True: the queue has stood for a second, and not been gone for a second since."""
        self._since_s = 0.0
        """When there was last a reason for that to stay as it is."""

    def __len__(self) -> int:
        return len(self._waiting)

    def take(self, request: Request, message: Message, timeout_s: float) -> None:
        """Begin a request that comes after `until_s`, let it wait, or refuse it."""
        now_s = request.started_s
        if not self._is_armed:
            self._arm()
            self.until_s = now_s + SHARE_S
            self._begin(request, message)
            return
        self.until_s = 0.0
        wait_s = len(self._waiting) * self._each_s
        self.is_shut = self._stands and wait_s > WAIT_S_MAX
        if self.is_shut:
            self._since_s = now_s  # it is short only because of those who are refused
        if self.is_shut or wait_s > timeout_s / 2:
            request.fail("overloaded", TEXT)
        else:
            self._waiting.append((request, message, now_s + timeout_s))

    def _arm(self) -> None:
        self._is_armed = True
        self._runtime.timers.call_soon(self._next)

    def _next(self) -> None:
        """Begin what has waited longest, for a part of this turn."""
        self._is_armed = False
        waiting, clock, takes_s = self._waiting, self._runtime.clock, self._rounds.round_s
        now_s = began_s = clock.monotonic_s()
        self._judge(now_s, now_s - waiting[0][0].started_s if waiting else 0.0)
        if not waiting:
            self._began_s = self._begun = self._each_s = 0.0  # a pause of the process says nothing of the next queue
            self._usual_s += _SMOOTHING / 10 * (takes_s - self._usual_s)
            return
        self._usual_s = min(self._usual_s, takes_s)
        is_late = takes_s > self._usual_s + WAIT_S
        is_short = is_late or self.is_shut
        self._share = max(SHARE_MIN, 0.9 * self._share) if is_short else min(SHARE_MAX, self._share + 1.0)
        self._measure(began_s)
        begun = 0
        while waiting and begun < self._share:
            request, message, deadline_s = waiting.popleft()
            if not request.link.is_open:
                request.fail("not-connected", "the client has gone")
            elif now_s + takes_s >= deadline_s:
                request.fail("deadline-exceeded")
            else:
                self._begin(request, message)
                begun += 1
            now_s = clock.monotonic_s()
        self._begun += begun
        self.is_shut = False
        self._rounds.start_ready()
        if not waiting:
            self.until_s = now_s + SHARE_S
        self._arm()

    def _measure(self, now_s: float) -> None:
        """Learn how long each waits for the one before it."""
        self._began_s = self._began_s or now_s
        elapsed_s = now_s - self._began_s
        if elapsed_s > WAIT_S and self._begun:
            self._each_s = elapsed_s / self._begun
        if elapsed_s > 2 * STANDING_S:
            self._began_s += elapsed_s / 2
            self._begun /= 2

    def _judge(self, now_s: float, waited_s: float) -> None:
        """Take how long the first in the queue has waited: does it stand?"""
        if (waited_s > WAIT_S / 5) is self._stands:
            self._since_s = now_s
        elif now_s - self._since_s > STANDING_S:
            self._stands, self._since_s = not self._stands, now_s
