"""Decides whether a node or one of its peers is degraded, by outlier detection with hysteresis (R101).

Delays are sampled once per *slot* of `SLOT_S` seconds, and each sample is the longest delay in its slot. A node is slow
if its delay meets three conditions:

- It is *sustained*, which means that it lasts for several slots. A single pause yields at most two samples, so it never
  makes a node slow.
- It exceeds an absolute limit.
- It is several times the delay of most other nodes, so overload of the whole cluster makes no node slow.

A node's sustained delay is compared with the median delay that each other node reports. A median rises one slot earlier
than a sustained delay. Nodes that become slow together therefore learn about each other before any of them counts as an
outlier.

The verdicts affect routing and readiness, never safety. `kvnode.server.cluster.health_monitor` takes the samples.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from kvclient.wire.status import CATCHING_UP, DISK_FULL, NO_QUORUM, SLOW_DISK, SLOW_LOOP, SLOW_NETWORK

SLOT_S: Final = 0.25
LIMITS_S: Final = {SLOW_LOOP: 0.1, SLOW_DISK: 0.1, SLOW_NETWORK: 0.06}
"""The shortest delay that counts as slow, for each cause: the event loop, the disk and the network.

The event loop is listed first, and so takes precedence, because its lag inflates the other measurements.
"""
RECOVERY_SLOTS: Final = 8
"""Number of consecutive good sampling periods after which a slow node counts as healthy again.

A period is good if the node's median delay is below half the limit.
"""
NO_QUORUM_SLOTS: Final = 3
"""Number of consecutive sampling periods without a reachable majority after which a node counts as degraded.

The number is high enough that a normal reconnection does not make the node degraded.
"""
DISTANCE_S: Final = 0.02
"""The unit of network distance, in seconds of round-trip time.

Round-trip times are rounded down to whole units, so that reads treat the nodes of one region as equally near.
"""
WRITE_TRIPS: Final = 4
"""The round trips that a strong write may need: two for the key's running round, and two for its own."""
DISTANT_QUORUM_S: Final = 0.125
"""The round trip from which `WRITE_TRIPS` exceed the half second after which a new client hedges a write."""
_WINDOW: Final = 5
_TIMES_THE_OTHERS: Final = 3.0
_BASELINE_S: Final = 300.0


class Delays:
    """A sliding window of samples of one kind of delay, such as event-loop lag."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque([0.0] * _WINDOW, maxlen=_WINDOW)
        self.sustained_s = 0.0
        """The second-lowest delay in the window: all samples but one are at least this long."""
        self.median_s = 0.0

    def add(self, delay_s: float) -> None:
        """Add the delay of one sampling period, and update the median and the sustained delay."""
        self._samples.append(delay_s)
        ordered = sorted(self._samples)
        self.sustained_s = ordered[1]
        self.median_s = ordered[_WINDOW // 2]


class Baseline:
    """Tracks the shortest round-trip time of a link over the last five to ten minutes.

    Delays are measured against this baseline, so that a distant node does not count as slow.
    """

    def __init__(self) -> None:
        self._earlier_s = self._current_s = float("inf")
        self._until_s = 0.0

    def add(self, rtt_s: float, now_s: float) -> None:
        """Record a completed round trip."""
        if now_s >= self._until_s:
            self._earlier_s = self._current_s
            self._current_s = rtt_s
            self._until_s = now_s + _BASELINE_S
        self._current_s = min(self._current_s, rtt_s)

    @property
    def distance(self) -> int:
        """The link's shortest recent round-trip time in whole units of `DISTANCE_S`, or 0 if none was measured."""
        shortest_s = min(self._earlier_s, self._current_s)
        return 0 if shortest_s == float("inf") else int(shortest_s / DISTANCE_S)

    def excess_s(self, rtt_s: float) -> float:
        """Return by how much `rtt_s` exceeds the link's shortest recent round trip, or 0 if none was measured."""
        return max(0.0, rtt_s - min(self._earlier_s, self._current_s))


def is_outlier(delay_s: float, others_s: Sequence[float]) -> bool:
    """Return whether one node's delay, `delay_s`, is far above the other nodes' delays, `others_s`.

    This is true if more than half of the other nodes are several times faster.
    """
    faster = len([other_s for other_s in others_s if _TIMES_THE_OTHERS * other_s < delay_s])
    return 2 * faster > len(others_s)


