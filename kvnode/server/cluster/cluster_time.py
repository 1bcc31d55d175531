"""Cluster time: a wall clock agreed by a majority of nodes, which never goes back and which no single clock can move.

Deadlines, expiry and deduplication (R2-R5, R24, R63) need a time that does not go back: an operation whose outcome was
discarded at noon must not look new again at ten. Wall clocks do go back when one that was ahead is corrected. A clock
that is ahead also does lasting harm, because its promises and timestamps persist. The rules are:

- **The majority wins.** A node follows its own wall clock while that is close to the clocks of a majority of the nodes,
  itself included. If a majority is far from it, the node uses the median of all clocks.
- **A forward jump is followed only once other nodes confirm it.** A jump is detected immediately by comparison with the
  monotonic clock. Until it is confirmed, the node extrapolates from the time before the jump. If no other node is
  reachable it keeps doing so, because being behind is harmless and being ahead is not.
- **A large jump must also last.** Clocks that share a time server are wrong together, and following them cannot be
  undone. A node that has just started, or whose machine has slept, has no better time and does not wait (R235).
  Meanwhile, `TtlGate` refuses the TTLs that the step would cut short (R260).
- **Time never falls below the majority time**, the latest time that a majority of clocks has reached. If those clocks
  are set back, time continues from there at `_PACE` times real speed until they catch up. Nodes exchange the majority
  time in heartbeats and store it on disk, so it also binds nodes that were down, and survives restarts. A node whose
  clock alone was ahead has not advanced the majority time, and goes back immediately.
- **Without a majority, the earliest clock wins**, but never one before the majority time. With one of three nodes down,
  the other two must still agree, or each rejects the other's ballots. The earlier clock is the safe choice, because a
  promise with a time far ahead blocks its key until that time.

Invariant: the monotonic clock is read before the wall clock. A process pause between the two readings then looks like a
forward jump that ends with the next reading. In the opposite order, the wall clock would first look late, and then look
as if it had jumped.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from math import inf
from statistics import median
from typing import Final

from kvclient.wire.values import TIME_STEP_MS
from kvnode.server.runtime import JUMP_MS, Clock

_PACE: Final = 0.9
"""Speed of cluster time, as a fraction of real time, after the wall clocks were set back.

Cluster time never goes back, so it runs slowly until the clocks catch up. A two-hour correction takes twenty hours.
Meanwhile, timeouts and TTLs last at most a ninth longer.
"""
_LARGE_STEP_MS: Final = 15 * 60_000
"""A smaller forward step is followed at once. If it was a mistake, the clocks catch up within two and a half hours."""
_LARGE_STEP_DELAY_S: Final = 30.0
"""How long a large step must last. It is short, because writes with a longer TTL are refused meanwhile (R260)."""
_DOUBT_S: Final = 2.0
"""The longest wait for the other nodes' clocks after one clock has jumped by more than `JUMP_MS`."""

_log: Final = logging.getLogger("kvnode")


