"""Counts the live keys, live bytes and tombstones of each store on this node (R133).

The counts come from the code that maintains the Merkle trees, because it already reads every row at startup and sees
every change. A partition is counted when its trees are built. Its counts are dropped with its trees when the ring
changes. Nothing is stored on disk. An expired value counts as live until its tombstone is committed (R63), and a
tombstone counts until it is ready to be purged.

A store is *declared* if the configuration lists it. Every declared store has its own counts. Each partition also has
separate counts for a limited number of undeclared stores. Any further stores share the counts named `OTHERS`, until the
partition is counted again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from kvnode.core.model.row_key import store_of
from kvnode.server.cluster.view import View

if TYPE_CHECKING:
    from mypy_extensions import i64

OTHERS: Final = ""
"""The placeholder store name for usage that is not counted separately for each store.

It applies only to stores that the configuration does not list. It is not a valid name for a real store.
"""
_ENCODED_OTHERS: Final = b""
UNDECLARED_MAX: Final = 65_536
"""Maximum number of separate counters for stores that the configuration does not list.

They are divided equally among the partitions. Each takes about 250 bytes.
"""


class Usage(NamedTuple):
    """The number of live keys, their size, and the number of tombstones in a set of partitions."""

    keys: int = 0
    live_bytes: int = 0
    """Total size of the live keys and their values. The size of a key includes the name of its store."""
    tombstones: int = 0


class Counts:
    """Mutable counts of keys, live bytes and tombstones.

    `total` may refer to another `Counts` that holds a sum. Every change is then applied to that sum too.
    """

    __slots__ = ("changed_bytes", "keys", "live_bytes", "tombstones", "total")

    def __init__(self) -> None:
        self.keys = 0
        self.live_bytes = 0
        self.tombstones = 0
        self.changed_bytes = 0
        """The sum of the absolute values of all changes to `live_bytes`."""
        self.total: Counts | None = None

    def add(self, keys: int, live_bytes: int, tombstones: int) -> None:
        """Add to the counts. The numbers may be negative."""
        self.keys += keys
        self.live_bytes += live_bytes
        self.changed_bytes += -live_bytes if live_bytes < 0 else live_bytes
        self.tombstones += tombstones
        if self.total is not None:
            self.total.add(keys, live_bytes, tombstones)


class PartitionUsage:
    """The counts of live keys, live bytes and tombstones that each store has in one partition."""

    def __init__(self, view: View, copies: list[int]) -> None:
        self._view = view
        self._room = UNDECLARED_MAX // view.partitions
        """How many more undeclared stores can get counts of their own."""
        self.copies = copies
        """The distinct replication factors (numbers of copies) at which this node is a replica of the partition.

        Stores can have different replication factors, so the node may replicate the partition for only some stores.
        """
        self.stores: dict[bytes, Counts] = {}
        self.totals: dict[str, Counts] | None = None
        """The node's totals by store, or None until this partition is included in them."""
        self._recent: Counts | None = None
        self._recent_store = b""

    @property
    def has_others(self) -> bool:
        """Whether the partition has so many unconfigured stores that some of them share one counter."""
        return _ENCODED_OTHERS in self.stores

    def on_change(self, key: bytes, old: i64, new: i64, grown_bytes: int) -> None:
        """Update the counts of live keys, bytes and tombstones after a change of `key`.

        `old` and `new` are the key's Merkle tree hashes, which are 0 if it is absent, odd if it has a value, and even
        for a tombstone. `grown_bytes` is the change of its size.
        """
        added_keys = (new & 1) - (old & 1)
        added_rows = (1 if new else 0) - (1 if old else 0)
        self.counts(key).add(added_keys, grown_bytes, added_rows - added_keys)

    def counts(self, key: bytes) -> Counts:
        """Return the usage counters of the store to which the row key `key` belongs, and create them if necessary.

        Beyond a limit, stores that the configuration does not list share one set of counters.
        """
        store = store_of(key)
        if self._recent is not None and store == self._recent_store:
            return self._recent
        counts = self.stores.get(store)
        if counts is not None:
            self._recent = counts
            self._recent_store = store
            return counts
        # Clients can invent any number of undeclared stores, so their separate counters are limited.
        if store.decode() not in self._view.stores:
            if self._room:
                self._room -= 1
            elif self.has_others:
                return self.stores[_ENCODED_OTHERS]
            else:
                store = _ENCODED_OTHERS
        counts = self.stores[store] = Counts()
        if self.totals is not None:
            counts.total = _total_of(self.totals, store)
        return counts