class Slowness:
    """Decides whether a node is slow, based on samples of one kind of delay, such as disk latency."""

    def __init__(self, limit_s: float) -> None:
        self.delays = Delays()
        self.is_outlier = False
        """Whether the sustained delay exceeds the limit, and is far above that of the other nodes."""
        self.is_exempt = False
        """Whether the delay has a harmless explanation. The node then does not become slow, but may remain so."""
        self.is_slow = False
        self._limit_s = limit_s
        self._good_slots = 0

    def add(self, delay_s: float, others_s: Sequence[float]) -> None:
        """Add this node's delay for one sampling period, and update `is_slow`.

        `others_s` holds the median delay of each other node.
        """
        delays = self.delays
        delays.add(delay_s)
        self.is_outlier = delays.sustained_s >= self._limit_s and is_outlier(delays.sustained_s, others_s)
        if self.is_outlier and (self.is_slow or not self.is_exempt):
            self.is_slow = True
            self._good_slots = 0
        elif self.is_slow:
            self._good_slots = self._good_slots + 1 if delays.median_s < self._limit_s / 2 else 0
            # Once most nodes are slow, avoiding this one no longer helps.
            has_company = not is_outlier(max(delays.median_s, _TIMES_THE_OTHERS * self._limit_s), others_s)
            self.is_slow = self._good_slots < RECOVERY_SLOTS and not has_company


class NodeHealth:
    """A node's assessment of its own health: whether it is degraded, and why."""

    def __init__(self) -> None:
        self.degraded = ""
        """Why the node is degraded, or "" if it is healthy."""
        self.causes = {cause: Slowness(limit_s) for cause, limit_s in LIMITS_S.items()}
        self.sync_overdue = False
        """True if the current disk write is taking too long, or if the disk has been found slow.

        A single slow write sets this flag, whereas `degraded` is set only after several slow samples.
        """
        self.is_hanging = False
        """Whether the current disk write has taken so long that the node counts as behind (R184)."""
        self.unheard = 0
        """Bitmask of the running peers whose writes cannot reach this node, because of a broken link (R226)."""
        self.is_stalled = False
        """Whether the disk is full or hangs, so that the node cannot keep its copies of keys up to date (R184)."""
        self.quorum_trip_s = 0.0
        """The round trip within which a majority of the nodes has answered the latest probes."""
        self.has_distant_quorum = False
        """Whether `quorum_trip_s` is long, and not because this node alone has become slow (R258)."""
        self._behind = ""
        self._slots_without_quorum = 0

    @property
    def delay_s(self) -> float:
        """The greatest of this node's three median delays: event loop, disk and network.

        Other nodes compare their own delays with this value.
        """
        return max([slowness.delays.median_s for slowness in self.causes.values()])

    @property
    def reported_cause(self) -> str:
        """The cause to show to an operator, which names a hanging disk even if all disks hang.

        No disk is an outlier then. `degraded` does not name it, because routing and readiness would shun every node.
        """
        return SLOW_DISK if self.is_hanging and self.degraded in ("", CATCHING_UP) else self.degraded

    def on_sync_age(self, age_s: float) -> None:
        """Record for how long the current disk write has been in progress; 0 if there is none."""
        self.sync_overdue = age_s >= LIMITS_S[SLOW_DISK] or self.causes[SLOW_DISK].is_slow

    def on_behind(self, cause: str) -> None:
        """Record why the node is behind, which makes it degraded, or "" if it is current (R184)."""
        self._behind = cause
        if self.degraded != NO_QUORUM:
            self.degraded = self._cause()

    def add(self, delays_s: dict[str, float], others_s: Sequence[float], has_quorum: bool) -> None:
        """Record the delays of one sampling period, and update `degraded`.

        `delays_s` maps each cause, such as the disk, to its delay. `others_s` holds the median delay that each other
        node reports. `has_quorum` says whether this node can reach a majority of the nodes.
        """
        for cause, slowness in self.causes.items():
            slowness.add(delays_s[cause], others_s)
        if delays_s[SLOW_LOOP] >= 2 * SLOT_S:  # otherwise, the longer the stalls, the later they would be detected
            self.causes[SLOW_LOOP].add(delays_s[SLOW_LOOP], others_s)
        self._slots_without_quorum = 0 if has_quorum else self._slots_without_quorum + 1
        if not has_quorum and (self.degraded or self._slots_without_quorum >= NO_QUORUM_SLOTS):
            self.degraded = NO_QUORUM
        else:
            self.degraded = self._cause()

    def on_quorum_trip(self, trip_s: float, excess_s: float, others_s: Sequence[float]) -> None:
        """Record the round trip to a majority, of which `excess_s` is more than usual. `others_s` is as in `add`."""
        self.quorum_trip_s = trip_s
        is_slow_alone = excess_s >= LIMITS_S[SLOW_NETWORK] and is_outlier(excess_s, others_s)
        self.has_distant_quorum = trip_s >= DISTANT_QUORUM_S and not is_slow_alone

    def _cause(self) -> str:
        slow = [cause for cause, slowness in self.causes.items() if slowness.is_slow]
        return slow[0] if slow and self._behind != DISK_FULL else self._behind
