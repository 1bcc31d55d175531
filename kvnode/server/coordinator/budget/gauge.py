"""Track the size of a store that has a size limit, as the sum of its partitions' sizes (R157).

Each partition has a *leader*, which reports the partition's size. The leader is the first replica that is sending
reports and has not missed writes. A node measures the partitions that it leads, and takes the other sizes from the
latest reports. No request therefore waits for another node. A partition whose replicas are all unavailable keeps its
last size.
"""

from __future__ import annotations

from typing import Final

from kvnode.config import StoreConfig
from kvnode.server import messages as m
from kvnode.server.cluster.peers import Peers
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.usage import StoreUsage

REFRESH_S: Final = 0.5
"""Maximum time between two reports in which a node sends its partitions' sizes to the other nodes."""
_SILENCE_S: Final = 4 * REFRESH_S
"""If a node sends no report of its partitions' sizes for this long, other replicas take over reporting them."""
_NUMBER_MAX: Final = 1 << 56


class ReceivedReport:
    """The latest budget report of another node, and when it arrived."""

    def __init__(self, report: m.BudgetReport, at_s: float) -> None:
        self.report = report
        self.at_s = at_s


class Gauge:
    """Tracks the cluster-wide size of one store that has a size limit.

    It also determines the partitions whose sizes this node must report to the other nodes.
    """

    def __init__(self, store: StoreConfig, peers: Peers, usage: StoreUsage, now_s: float) -> None:
        self.store = store
        self.name = store.name.encode()
        self.bytes_max: int = store.bytes_max
        self.nodes = 1
        self.state = m.BUDGET_COUNTING
        """The state of this node's partition sizes.

        It is BUDGET_READY if they are current, BUDGET_COUNTING while they may be too low, and BUDGET_BEHIND if the
        node may have missed writes.
        """
        self.led: set[int] = set()
        """The partitions that this node leads. It reports their sizes and evicts their keys."""
        self.leaders: dict[int, int] = {}
        """The index of each partition's leader as of the last tick, or -1 if the partition has none."""
        self.own_bytes = 0
        """The total size of the partitions that this node measures itself, instead of using other nodes' reports.

        The value dates from the latest measurement, which a call of `size_bytes` may refresh.
        """
        self.reports: list[ReceivedReport] = []
        """The latest budget reports of the other nodes, as of the last tick.

        A node is left out if it is unresponsive or has stopped reporting.
        """
        self.awaits_reports = True
        """Whether some node has not reported its sizes since the limit was set, or since this node was last behind."""
        self._peers = peers
        self._usage = usage
        self._current_since_s = now_s
        """When the limit was set, or this node was last behind. An earlier report may predate the deletes it missed."""
        self._received: dict[int, ReceivedReport] = {}
        self._has_counted = False
        self._owners: list[tuple[int, ...]] = []
        self._replicated: list[int] = []
        self._measured: set[int] = set()
        """The partitions whose sizes this node computes from its own rows.

        These are the partitions whose sizes it reports to other nodes, plus any local partition that no node reports.
        """
        self._sizes: list[int] = []
        self._total_bytes = 0
        self._leaders_chosen_for = (-1, -1)
        """The bitmasks of the ready and the counting nodes from which `leaders` was computed."""
        self._changed_bytes = 0
        """The value of `StoreUsage.changed_bytes` at the time when the partition sizes were last read.

        Its increase since then bounds the error of those sizes. The net change of the store's local size is no such
        bound: a write to a partition that another node leads can cancel out removals from those that this node leads.
        """
        self.configure(store)

    def configure(self, store: StoreConfig) -> None:
        """Adopt new store settings or a new ring. The next tick determines which node reports each partition's size."""
        view = self._peers.view
        placements = view.of_store(store.name)
        self.store = store
        self.bytes_max = store.bytes_max
        self.nodes = 1 + len(view.others)
        self._owners = [each.owners for each in placements]
        self._replicated = [partition for partition, each in enumerate(placements) if each.is_local]
        self._leaders_chosen_for = (-1, -1)
        if len(self._sizes) != len(placements):
            self._sizes = [0] * len(placements)
            self._total_bytes = 0
            self._measured = set(self._replicated)
            self._measure()

    def on_report(self, index: int, report: m.BudgetReport, now_s: float) -> bool:
        """Record the budget report of node `index`, and return whether to send it one back. Raises MessageError."""
        numbers = [report.growing_bytes, report.shrinking_bytes, report.leaving_bytes, report.unlisted_bytes]
        numbers += [number for pairs in (report.sizes, report.oldest) for pair in pairs for number in pair]
        if min(numbers) < 0 or max(numbers) > _NUMBER_MAX:
            raise m.MessageError("a budget report has a number that is out of range")
        for partition, size_bytes in report.sizes:
            if partition < len(self._sizes) and partition not in self._measured:
                self._set_size(partition, size_bytes)
        before = self._received.get(index)
        if before is None:
            self._received[index] = ReceivedReport(report, now_s)
            return True
        is_new = before.report.state != report.state or now_s > before.at_s + _SILENCE_S
        before.report = report
        before.at_s = now_s
        return is_new

    def tick(self, now_s: float, *, is_behind: bool) -> None:
        """Choose the replica that reports each partition's size to the cluster, and update the local partitions' sizes.

        `is_behind` is true if this node may have missed writes. It then reports no partition. A node with a stalled
        disk or a broken link reports only those without a current replica, so that their eviction goes on.
        """
        peers = self._peers
        usages = self._usage.partitions
        self._has_counted = self._has_counted or all(usages[partition] is not None for partition in self._replicated)
        is_complete = self._has_counted and not (peers.health.is_stalled or peers.health.unheard)
        self.state = m.BUDGET_BEHIND if is_behind else m.BUDGET_READY if is_complete else m.BUDGET_COUNTING
        states = {peers.view.local: self.state}
        self.reports = []
        self.awaits_reports = False
        if is_behind:
            self._current_since_s = now_s
        may_wait = now_s < self._current_since_s + _SILENCE_S
        for index in peers.view.others:
            received = self._received.get(index)
            if not peers.responsive >> index & 1:
                continue
            if received is not None and now_s < received.at_s + _SILENCE_S:
                states[index] = received.report.state
                self.reports.append(received)
            elif may_wait and received is None:
                states[index] = m.BUDGET_READY
            if may_wait and (received is None or received.at_s < self._current_since_s):
                self.awaits_reports = True
        ready = sum([1 << index for index, state in states.items() if state == m.BUDGET_READY])
        counting = sum([1 << index for index, state in states.items() if state == m.BUDGET_COUNTING])
        if (ready, counting) != self._leaders_chosen_for:
            self._leaders_chosen_for = (ready, counting)
            self._find_leaders(ready, counting)
        self._measure()

    def _find_leaders(self, ready: int, counting: int) -> None:
        local = self._peers.view.local
        replicated = set(self._replicated)
        self.led = set()
        self._measured = set()
        for partition, owners in enumerate(self._owners):
            candidates = [index for index in owners if ready >> index & 1]
            candidates += [index for index in owners if counting >> index & 1]
            leader = self.leaders[partition] = candidates[0] if candidates else -1
            if partition in replicated and leader in (local, -1):
                self._measured.add(partition)
                if leader == local:
                    self.led.add(partition)

    def _measure(self) -> None:
        """Update the sizes of the partitions that this node counts from its own rows.

        A partition whose counts are being rebuilt keeps its previous size.
        """
        self._changed_bytes = self._usage.changed_bytes(self.store.name)
        own_bytes = 0
        for partition in self._measured:
            usage = self._usage.partitions[partition]
            if usage is not None:
                counts = usage.stores.get(self.name)
                self._set_size(partition, 0 if counts is None else counts.live_bytes)
            own_bytes += self._sizes[partition]
        self.own_bytes = own_bytes

    def _set_size(self, partition: int, size_bytes: int) -> None:
        self._total_bytes += size_bytes - self._sizes[partition]
        self._sizes[partition] = size_bytes

    def on_change(self, partition: int, grown_bytes: int) -> None:
        """Add `grown_bytes` to the size of `partition`, but only while its rows are being recounted.

        Otherwise the size would stay fixed during a recount, and evictions would seem to free nothing.
        """
        if self._usage.partitions[partition] is None:
            grown_bytes = max(grown_bytes, -self._sizes[partition])
            self._set_size(partition, self._sizes[partition] + grown_bytes)
            self.own_bytes += grown_bytes

    def size_bytes(self) -> int:
        """Return the store's size across the cluster, counting each key once.

        While the size is far from the store's limit, the result may omit local changes since the last tick.
        """
        drift_bytes = abs(self._usage.changed_bytes(self.store.name) - self._changed_bytes)
        distance_bytes = abs(self.bytes_max - self._total_bytes)
        # Every other node may have drifted as far as this one.
        may_reach_limit = 2 * self.nodes * drift_bytes + self.bytes_max // 8 >= distance_bytes
        if drift_bytes and may_reach_limit:
            self._measure()
        return self._total_bytes

    def excess_bytes(self) -> int:
        """Return how many bytes all nodes together should evict from the store; 0 or less if none."""
        return self.size_bytes() - self.bytes_max

    def led_sizes(self) -> list[tuple[int, int]]:
        """Return a pair of (partition, size in bytes) for each partition that this node must report to the others.

        A partition is left out if its size is not known yet.
        """
        self._measure()
        return [
            (partition, self._sizes[partition])
            for partition in self.led
            if self._sizes[partition] or self._usage.partitions[partition] is not None
        ]


def awaits_backlog(registers: Registers, peers: Peers) -> bool:
    """Return whether this node must receive missed writes before it leads a partition or evicts (R159)."""
    return registers.awaited & ~peers.health.unheard != 0  # a link may stay broken for days
