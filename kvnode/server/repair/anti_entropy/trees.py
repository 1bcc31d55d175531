"""Build this node's Merkle trees from its rows at startup, update them on each change, and rebuild them periodically.

Each tree covers a *range*: one partition of all stores with the same replication factor, so a node replicates either
all of it or none. A node keeps trees only for its own ranges. `kvnode.core.merkle` defines the tree itself. The builds
and updates also maintain the counts of `kvnode.server.replica.usage`.

Some updates are deferred, so that a key that is written repeatedly is hashed only once (R98). This applies when a write
replaces one value with another. Such a write leaves the key counts unchanged, and the size count is updated at once.
Deferred updates are applied before a tree is read or rebuilt, and while the node is idle. Once `LAGGING_MAX` keys have
deferred updates, changes to further keys are applied immediately.

A build reads a partition in slices, one per loop iteration, with pauses between them. It uses a key's cached state if
there is one, and otherwise its row. It first waits for all earlier writes to reach the disk, because it would otherwise
miss them.

Keys can change during a build. If the build has already read the key, the change is applied to the new tree too.
Otherwise the change is recorded separately, because the row may not be on disk when its slice is read. At the end, the
build adds the recorded keys that no slice contained.

All trees together have at most `tree_leaves_max` leaves of 8 bytes. A build that records more than `_CHANGES_MAX`
changes is abandoned and retried later. Trees are not persisted. Rebuilding them verifies every row's checksum, which
detects bit rot (R46), and detects trees that have drifted from their rows.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from kvnode.config import Config
from kvnode.core.merkle import (
    BITS_MAX,
    LEVELS,
    MerkleTree,
    item_hash,
    item_versions,
    live_size,
    value_bytes,
    versions_hash,
)
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import partition_of, partition_prefix, prefix_of, store_of
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.cluster.rpc import Steps, Waiting, sleep
from kvnode.server.cluster.view import View
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.usage import PartitionUsage, StoreUsage, Usage
from kvnode.server.storage.engine import Engine

if TYPE_CHECKING:
    from mypy_extensions import i64

SLICE_ROWS: Final = 128
"""Maximum rows read per loop iteration, which takes about half a millisecond."""
SLICE_BYTES: Final = 1 << 20
"""Maximum bytes of row data read per loop iteration. These rows stay in memory while they are sent."""
PAUSE_S: Final = 0.002
"""Pause between two batches of rows read for anti-entropy. At this pace, a million rows take 20 seconds.

The pause is lengthened while client latency is high or this node is receiving hints. If neither applies and the node
has no client requests, the pause is skipped.
"""
LAGGING_MAX: Final = 16_384
"""Maximum number of keys whose latest change is not in a tree yet. Each takes about 250 bytes."""
_IDLE_CATCH_UP: Final = 512
"""Number of deferred key changes that an idle tick applies to the Merkle trees."""
_BARRIER_S: Final = 0.005
_CHANGES_MAX: Final = 65_536
_OCCUPIED_MAX: Final = 16
"""Number of non-empty partitions after which the search for empty partitions gives up.

