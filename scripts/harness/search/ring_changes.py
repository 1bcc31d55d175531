"""The limit of W + R > N when a membership change meets a failure, and the end of that limit (R41).

With N = 3, n3 is cut off and alone acknowledges a write, and n4 then takes its place. A read with R = 3 may miss the
write until every node has finished the change, and must find it from then on. Likewise, n3 may answer a read with R = 1
from its old copy until it learns of the new ring. A scenario without a failure gets no such excuse.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from kvnode.testing.checker.operation import Operation
from kvnode.testing.simulation.world import SimHost
from scripts.harness.search.calls import Call
from scripts.harness.search.cluster import Cluster

HEALTHY_DELAY_S: Final = 0.2
"""A link or disk that stops for longer counts as a failure."""


class RingChanges:
    """Observes the nodes' rings at the start and the end of each call of a scenario."""

    def __init__(self, cluster: Cluster, now_ns: Callable[[], int]) -> None:
        self._cluster = cluster
        self._now_ns = now_ns
        self._spare_epochs = {host.name: _epoch(host) for host in cluster.world.hosts[cluster.start.nodes :]}
        self._stable_ns: dict[int, tuple[int, int]] = {}
        """For each epoch, the first and the last time at which every node was seen to have finished its change."""
        self._replicas: dict[Call, dict[str, set[str]]] = {}
        """For each key of a call, the nodes that took themselves for its replicas when the call began."""
        self._outdated_keys: dict[Call, set[str]] = {}
        """The keys for which one of those nodes was already a former replica."""
        self._moved_keys: dict[Call, set[str]] = {}
        """The keys for which one has been a former replica at any time since. It may have become a replica again."""
        self._epoch = 0
        self._excused_writes: set[int] = set()

    async def run(self, call: Call) -> None:
        """Make `call`, and note the rings in which it runs."""
        self._replicas[call] = {key: self._cluster.acting_replicas(key) for key in call.step.keys}
        self._outdated_keys[call] = self._keys_with_former_replica(call)
        self._moved_keys[call] = set(self._outdated_keys[call])
        self._observe()
        await call.run()
        self._observe()

    def excuse(self, operations: list[Operation]) -> None:
        """Set to 0 each W or R of 1 that a former replica may have met alone."""
        self._observe()
        for call, outdated_keys in self._outdated_keys.items():
            for each in (operations[at] for at in call.indexes):
                if each.copies != 1:
                    continue
                if each.may_change and each.key in self._moved_keys[call]:
                    self._excused_writes.add(each.index)
                    operations[each.index] = replace(each, copies=0)
                elif each.is_read and each.key in outdated_keys:
                    operations[each.index] = replace(each, copies=0)

    def counts_again(self, write: Operation, later: Operation) -> bool:
        """Return whether an excused `write` has its W of 1 for `later`, which ran while no change was unfinished."""
        if write.index not in self._excused_writes or later.return_ns is None or later.call_s <= write.return_s:
            return False
        return any(first <= later.call_ns and later.return_ns <= last for first, last in self._stable_ns.values())

    def _keys_with_former_replica(self, call: Call) -> set[str]:
        owners = self._cluster.owners
        return {key for key, names in self._replicas[call].items() if names - {host.name for host in owners(key)}}

    def _observe(self) -> None:
        # A spare that still waits to join takes part in no change.
        hosts = [host for host in self._cluster.world.members if _epoch(host) != self._spare_epochs.get(host.name)]
        epoch = max(map(_epoch, hosts))
        if epoch != self._epoch:
            self._epoch = epoch
            for call, keys in self._moved_keys.items():
                keys.update(self._keys_with_former_replica(call))
        if all(_has_finished(host, epoch) for host in hosts):
            now_ns = self._now_ns()
            first_ns, _ = self._stable_ns.get(epoch, (now_ns, now_ns))
            self._stable_ns[epoch] = first_ns, now_ns


def _epoch(host: SimHost) -> int:
    return host.node.view.membership.number


def _has_finished(host: SimHost, epoch: int) -> bool:
    """Return whether the node has the final ring `epoch`, and has handed over the partitions that it has lost."""
    node = host.node
    return _epoch(host) == epoch and not node.view.membership.is_joint and not node.background.streaming.leaving
