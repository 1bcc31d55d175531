"""The time that a node goes by: one for the whole cluster, which no single clock moves and which never goes back.

Decides: which time that is.  Leaves to others: what it is used for (R2-R5, R24, R63), and measuring the others' clocks.

Deadlines, expiry and what is remembered of operations (R24) need a time that does not go back: an outcome that was
forgotten at noon must not look as if it were still to come at ten.  Wall clocks do go back, when one that was ahead is
set right.  And a clock that is ahead does harm that outlasts the mistake, for promises and stamps stay.  So:

- **A majority decides.**  The node follows its machine's wall clock while that is near the clocks of a majority of the
  nodes, its own among them; if a majority is elsewhere, it goes by the middle one of all.
- **A leap is not followed until it is borne out.**  It shows at once, for the monotonic clock does not make it; until
  the others have been heard the node goes on from the time before, by the monotonic clock.  With every other node out
  of reach it keeps the time that it has: behind is harmless, ahead is not.
- **What a majority has shown stands.**  If their clocks are set back, time goes on from where it was, `_PACE` times as
  fast, until the clocks have caught up.  Nodes tell each other of that time in heartbeats and keep it on disk, so it
  holds for those that were away, and over restarts.  A node whose clock was ahead alone has shown it to nobody who
  agreed, and is back at once.
- **Where no majority can be heard, and clocks differ, the earliest is right**, but never before what a majority has
  shown.  With one of three nodes down the other two must agree all the same, or each refuses what the other promises;
  and what was promised at a time far ahead stands in the way until then.

Invariant: the monotonic clock is read before the wall clock.  Whatever stops the process between the two readings then
looks like a leap that is over with the next reading; the other way round the wall clock would be taken for late, and
when it is right again for leapt.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from statistics import median
from typing import Final

from kvnode.runtime import Clock

_PACE: Final = 0.9
"""Of real time, while clocks that were ahead catch up: two hours take twenty, and nobody's timeout or ttl is longer by
more than a ninth."""

_log: Final = logging.getLogger("kvnode")


class ClusterClock:
    """A `Clock` over the machine's, which is read once per call while nothing is wrong."""

    def __init__(self, clock: Clock, offset_ms_max: int, shown_ms: int = 0) -> None:
        """`shown_ms`: the time that a majority had shown in an earlier life of this node, from its disk."""
        self._clock = clock
        self.monotonic_s = clock.monotonic_s
        self._leap_ms_max = offset_ms_max
        self._near_ms = offset_ms_max // 2
        self._anchor_s = clock.monotonic_s()
        self._anchor_ms = float(clock.wall_ms())
        self._follows = True
        """False: the time goes on from the anchor by the monotonic clock, whatever the wall clock says."""
        self._shown_s, self._majority_ms = self._anchor_s, float(shown_ms)
        self._from_ms = self._until_ms = 0
        """Between these the wall clock is the time, without another thought."""
        self.ahead_ms = 0
        """How far time is ahead of the clocks because they were set back; 0: it is what they say."""

    def wall_ms(self) -> int:
        """Return the time that this node goes by."""
        now_ms = self._clock.wall_ms()
        if self._from_ms <= now_ms < self._until_ms:
            return now_ms
        return self._evaluate()

    def machine_ms(self) -> int:
        """Return the machine's wall clock, whatever is thought of it: what the others compare theirs with."""
        return self._clock.wall_ms()

    def majority_time_ms(self) -> int:
        """Return the latest time that a majority is known to have shown: for the other nodes, and for the disk."""
        return int(self._shown_at(self._clock.monotonic_s()))

    def learn(self, shown_ms: int) -> None:
        """Take what another node knows that a majority has shown."""
        now_s = self._clock.monotonic_s()
        if shown_ms > self._shown_at(now_s):
            self._shown_s, self._majority_ms = now_s, float(shown_ms)
            self._from_ms = self._until_ms = 0

    def on_offsets(self, offsets_ms: Sequence[tuple[int, int]], nodes: int) -> None:
        """Take how far the other machines are ahead of this node's time, each with its error, of `nodes` in all, and
        go by what a majority says, if there is one."""
        now_s = self._clock.monotonic_s()
        now_ms = self.wall_ms()
        own_ms = self._clock.wall_ms() - now_ms
        near = 1 + sum(abs(offset - own_ms) + error <= self._near_ms for offset, error in offsets_ms)
        far = sum(abs(offset - own_ms) - error > self._near_ms for offset, error in offsets_ms)
        middle_ms = median([own_ms, *(offset for offset, _ in offsets_ms)])
        if near * 2 > nodes or (far * 2 > nodes and middle_ms == own_ms):
            if not self._follows:
                _log.warning("most nodes bear this machine's wall clock out: this node follows it")
            self._follows, self._anchor_s, self._anchor_ms = True, now_s, float(now_ms + own_ms)
        elif far * 2 > nodes:
            if self._follows:
                _log.warning(
                    "this machine's wall clock is %+d ms off from most nodes': this node goes by theirs; set it right",
                    own_ms - middle_ms,
                )
            if self._follows or abs(now_ms + middle_ms - self._expected_ms(now_s)) > self._near_ms / 2:
                self._anchor_s, self._anchor_ms = now_s, now_ms + middle_ms
            self._follows = False
        else:
            self._go_by_the_earliest(min((sum(each) for each in offsets_ms), default=0))
            return
        self.learn(int(self._expected_ms(now_s)) - self._near_ms)
        self._evaluate()

    def _go_by_the_earliest(self, earliest_ms: int) -> None:
        """Take the clock that is so far ahead of this node's time, if it is clearly behind, and a majority was ever
        heard: what that has shown is a floor, without which a clock that has no battery would lead back to 1970."""
        now_s, now_ms = self._clock.monotonic_s(), self.wall_ms()
        if earliest_ms < -self._near_ms and self._majority_ms and self._shown_at(now_s) < now_ms - 2 * self._near_ms:
            _log.warning(
                "the clocks of the nodes in reach differ by %d ms, and no majority says which is right: this node goes"
                " by the earliest; set the other right",
                -earliest_ms,
            )
            self._follows, self._anchor_s, self._anchor_ms = False, now_s, float(now_ms + earliest_ms)
            self._evaluate()

    def _evaluate(self) -> int:
        """Follow the wall clock unless it has leapt, and never fall behind what a majority has shown."""
        now_s = self._clock.monotonic_s()
        now_ms = self._clock.wall_ms()
        expected_ms = self._expected_ms(now_s)
        leap_ms = now_ms - expected_ms
        if self._follows and leap_ms > self._leap_ms_max:
            _log.warning(
                "the wall clock leapt %d ms ahead of the monotonic one; until most nodes bear it out, this node goes on"
                " from the time before",
                leap_ms,
            )
            self._follows = False
        elif not self._follows and abs(leap_ms) <= self._near_ms:
            _log.warning("the wall clock is back where it was expected; this node follows it again")
            self._follows = True
        if self._follows:
            self._anchor_s, self._anchor_ms = now_s, float(now_ms)
            expected_ms = float(now_ms)
        shown_ms = self._shown_at(now_s)
        self._note_ahead(max(0, round(shown_ms - expected_ms)))
        if self._follows and not self.ahead_ms:
            self._from_ms, self._until_ms = now_ms, now_ms + self._leap_ms_max
        else:
            self._from_ms = self._until_ms = 0
        return int(max(expected_ms, shown_ms))

    def _expected_ms(self, now_s: float) -> float:
        return self._anchor_ms + (now_s - self._anchor_s) * 1000

    def _shown_at(self, now_s: float) -> float:
        return self._majority_ms + (now_s - self._shown_s) * 1000 * _PACE

    def _note_ahead(self, ahead_ms: int) -> None:
        if ahead_ms > self._leap_ms_max and not self.ahead_ms:
            _log.warning(
                "most nodes' wall clocks were set back: time goes on from %d ms ahead of them, a tenth slower, until"
                " they have caught up",
                ahead_ms,
            )
        self.ahead_ms = ahead_ms
