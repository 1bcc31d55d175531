"""Read repair: sends the result of a read to the replicas that returned something older (R176).

`core.read_quorum` and `strong.reads` find those replicas. `Acceptor.on_read_repair` stores what they receive.
"""

from __future__ import annotations

from kvclient.wire.values import Ballot, Version
from kvnode.core.model.record import NO_RECORD, Record
from kvnode.core.model.version import version_is_from
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Peers
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.metrics import Statistics


class ReadRepair:
    """Sends one key's state to a replica that lacks it."""

    def __init__(self, peers: Peers, budget: RepairBudget, hints: Hints, statistics: Statistics, node_id: int) -> None:
        self._peers = peers
        self._budget = budget
        self._hints = hints
        self._statistics = statistics
        self._node_id = node_id

    def is_on_its_way(self, index: int, key: bytes, version: Version) -> bool:
        """Return whether this node is still sending its own write to replica `index`, so a repair would repeat it."""
        was_just_sent = self._hints.unacked.latest_recipients(key) >> index & 1 != 0
        # After a lost link or a rejection, the backlog of hints is unknown or not empty.
        return was_just_sent and version_is_from(version, self._node_id) and self._hints.backlog(index) == (0, False)

    def repair(self, index: int, key: bytes, ballot: Ballot, record: Record, overlay: bytes = b"") -> bool:
        """Call `send` for a replica that a read found to be behind, and count the read repair if it was sent."""
        if not self.send(index, key, ballot, record, overlay):
            return False
        self._statistics.read_repairs += 1
        return True

    def send(self, index: int, key: bytes, ballot: Ballot, record: Record, overlay: bytes = b"") -> bool:
        """Send replica `index` a key's chosen `record`, its eventual write (`overlay`), or both (R12, R20, R31).

        Return whether the repair was sent. No reply is awaited. Nothing is sent if the rate limit for repair is reached
        or the link is full. A later read or background repair then updates the replica.
        """
        link = self._peers.nodes[index].link
        size_bytes = len(key) + len(record.body) + len(record.dedup_table) + len(overlay)
        if link is None or not self._budget.take(size_bytes):
            return False
        committed = record if ballot else NO_RECORD
        fields = [key, ballot, committed.body, committed.dedup_table, overlay]
        return link.send(m.Records(0, self._peers.view.epoch, fields))
