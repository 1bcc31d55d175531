"""Tracks the health of all nodes as this node sees it, and decides in which order to contact replicas (R102).

The table has one row for each node. Several detectors write their findings into the rows, and `HealthTable.rank` turns
the rows into one verdict for each node. These are the verdicts, from best to worst:

| The node | Detector | Is contacted last for |
|---|---|---|
| is far away | `core.health.Baseline` | reads |
| has missed several reads | `coordinator.strong.reads` | reads |
| is busy | `core.load` | reads |
| is degraded, or answers probes slowly | `core.health` | every request |
| is suspected | `core.failure_detector` | every request |

Nodes of the last two kinds are *avoided*. The first three verdicts do not change the order for writes, because the
Paxos rounds of a key conflict if different nodes coordinate them. The order affects latency, never safety.
"""

from __future__ import annotations

from typing import Final

from kvnode.core.health import DISTANCE_S, Delays

MISSED_READS_S: Final = 0.5
"""Seconds for which reads try a node last, after that node has failed to answer several reads in time."""

Rank = tuple[bool, bool, bool, float, int]
"""The sort key that orders nodes from best to worst for a request. The tuple has these fields:

- Whether the failure detector suspects the node.
- Whether the node is suspected, degraded or slow.
- Whether the node is overloaded.
- The time until which the node is queried last because it did not answer reads.
- The node's network distance.
"""
_HEALTHY: Final[Rank] = (False, False, False, 0.0, 0)
_AVOIDANCE_FIELDS: Final = 2
"""How many leading fields of a `Rank` count for requests other than reads."""


class HealthRow:
    """What the health detectors have found about one node. Changes take effect with the next `HealthTable.rank`."""

    __slots__ = ("degraded", "distance", "is_busy", "is_slow", "latency", "misses_reads_until_s")

    def __init__(self) -> None:
        self.degraded = ""
        """Why the node reports itself as degraded, or "" if it reports itself as healthy."""
        self.is_slow = False
        """Whether the node answers probes much more slowly than the other nodes do."""
        self.is_busy = False
        """Whether the node reports far more load than the rest."""
        self.misses_reads_until_s = 0.0
        self.distance = 0
        self.latency = Delays()
        """The latest round-trip times, without the lag of the local event loop."""


class HealthTable:
    """The health of all nodes in the view, including the local one, by node index."""

    def __init__(self) -> None:
        self.rows: list[HealthRow] = []
        self.suspected = 0
        """Bitmask of the nodes that the failure detector suspects."""
        self.avoided = 0
        """Bitmask of the nodes that are suspected, degraded or slow. It may include the local one."""
        self._ranks: list[Rank] = []
        self._read_orders: dict[tuple[int, ...], list[tuple[int, ...]]] = {}
        """For each replica set, the cached orders in which reads query it.

        There are several orders, so that equally healthy replicas take turns. A change in any node's rank clears them.
        """

    @property
    def farthest_s(self) -> float:
        """The round-trip time to the farthest node, without any delay that load adds."""
        return DISTANCE_S * max([row.distance for row in self.rows])

    def latency_s(self, nodes: int) -> float:
        """Return the longest current round-trip time to the bitmask `nodes`, including any queue on the link."""
        return max([row.latency.sustained_s if nodes >> index & 1 else 0.0 for index, row in enumerate(self.rows)])

    def on_epoch(self, nodes: int) -> None:
        """Extend the table to `nodes` rows for a new ring, and clear the cached replica orders."""
        while len(self.rows) < nodes:
            self.rows.append(HealthRow())
            self._ranks.append(_HEALTHY)
        self._read_orders.clear()

    def on_missed_reads(self, index: int, now_s: float) -> None:
        """Query node `index` last for a while, from now on, because it has not answered several reads in time."""
        row = self.rows[index]
        is_new = row.misses_reads_until_s <= now_s
        row.misses_reads_until_s = now_s + MISSED_READS_S
        if is_new:
            self.rank(self.suspected, now_s)

    def rank(self, suspected: int, now_s: float) -> None:
        """Recompute each node's rank, which decides how early it is contacted, from its latest health data.

        `suspected` is the bitmask of the nodes that the failure detector suspects.
        """
        ranks: list[Rank] = []
        self.suspected = self.avoided = suspected
        for index, row in enumerate(self.rows):
            if row.degraded or row.is_slow:
                self.avoided |= 1 << index
            until_s = row.misses_reads_until_s if row.misses_reads_until_s > now_s else 0.0
            ranks.append(
                (bool(suspected >> index & 1), bool(self.avoided >> index & 1), row.is_busy, until_s, row.distance)
            )
        if ranks != self._ranks:
            self._ranks = ranks
            self._read_orders.clear()

    def order(self, nodes: tuple[int, ...], read_turn: int = -1) -> tuple[int, ...]:
        """Return `nodes`, which must not be empty, in the order in which to contact them.

        By default, suspected, degraded and slow nodes go last, and the others keep their order.

        For a read, pass an increasing counter as `read_turn`. The nodes are then sorted by health, load and distance,
        and the counter rotates the nodes that rank equally.
        """
        if read_turn < 0:
            return self._sorted(nodes, _AVOIDANCE_FIELDS) if self.avoided else nodes
        orders = self._read_orders.get(nodes)
        if orders is None:
            ring = tuple(sorted(nodes))  # keys with the same replicas must agree, so that their reads share a message
            orders = [self._sorted(ring[turn:] + ring[:turn], len(_HEALTHY)) for turn in range(len(ring))]
            self._read_orders[nodes] = orders
        return orders[read_turn % len(orders)]

    def _sorted(self, nodes: tuple[int, ...], fields: int) -> tuple[int, ...]:
        """Sort `nodes` from healthiest to least healthy, comparing only the first `fields` fields of each `Rank`."""
        return tuple(sorted(nodes, key=lambda index: self._ranks[index][:fields]))