class ClusterClock:
    """A `Clock` that returns cluster time: the machine's wall clock, guarded against jumps and skew.

    In the normal case each call reads the machine's clock once.
    """

    def __init__(
        self, clock: Clock, offset_ms_max: int, majority_time_ms: int = 0, slept_s: Callable[[], float] | None = None
    ) -> None:
        """Create a cluster clock that is based on the machine's `clock`.

        `offset_ms_max` is the allowed difference between two nodes' clocks. `majority_time_ms` is the latest time that
        a majority of the clocks was known to have reached before this node restarted. `slept_s` is as in `Runtime`.
        """
        self._wall_ms = clock.wall_ms
        self.monotonic_s = clock.monotonic_s
        self._jump_ms_max = offset_ms_max
        self._near_ms = offset_ms_max // 2
        """Two clocks agree if they differ by at most this much."""
        self._anchor_s = clock.monotonic_s()
        self._anchor_ms = float(clock.wall_ms())
        self._trusts_machine = True
        """Whether the machine's wall clock is trusted.

        If not, time is extrapolated from `_anchor_ms`, a last good value, with the monotonic clock.
        """
        self._majority_s = self._anchor_s
        self._majority_ms = float(majority_time_ms)
        self._from_ms = self._until_ms = 0
        """Wall clock readings from `_from_ms` up to `_until_ms` are used without a check for a clock jump."""
        self._slept_s = slept_s
        self._counted_sleep_s = slept_s() if slept_s is not None else 0.0
        """The part of the machine's sleep that cluster time already includes."""
        self._large_step_due_s: float | None = self._anchor_s
        """When a large step may be followed, or None if none is pending. A node that starts may follow one at once."""
        self._lead_ms = max(self._anchor_ms, self._majority_ms) - self._anchor_s * 1000
        """Cluster time minus monotonic time, at the latest `take_step`."""
        self._machine_lead_ms = self._anchor_ms - self._anchor_s * 1000
        """The machine's wall clock minus monotonic time, at the latest `_evaluate`."""
        self._has_jumped = False
        self._is_step_pending = False
        self._doubt_until_s = self._near_step_until_s = -inf
        self.skipped_ms = 0
        """A time in the middle of the latest step above `JUMP_MS`, or 0. Any earlier time precedes that step."""
        self.ahead_ms = 0
        """How far cluster time is ahead of the wall clocks; normally 0.

        It is positive after the clocks were set back, because cluster time never goes back.
        """

    def wall_ms(self) -> int:
        """Return the cluster time in milliseconds since the Unix epoch."""
        now_ms = self._wall_ms()
        if self._from_ms <= now_ms < self._until_ms:
            return now_ms
        return self._evaluate()

    def machine_ms(self) -> int:
        """Return the machine's uncorrected wall clock, which other nodes compare with their own."""
        return self._wall_ms()

    def majority_time_ms(self) -> int:
        """Return the latest time that a majority of clocks is known to have reached.

        It is sent to peers and stored on disk.
        """
        return int(self._majority_at(self.monotonic_s()))

    def take_step(self) -> bool:
        """Return whether cluster time has stepped forward since the previous call."""
        now_s = self.monotonic_s()
        before_ms = self._lead_ms
        now_ms = self.wall_ms()
        self._lead_ms = now_ms - now_s * 1000
        step_ms = self._lead_ms - before_ms
        if step_ms > JUMP_MS:
            self.skipped_ms = now_ms - int(step_ms / 2)
            self._near_step_until_s = now_s + _LARGE_STEP_DELAY_S
        return step_ms > TIME_STEP_MS

    def take_jump(self) -> bool:
        """Return whether the machine's clock has jumped by more than `JUMP_MS`, either way, since the previous call."""
        has_jumped, self._has_jumped = self._has_jumped, False
        return has_jumped

    def begin_doubt(self) -> None:
        """Note that a node's clock has jumped, so that the known offsets may hide a pending step (R260)."""
        self._doubt_until_s = self.monotonic_s() + _DOUBT_S
        self._near_step_until_s = max(self._near_step_until_s, self._doubt_until_s)

    def end_doubt(self) -> None:
        """Note that `on_offsets` has had offsets that were measured after the jump."""
        self._doubt_until_s = -inf

    def is_in_doubt(self) -> bool:
        """Return whether it is not yet known if most clocks have made the jump that one of them has."""
        return self.monotonic_s() < self._doubt_until_s

    def is_near_step(self) -> bool:
        """Return whether a step may be pending, or has just been taken. Nearly always, the answer is no."""
        self.wall_ms()  # this notices a jump of the machine's clock before the next tick would
        return self.monotonic_s() < self._near_step_until_s

    def until_step_ms(self) -> int | None:
        """Return how long it is until cluster time follows a large step of most clocks, or None if none is pending."""
        due_s = self._large_step_due_s
        if due_s is None or not self._is_step_pending:
            return None
        return max(0, int(1000 * (due_s - self.monotonic_s())))

    def learn(self, majority_time_ms: int) -> None:
        """Advance the local majority time to the value that another node reports, if that value is later.

        The majority time is the latest time that a majority of the nodes' clocks is known to have reached.
        """
        now_s = self.monotonic_s()
        if majority_time_ms > self._majority_at(now_s):
            self._majority_s = now_s
            self._majority_ms = float(majority_time_ms)
            self._from_ms = self._until_ms = 0

    def on_offsets(self, offsets_ms: Sequence[tuple[int, int]], nodes: int) -> None:
        """Adjust cluster time to agree with a majority of the nodes' clocks.

        If no majority agrees, use the clock that is furthest behind.

        Args:
            offsets_ms: A pair of (offset, measurement error) for each reachable node. The offset is how far that
                node's clock is ahead of this node's time.
            nodes: The total number of nodes, including this one.
        """
        slept_s = self._slept_s() if self._slept_s is not None else 0.0
        now_s = self.monotonic_s()
        now_ms = self.wall_ms()
        own_offset_ms = self._wall_ms() - now_ms
        near = 1
        far = 0
        # A sample with a slow round trip is an interval, and counts only if all of it is near or far (R4).
        for offset_ms, error_ms in offsets_ms:
            distance_ms = abs(offset_ms - own_offset_ms)
            if distance_ms + error_ms <= self._near_ms:
                near += 1
            elif distance_ms - error_ms > self._near_ms:
                far += 1
        median_ms = median([own_offset_ms, *(offset for offset, _ in offsets_ms)]) if far else own_offset_ms
        has_majority = near * 2 > nodes
        is_outvoted = far * 2 > nodes
        # If all clocks disagree, the nodes must still choose the same one, so they take the median.
        is_median = is_outvoted and median_ms == own_offset_ms
        is_confirmed = has_majority or is_median
        if not (has_majority or is_outvoted):
            # Each sample counts with its latest possible time, so that a slow round trip sets no clock back.
            self._use_earliest(min((offset_ms + error_ms for offset_ms, error_ms in offsets_ms), default=0))
            # This node cannot confirm a pending step now, so it must not refuse TTLs for longer than the usual wait.
            self._is_step_pending = bool(self.until_step_ms())
            return
        step_ms = float(own_offset_ms if is_confirmed else median_ms)
        self._is_step_pending = self._delays(step_ms - (slept_s - self._counted_sleep_s) * 1000, now_s)
        if self._is_step_pending:  # time runs on from before the step
            self._near_step_until_s = now_s + _LARGE_STEP_DELAY_S
        elif is_confirmed:
            self._counted_sleep_s = slept_s
            if not self._trusts_machine:
                _log.warning("a majority of nodes confirms the local wall clock; using it again")
            self._trusts_machine = True
            self._anchor_s = now_s
            self._anchor_ms = float(now_ms + own_offset_ms)
        else:
            if self._trusts_machine:
                _log.warning(
                    "clock skew: the local clock is %+d ms from the majority; using the majority's time. Check NTP",
                    own_offset_ms - median_ms,
                )
            # Moving to every new sample would pass the noise of the measurements on to cluster time.
            if self._trusts_machine or abs(now_ms + median_ms - self._expected_ms(now_s)) > self._near_ms / 2:
                self._anchor_s = now_s
                self._anchor_ms = now_ms + median_ms
            self._trusts_machine = False
        self.learn(int(self._expected_ms(now_s)) - self._near_ms)
        self._evaluate()

    def _delays(self, step_ms: float, now_s: float) -> bool:
        """Return whether to wait before following a majority of clocks that is `step_ms` ahead (R235)."""
        if step_ms > _LARGE_STEP_MS:
            due_s = self._large_step_due_s
            if due_s is None:
                self._large_step_due_s = due_s = now_s + _LARGE_STEP_DELAY_S
                _log.warning(
                    "most clocks jumped forward by %d s; cluster time will follow in %d s unless they are set back."
                    " Until then, writes with a longer TTL are refused",
                    step_ms / 1000,
                    _LARGE_STEP_DELAY_S,
                )
            if now_s < due_s:
                return True
        self._large_step_due_s = None
        return False

    def _use_earliest(self, earliest_ms: int) -> None:
        """Set cluster time back to the clock that is furthest behind. Call this if no majority of the clocks agrees.

        `earliest_ms` is that clock's offset from this node's time. Nothing changes unless that clock lags by more than
        half the maximum allowed offset.

        The lower bound is the latest time that a majority of clocks is known to have reached. Nothing changes while
        that bound is unknown, because a machine without a clock battery could set the time back to 1970.
        """
        now_s = self.monotonic_s()
        now_ms = self.wall_ms()
        if earliest_ms < -self._near_ms and self._majority_ms and self._majority_at(now_s) < now_ms - 2 * self._near_ms:
            _log.warning(
                "clock skew: the clocks of the reachable nodes differ by %d ms and there is no majority; using the"
                " earliest clock. Check NTP on all nodes",
                -earliest_ms,
            )
            self._trusts_machine = False
            self._anchor_s = now_s
            self._anchor_ms = float(now_ms + earliest_ms)
            self._evaluate()

    def _evaluate(self) -> int:
        """Compute and return the current cluster time.

        This is normally the wall clock. If that clock has jumped forward or disagrees with the other nodes, the time is
        extrapolated with the monotonic clock instead. The result is never less than the latest time that a majority of
        clocks has reached.
        """
        now_s = self.monotonic_s()
        now_ms = self._wall_ms()
        self._note_jump(now_ms - now_s * 1000)
        expected_ms = self._expected_ms(now_s)
        jump_ms = now_ms - expected_ms
        # Promises and timestamps from the future would persist after the clock has been corrected.
        if self._trusts_machine and jump_ms > self._jump_ms_max:
            _log.warning(
                "the wall clock jumped forward by %d ms; ignoring the jump until a majority of nodes confirms"
                " the new time",
                jump_ms,
            )
            self._trusts_machine = False
        elif not self._trusts_machine and abs(jump_ms) <= self._near_ms:
            _log.warning("the wall clock has returned to the expected time; using it again")
            self._trusts_machine = True
        if self._trusts_machine:
            self._anchor_s = now_s
            self._anchor_ms = float(now_ms)
            expected_ms = float(now_ms)
        majority_time_ms = self._majority_at(now_s)
        self._note_ahead(max(0, round(majority_time_ms - expected_ms)))
        # Only while cluster time is the machine's own may `wall_ms` return a reading unchecked.
        if self._trusts_machine and not self.ahead_ms:
            self._from_ms = now_ms
            self._until_ms = now_ms + self._jump_ms_max
        else:
            self._from_ms = self._until_ms = 0
        return int(max(expected_ms, majority_time_ms))

    def _note_jump(self, machine_lead_ms: float) -> None:
        if abs(machine_lead_ms - self._machine_lead_ms) > JUMP_MS:
            self._has_jumped = True
            self.begin_doubt()
        self._machine_lead_ms = machine_lead_ms

    def _expected_ms(self, now_s: float) -> float:
        return self._anchor_ms + (now_s - self._anchor_s) * 1000

    def _majority_at(self, now_s: float) -> float:
        return self._majority_ms + (now_s - self._majority_s) * 1000 * _PACE

    def _note_ahead(self, ahead_ms: int) -> None:
        if ahead_ms > self._jump_ms_max and not self.ahead_ms:
            _log.warning(
                "the wall clocks of a majority of nodes were set back; cluster time is %d ms ahead of them and runs"
                " 10%% slower until they catch up",
                ahead_ms,
            )
        self.ahead_ms = ahead_ms