The search lets a node create Merkle trees without a scan. It is limited because each check may read from disk.
"""
_BARRIER_META: Final = "trees/barrier"


_log: Final = logging.getLogger(__name__)


class _DeferredUpdate:
    """A deferred update of one key in a Merkle tree.

    It holds the key's old hash, which is still in the tree, and the versions from which to compute the new hash.
    """

    __slots__ = ("has_overlay", "in_tree", "versions")

    def __init__(self, in_tree: i64) -> None:
        self.in_tree = in_tree
        self.versions = b""
        self.has_overlay = False

    def apply(self, key: bytes, tree: MerkleTree) -> None:
        tree.replace(key, self.in_tree, versions_hash(key, self.versions, self.has_overlay, True))


class _Building:
    """The trees and counts of one partition while they are being built."""

    __slots__ = ("changes", "cursor", "partition", "trees", "usage")

    def __init__(self, partition: int, trees: dict[int, MerkleTree], usage: PartitionUsage) -> None:
        self.partition = partition
        self.usage = usage
        self.trees = trees
        self.cursor = b""
        """The last key that the build has read."""
        self.changes: dict[bytes, tuple[int, int, int]] = {}
        """The changes to keys that the tree build has not reached yet.

        Maps a row key to a tuple of (replication factor, hash, size).
        """

    def on_change(self, key: bytes, copies: int, old_hash: int, new_hash: int, size: int, grown_bytes: int) -> None:
        if key <= self.cursor and key not in self.changes:
            self.apply(key, copies, old_hash, new_hash, grown_bytes)
        else:
            self.changes[key] = (copies, new_hash, size)

    def apply(self, key: bytes, copies: int, old_hash: int, new_hash: int, grown_bytes: int) -> None:
        if old_hash != new_hash:
            self.trees[copies].replace(key, old_hash, new_hash)
            self.usage.on_change(key, old_hash, new_hash, grown_bytes)

    def finish(self) -> None:
        for key, (copies, item, size) in self.changes.items():
            self.apply(key, copies, 0, item, size)


class Trees:
    """The Merkle trees of this node, one for each range that it replicates."""

    def __init__(
        self,
        config: Config,
        view: View,
        registers: Registers,
        engine: Engine,
        budget: RepairBudget,
        usage: StoreUsage,
    ) -> None:
        self._view = view
        self._registers = registers
        self._engine = engine
        self._budget = budget
        self._usage = usage
        per_partition = config.limits.tree_leaves_max // config.partitions
        self.bits = max(LEVELS[0], min(BITS_MAX, per_partition.bit_length() - 1))
        self._trees: list[dict[int, MerkleTree] | None] = [None] * config.partitions
        self._building: _Building | None = None
        self._lags: list[dict[bytes, _DeferredUpdate]] = [{} for _ in self._trees]
        """By partition, the keys whose latest change is not in its tree yet."""
        self.lagging = 0
        self._has_deferred = False
        self._next_partition = 0
        self.drifted = 0
        """Number of trees that a rebuild found to differ from their rows, which indicates corruption or a bug."""
        self._owned: list[list[int]] = [[] for _ in self._trees]
        """By partition, the replication factors at which this node is one of its replicas."""
        self.partitions: list[int] = []
        """The partitions in which this node replicates at least one range."""
        self._copies: dict[bytes, int] = {}
        """The replication factor of each declared store."""
        self._copies_default = 0
        self.on_epoch()

    def on_epoch(self) -> None:
        """Discard the Merkle trees and key counts that a new ring or new store settings have made invalid.

        A partition's trees and counts are discarded in three cases:

        - This node now replicates a different set of the partition's keys.
        - The replication factor of any store has changed.
        - A store was newly declared, and the partition counts undeclared stores under one shared total.
        """
        self._catch_up_all()  # while the replication factors are those under which the changes were noted
        view = self._view
        before = self._copies
        default_before = self._copies_default
        self._copies = {name.encode(): store.replicas for name, store in view.stores.items()}
        self._copies_default = self._copies[b"default"]
        self.all_copies = sorted(set(self._copies.values()))
        self._is_mixed = len(self.all_copies) > 1
        has_new_factors = any(
            before.get(name, default_before) != self._copies.get(name, self._copies_default)
            for name in (*before, *self._copies)
        )
        has_new_stores = bool(self._copies.keys() - before.keys())
        self._building = None  # the caller starts the builds again
        for partition, ranges in enumerate(view.ranges):
            owned = [copies for copies in sorted(ranges) if ranges[copies].is_local]
            usage = self._usage.partitions[partition]
            needs_recount = has_new_stores and usage is not None and usage.has_others
            if has_new_factors or owned != self._owned[partition] or needs_recount:
                self._owned[partition] = owned
                self._trees[partition] = None
                self._usage.replace(partition, None)
        self._usage.on_epoch()
        self.partitions = [number for number, copies in enumerate(self._owned) if copies]

    @property
    def built(self) -> int:
        """Number of partitions whose trees are built."""
        return len(self.partitions) - len(self.missing)

    @property
    def missing(self) -> list[int]:
        """The partitions whose trees are not built yet."""
        return [partition for partition in self.partitions if self._trees[partition] is None]

    @property
    def is_ready(self) -> bool:
        """Whether the trees of all ranges are built."""
        return not any(self._trees[partition] is None for partition in self.partitions)

    def get(self, copies: int, partition: int) -> MerkleTree | None:
        """Return the tree of a range, or None if this node does not replicate the range or has not built the tree."""
        trees = self._trees[partition] if 0 <= partition < len(self._trees) else None
        if trees is None:
            return None
        self._catch_up(partition)
        return trees.get(copies)

    def usage(self) -> Usage | None:
        """Return the totals of the data that this node stores, or None until all Merkle trees are built."""
        return self._usage.total() if self.is_ready else None

    def roots(self) -> dict[str, str]:
        """Return a combined root hash per replication factor. Nodes with the same ranges and data have equal hashes."""
        self._catch_up_all()
        roots = dict.fromkeys(self.all_copies, 0)
        for trees in self._trees:
            for copies, tree in (trees or {}).items():
                roots[copies] ^= tree.root
        return {str(copies): f"{root:016x}" for copies, root in roots.items()}

    def replication_factor(self, key: bytes) -> int:
        """Return the replication factor of the store that a row key belongs to."""
        if not self._is_mixed:
            return self._copies_default
        return self._copies.get(store_of(key), self._copies_default)

    # -- incremental updates

    def on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """Apply a key's change to its Merkle tree, at once or deferred (R32).

        Does nothing if the build of that tree has not started yet.
        """
        partition = partition_of(key)
        if partition >= len(self._trees):
            return  # a key that decides the next ring, which belongs to no partition
        trees = self._trees[partition]
        building = self._building
        is_building = building is not None and building.partition == partition
        if trees is None and not is_building:
            return
        copies = self.replication_factor(key)
        has_tree = trees is not None and (not self._is_mixed or copies in trees)
        if has_tree and not is_building and self._defer(partition, key, before, after):
            return
        tree = None if trees is None else trees.get(copies)
        if tree is not None and self.lagging and key in self._lags[partition]:
            self.lagging -= 1
            self._lags[partition].pop(key).apply(key, tree)
        old_hash = item_hash(key, before)
        new_hash = item_hash(key, after)
        if old_hash == new_hash or (tree is None and copies not in self._owned[partition]):
            return
        size = live_size(key, after)
        grown_bytes = size - live_size(key, before)
        usage = self._usage.partitions[partition]
        if tree is not None and usage is not None:
            tree.replace(key, old_hash, new_hash)
            usage.on_change(key, old_hash, new_hash, grown_bytes)
        if building is not None and is_building:
            building.on_change(key, copies, old_hash, new_hash, size, grown_bytes)

    def _defer(self, partition: int, key: bytes, before: KeyState, after: KeyState) -> bool:
        """Try to defer a key's Merkle tree update, and return whether it was deferred.

        Only a change that replaces one value with another can be deferred. After False, the caller must apply any
        earlier deferred update of the key before it applies this one.
        """
        before_bytes = value_bytes(before)
        after_bytes = value_bytes(after)
        if not before_bytes or not after_bytes:
            return False
        lag = self._lags[partition].get(key)
        if lag is None:
            if self.lagging >= LAGGING_MAX:
                return False
            lag = self._lags[partition][key] = _DeferredUpdate(item_hash(key, before))
            self.lagging += 1
        lag.versions = item_versions(after)
        lag.has_overlay = bool(after.overlay)
        grown_bytes = after_bytes - before_bytes
        if grown_bytes and (usage := self._usage.partitions[partition]) is not None:
            usage.counts(key).add(0, grown_bytes, 0)
        self._has_deferred = True
        return True

    def tick(self) -> None:
        """Apply some deferred changes if none was added since the last tick, so that an idle node's trees catch up."""
        left = 0 if self._has_deferred else _IDLE_CATCH_UP
        self._has_deferred = False
        while self.lagging and left > 0:
            self._next_partition = (self._next_partition + 1) % len(self._lags)
            left -= self._catch_up(self._next_partition)

    def _catch_up_all(self) -> None:
        if self.lagging:
            for partition in range(len(self._lags)):
                self._catch_up(partition)

    def _catch_up(self, partition: int) -> int:
        """Apply the deferred key changes to a partition's trees, and return their number."""
        trees = self._trees[partition]
        lags = self._lags[partition]
        if trees is None or not lags:
            return 0
        self._lags[partition] = {}
        self.lagging -= len(lags)
        for key, lag in lags.items():
            lag.apply(key, trees[self.replication_factor(key)])
        return len(lags)

    # -- building from the rows

    def build_all(self) -> Steps:
        """Build all missing trees, pausing between steps. Raises DamagedRow."""
        self._build_empty()
        while missing := self.missing:
            is_built = yield from self.build(missing[0])
            yield from sleep(0.0 if is_built else 1.0)

    def _build_empty(self) -> None:
        """Create empty trees for the partitions that have neither trees nor rows yet, before streaming fills them.

        Their keys then enter the trees as they arrive, and need not be read from disk later.
        """
        unwritten = self._registers.scans.unwritten()
        if unwritten is None:
            return
        written_to = {prefix_of(key) for key in unwritten}
        occupied = 0
        for partition in self.missing:
            prefix = partition_prefix(partition)
            owned = self._owned[partition]
            if prefix not in written_to and not self._engine.may_have_rows(prefix, prefix + b"\xff"):
                self._trees[partition] = {copies: MerkleTree(self.bits) for copies in owned}
                self._usage.replace(partition, PartitionUsage(self._view, owned))
            elif (occupied := occupied + 1) > _OCCUPIED_MAX:
                return

    def build(self, partition: int) -> Waiting[bool]:
        """Build or rebuild a partition's trees. Returns False if the ring or too many keys changed meanwhile."""
        owned = self._owned[partition]
        building = self._building = _Building(
            partition, {copies: MerkleTree(self.bits) for copies in owned}, PartitionUsage(self._view, owned)
        )
        yield from self._until_written()
        if self._is_abandoned(building):
            return False
        prefix = partition_prefix(partition)
        after = prefix
        while True:
            rows, is_last = self.slice(prefix, after, durable_only=False)
            for key, key_state in rows:
                copies = self.replication_factor(key)
                building.changes.pop(key, None)
                if copies in building.trees:
                    building.apply(key, copies, 0, item_hash(key, key_state), live_size(key, key_state))
            if is_last:
                break
            building.cursor = after = rows[-1][0]
            if len(building.changes) > _CHANGES_MAX:
                self._building = None
                return False
            yield from sleep(self.pause_s())
            if self._is_abandoned(building):
                return False
        building.finish()
        self._building = None
        self._replace(partition, building.trees)
        self._usage.replace(partition, building.usage)
        return True

    def _is_abandoned(self, building: _Building) -> bool:
        """Return whether a change of the ring has ended this build while it waited."""
        return self._building is not building

    def _until_written(self) -> Steps:
        """Wait until all rows written so far are on disk."""
        arrived: list[bool] = []
        engine = self._engine
        while engine.groups.backlog_bytes and not arrived:
            if engine.writable:
                engine.put_meta(_BARRIER_META, b"", sync=False, callback=lambda: arrived.append(True))
                while not arrived:
                    yield from sleep(_BARRIER_S)
            else:
                yield from sleep(1.0)

    def _replace(self, partition: int, trees: dict[int, MerkleTree]) -> None:
        self._catch_up(partition)
        known = self._trees[partition]
        if known is not None:
            for copies, tree in trees.items():
                if tree.root != known[copies].root or tree.count != known[copies].count:
                    self.drifted += 1
                    _log.error("the hash tree of partition %d did not match its rows and was rebuilt", partition)
        self._trees[partition] = trees

    # -- reading a partition

    def slice(
        self, prefix: bytes, after: bytes, *, durable_only: bool, last: bytes = b""
    ) -> tuple[list[tuple[bytes, KeyState]], bool]:
        """Return a tuple of the next few rows of a partition after the key `after`, and whether they are the last ones.

        With `durable_only`, only durable state is returned, as required for anything that is sent to a peer (R6). If
        `last` is given, no key after it is returned.
        """
        start = after + b"\0" if after != prefix else prefix
        end = last + b"\0" if last else prefix + b"\xff"
        if start >= end:
            return [], True
        return self._registers.scans.some_rows(start, end, SLICE_ROWS, SLICE_BYTES, durable_only=durable_only)

    def pause_s(self) -> float:
        """Return the pause between two batches of scanned rows, which grows when the repair budget is throttled."""
        slowness = self._budget.slowness
        return 0.0 if self._budget.is_idle and slowness == 1.0 else PAUSE_S * slowness
