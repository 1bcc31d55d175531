"""Decide which keys this node lists in its due index, so that the purge finds each dead key in time (R254).

Suppose that a session is written with a TTL until noon. Its first responsive replica adds an entry for noon. A renewal
until three o'clock adds nothing: the scheduler takes the key at noon, reads the row, and has it added again.

The row walk covers the rest. It *rebuilds* the index after a start, a new epoch or a change of this node's partitions,
and every few hours. Any other walk adds only the keys that are overdue, such as tombstones that lacked a replica.
"""

from __future__ import annotations

from typing import Final

from kvnode.config import StoreConfig
from kvnode.core.marks import mark
from kvnode.core.model.dedup import has_txn_state
from kvnode.core.model.record import KeyState
from kvnode.core.purge_plan import NEVER_MS, dead_ms, due_ms, ripe_ms
from kvnode.server.cluster.peers import Peers
from kvnode.server.cluster.view import Placement
from kvnode.server.repair.purge.due_index import DueIndex
from kvnode.server.repair.row_walker import RowWalker
from kvnode.server.replica.late_commits import LateCommits
from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

_LAG_MS: Final = 2000
_HELD_MS: Final = 85_000
_HELD_IN_BUDGET_MS: Final = 3500
"""How long an expired value may wait for its batch. Both leave room for the delay of the index (R95)."""
_HORIZON_MS: Final = 7 * 86_400_000
"""A key that is due later is left to a rebuild, so that the entry of a long TTL does not outlast a delete."""
_REBUILD_S: Final = 6 * 3600.0
WALK_AFTER_S: Final = 1.0
"""A walk for missing keys waits this long, so that it also covers the changes of roles that soon follow."""
_FLUSH_S: Final = 1.0


