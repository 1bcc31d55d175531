"""Estimate the size of a store from this node's own counts, and the part of an excess that this node must evict (R130).

Keys are spread evenly over the partitions, so a node extrapolates from those that it replicates, and no request waits
for another node's count. The estimate is exact if the node replicates every partition.
"""

from __future__ import annotations

from typing import Final

from kvnode.config import StoreConfig
from kvnode.server.cluster.peers import Peers
from kvnode.server.replica.usage import StoreUsage

_SAMPLE_KEYS_MIN: Final = 1000
"""Number of keys from which a node extrapolates while it is still counting its rows."""


class Gauge:
    """The size of one store with a budget. It is valid until the ring or the store settings change."""

    def __init__(self, store: StoreConfig, peers: Peers, usage: StoreUsage) -> None:
        view = peers.view
        self.store = store
        self.name = store.name.encode()
        self.bytes_max: int = store.bytes_max
        self._peers = peers
        self._usage = usage
        placements = [view.of_partition(store.name, at) for at in range(view.partitions)]
        self._owners = {at: each.owners for at, each in enumerate(placements) if each.is_local}
        self._partitions = view.partitions
        self._available = 0
        self.led: set[int] = set()
        """The partitions of which this node is the first available replica. It evicts their keys."""

    def follow_peers(self) -> set[int]:
        """Update `led` for the nodes that are available now, and return the partitions that were added."""
        peers, before = self._peers, self.led
        available = peers.responsive | peers.view.local_bit
        if available == self._available:
            return set()
        self._available = available
        self.led = {at for at, owners in self._owners.items() if _first(owners, available) == peers.view.local}
        return self.led - before

    def size_bytes(self) -> int:
        """Return the estimated size of one copy of the store. It may be too low while the node counts its rows."""
        usage, share = self._usage.of(self.store.name), self._usage.share(self.store.name)
        if usage.keys < _SAMPLE_KEYS_MIN:
            share = max(share, len(self._owners) / self._partitions)
        return round(usage.live_bytes / share) if share else 0

    def excess_bytes(self) -> int:
        """Return how many bytes this node should evict; 0 or less if none.

        Both the store and the led partitions must be over their budgets. Without the second condition, every node would
        remove the whole excess, and the fastest would empty its partitions.
        """
        excess_bytes = self.size_bytes() - self.bytes_max
        if excess_bytes <= 0:
            return 0
        led_bytes = counted = 0
        for at in self.led:
            partition = self._usage.partitions[at]
            if partition is not None:
                counted += 1
                counts = partition.stores.get(self.name)
                led_bytes += 0 if counts is None else counts.live_bytes
        return min(excess_bytes, led_bytes - self.bytes_max * counted // self._partitions)


def _first(owners: tuple[int, ...], available: int) -> int:
    return next(index for index in owners if available >> index & 1)