class StoreUsage:
    """The usage of every store on this node, over the partitions that it replicates and has counted."""

    def __init__(self, view: View) -> None:
        self._view = view
        self.partitions: list[PartitionUsage | None] = [None] * view.partitions
        self._totals: dict[str, Counts] = {}
        """The counts summed over all partitions, by store. Stores that are not configured share `OTHERS`."""
        self._counted: dict[int, int] = {}
        """For each replication factor, the number of partitions whose keys this node has finished counting."""
        self.evictions: dict[str, int] = {}
        """Number of keys that this node has evicted since it started, by store. Unconfigured stores share `OTHERS`."""
        self.on_epoch()

    def of(self, store: str) -> Usage:
        """Return a store's keys, bytes and tombstones on this node, in the partitions that have been counted so far.

        This takes constant time for a store that the configuration lists.
        """
        total = self._totals.get(store) if store else None
        if total is not None:
            return Usage(total.keys, total.live_bytes, total.tombstones)
        name = store.encode()
        return _sum([part.stores[name] for part in self.partitions if part is not None and name in part.stores])

    def changed_bytes(self, store: str) -> int:
        """Return a running total of the bytes that were added to or removed from a declared store on this node."""
        total = self._totals.get(store)
        return 0 if total is None else total.changed_bytes

    def share(self, store: str) -> float:
        """Return the fraction of all partitions in which this node has counted the usage of `store`.

        This node's counts cover about that fraction of the whole store, if keys are spread evenly. After a start or a
        ring change, the fraction grows from 0 while the node counts its rows.
        """
        return self._counted.get(self._view.of_partition(store, 0).store.replicas, 0) / len(self.partitions)

    def total(self) -> Usage:
        """Return the usage of all stores together."""
        return _sum(list(self._totals.values()))

    def count_eviction(self, store: str) -> None:
        """Count a key that this node has evicted from `store`."""
        name = store if store in self._totals else OTHERS
        self.evictions[name] = self.evictions.get(name, 0) + 1

    def replace(self, partition: int, new: PartitionUsage | None) -> None:
        """Replace the counts of a partition. With None, the partition is no longer counted."""
        old, self.partitions[partition] = self.partitions[partition], new
        if old is not None:
            self._include(old, -1)
        if new is not None:
            self._include(new, 1)

    def on_epoch(self) -> None:
        """Rebuild the per-store totals if the cluster's new configuration has added or removed stores."""
        if self._totals.keys() == {OTHERS, *self._view.stores}:
            return
        self._totals = {name: Counts() for name in (OTHERS, *self._view.stores)}
        self._counted = {}
        self.evictions = {name: count for name, count in self.evictions.items() if name in self._totals}
        for part in self.partitions:
            if part is not None:
                self._include(part, 1)

    def _include(self, part: PartitionUsage, sign: int) -> None:
        """Add a partition to the totals, or subtract it if `sign` is -1."""
        part.totals = self._totals
        for copies in part.copies:
            self._counted[copies] = self._counted.get(copies, 0) + sign
        for store, counts in part.stores.items():
            counts.total = total = _total_of(self._totals, store)
            total.add(sign * counts.keys, sign * counts.live_bytes, sign * counts.tombstones)


def _total_of(totals: dict[str, Counts], store: bytes) -> Counts:
    return totals.get(store.decode()) or totals[OTHERS]


def _sum(parts: list[Counts]) -> Usage:
    total = Counts()
    for counts in parts:
        total.add(counts.keys, counts.live_bytes, counts.tombstones)
    return Usage(total.keys, total.live_bytes, total.tombstones)
