"""Detection of overloaded nodes from the load that they report in heartbeats.

Busy nodes are queried last for reads that other replicas can serve. Load never affects what counts as a quorum.
`kvnode.server.cluster.peers` measures and reports the load.

Only event-loop lag makes a node busy, because a read waits for nothing else at a node. Each node's lag is compared with
the median of all nodes, including the local one, because reordering does not help if all are equally busy.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import Final, NamedTuple

BUSY_US_MIN: Final = 5_000
"""Minimum event-loop lag, in microseconds, at which a node can count as busy.

A smaller lag is normal, because a few timer ticks or one large frame can cause it.
"""
_TIMES_THE_MEDIAN: Final = 3


class Load(NamedTuple):
    """The load that a node reports in heartbeats. The field order matches the wire format."""

    in_flight: int
    """Number of requests in progress."""
    loop_us: int
    """Event-loop lag in microseconds, smoothed over about a second."""
    commit_us: int
    """Latency of the node's disk sync in microseconds, as last measured on a small periodic write."""


def busy_nodes(loads: Sequence[Load | None]) -> int:
    """Return a bitmask of the nodes whose event-loop lag is far above the median. A load of None is unknown."""
    known = [load.loop_us for load in loads if load is not None]
    if len(known) < 2:
        return 0
    bound_us = max(BUSY_US_MIN, _TIMES_THE_MEDIAN * median(known))
    return sum(1 << index for index, load in enumerate(loads) if load is not None and load.loop_us > bound_us)