class Reminders:
    """Adds the keys that this node purges to its due index."""

    def __init__(
        self,
        peers: Peers,
        engine: Engine,
        index: DueIndex,
        late_commits: LateCommits,
        walker: RowWalker,
        clock: Clock,
        busy: set[bytes],
    ) -> None:
        """`busy` is the scheduler's set of the keys that are in a batch or a round."""
        self._peers = peers
        self._view = peers.view
        self._engine = engine
        self._index = index
        self._late_commits = late_commits
        self._walker = walker
        self._clock = clock
        self._busy = busy
        self.lag_ms = _LAG_MS + self._view.max_offset_ms
        """How long a batch waits, so that every replica's majority time has caught up, and puts are newer (R272)."""
        self.caused_checks = 0
        """How many checks the latest writes will need. The scheduler turns them into tokens (R230)."""
        self._epoch = self._view.epoch
        self._healthy = -1
        """The bitmask of the nodes that respond and are not degraded. It has all bits until the first tick."""
        self._own_ranges: set[tuple[bytes, int]] = set()
        """The keys that this node purges, each as a partition's prefix and a number of replicas."""
        self._rebuild_ends_at_walk = walker.next_full_walk
        """The value of `full_walks` that ends the running rebuild, or 0."""
        self._next_rebuild_s = clock.monotonic_s() + _REBUILD_S
        self._needs_rebuild = False
        self._refused = 0
        self._pruned_up_to: str | None = None
        """The name up to which the outdated entries are removed, or None if all of them are."""
        self._cleaned_up_to: str | None = None
        """The same for the times of late commits."""
        self._flush_s = 0.0

    def is_purger(self, placement: Placement) -> bool:
        """Return whether this node is the first replica that responds and is not degraded.

        Nodes may disagree about that. Of two batches, one then preempts the other.
        """
        for index in placement.owners:
            if index == self._view.local:
                return placement.is_local
            if self._healthy >> index & 1:
                break
        return False

    def held_ms(self, store: StoreConfig) -> int:
        """Return how long an expired value of `store` may wait for its batch."""
        return _HELD_IN_BUDGET_MS if store.bytes_max else _HELD_MS

    def due_ms(self, store: StoreConfig, key_state: KeyState) -> int:
        """Return when the purge next has work on a row of `store`, or `NEVER_MS`."""
        # In a budget, every second for which an expired value waits takes room from live ones.
        may_lag = not store.bytes_max and self.lag_ms <= _HELD_MS
        return due_ms(key_state, self._view.settle_after_ms_in(store), self.lag_ms, self.held_ms(store), may_lag)

    def remind(self, key: bytes, time_ms: int, now_ms: int) -> bool:
        """Have `key` checked at `time_ms`, or now if that has passed. Return whether that needed an entry."""
        return time_ms < now_ms + _HORIZON_MS and self._index.add(key, max(time_ms, now_ms))

    def on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """Add a key that has become due earlier. Called for every change that is not plain, so it must be cheap."""
        dies_ms = dead_ms(after)
        if dies_ms == NEVER_MS or (after.settled and not after.overlay):
            return
        if not dies_ms and not after.overlay and has_txn_state(after.committed.dedup_table):
            return  # the tombstone is not ripe before its transaction has ended, as when that creates the key
        placement = self._view.of_key(key)
        if not self.is_purger(placement):
            return
        now_ms = self._clock.wall_ms()
        died_ms = dead_ms(before)
        if now_ms < died_ms <= dies_ms:  # a renewal, which the check of the former expiry finds
            if died_ms < dies_ms:
                self.caused_checks += 1
            return
        after_ms = self.due_ms(placement.store, after)
        if key in self._busy:  # if the purge's own tombstones earned tokens, a mass expiry would run unpaced
            self.remind(key, after_ms, now_ms)
            return
        before_ms = self.due_ms(placement.store, before)
        # After a renewal, the entry may be later than `before_ms`. An overdue key may have left to wait for a replica.
        if dies_ms < died_ms or after_ms < before_ms or before_ms <= now_ms:
            self.remind(key, after_ms, now_ms)
        if after_ms != before_ms:
            grace_ms = self._view.settle_after_ms_in(placement.store)
            needs_tombstone = after_ms == dies_ms or after_ms < ripe_ms(after, grace_ms) + self.lag_ms
            self.caused_checks += 2 if needs_tombstone else 1

    @property
    def is_incomplete(self) -> bool:
        """Whether the index may lack keys that are not overdue, so that a walk must add all that it finds."""
        return self._rebuild_ends_at_walk > 0 or self._needs_rebuild

    def follow_roles(self) -> list[bytes]:
        """Adapt to a change of the ring or of a peer's health, and return the partitions that this node has gained."""
        view = self._view
        healthy = self._peers.responsive & ~self._peers.health_table.avoided
        is_new_epoch = view.epoch != self._epoch  # it may also bring another `gc_grace` or budget
        if not is_new_epoch and healthy == self._healthy:
            return []
        self._epoch = view.epoch
        self._healthy = healthy
        ranges_before = self._own_ranges
        self._own_ranges = {
            (placement.prefix, replicas)
            for by_replicas in view.ranges
            for replicas, placement in by_replicas.items()
            if self.is_purger(placement)
        }
        if not self._walker.has_begun:  # the first walk adds all keys anyway
            self._index.begin_rebuild()
            return []
        self._needs_rebuild = self._needs_rebuild or is_new_epoch or self._own_ranges != ranges_before
        return sorted({prefix for prefix, _ in self._own_ranges - ranges_before})

    def tick(self, now_s: float) -> None:
        """Write the added keys, and advance a rebuild."""
        if now_s >= self._flush_s:
            self._flush_s = now_s + _FLUSH_S
            self._index.flush(self._clock.wall_ms())
        if self._index.refused > self._refused or now_s >= self._next_rebuild_s:
            self._refused = self._index.refused
            self._needs_rebuild = True
        if self._engine.has_reserve:
            self._advance_rebuild(now_s)

    def _advance_rebuild(self, now_s: float) -> None:
        """Do one step of the cycle: await the walk, prune the index, clean up the late commits, and begin again."""
        if self._rebuild_ends_at_walk:
            if self._walker.full_walks >= self._rebuild_ends_at_walk:
                self._rebuild_ends_at_walk = 0
                self._pruned_up_to = self._cleaned_up_to = ""
        elif self._pruned_up_to is not None:
            self._pruned_up_to = self._index.prune(self._pruned_up_to) or None
        elif (cleaned := self._cleaned_up_to) is not None:
            grace_ms = max([self._view.settle_after_ms_in(store) for store in self._view.stores.values()])
            old_ms = self._clock.wall_ms() - self.lag_ms - grace_ms
            self._cleaned_up_to = self._late_commits.clean_up(cleaned, old_ms) or None
        elif self._needs_rebuild:
            mark("due-index-rebuilt")
            self._needs_rebuild = False
            self._next_rebuild_s = now_s + _REBUILD_S
            self._index.begin_rebuild()
            self._rebuild_ends_at_walk = self._walker.walk_again(now_s + WALK_AFTER_S)
