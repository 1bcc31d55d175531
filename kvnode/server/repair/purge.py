"""Schedule tombstone garbage collection, which removes deleted and expired keys from all replicas (R35).

This module finds the keys and decides when each is due. `kvnode.server.repair.purge_steps` sends the steps, and
`kvnode.server.replica.tombstones` performs them.

Only a key's first replica (its *primary*) starts a purge. This saves work but is not needed for safety: of two
coordinators, one would preempt the other, whose steps would then be rejected for their outdated ballot. A tombstone is
not purged while it stores operation outcomes that a client's retry may need (R23).

Any replica whose row walk finds a settled tombstone finishes that purge, because after a ring change the new primary
may already have removed its copy.

A key that has expired (R63) or was deleted by an eventual write may still store a value. An ordinary Paxos round first
replaces that value with a tombstone. This frees space and needs only a quorum, so these keys have their own queue,
which has priority. The queue of tombstones and the scan of rows pause during a bulk delete
(`kvnode.server.repair.delete_bursts`), unless the disk is full. The queue of tombstones also pauses while many values
expire at once.

Expired values count against a store's size limit, if it has one (R130). In such a store, the next replica removes them
while the primary is unavailable. Their removal also continues during a membership change.

At most `purge_keys_max` keys are tracked, and at most half of them are tombstones. A background scan of the rows
(`row_walker`) finds the untracked keys when they are due, and finds all keys again after a restart.

`core.purge_pace` decides when the purge yields to clients, and when writers wait for it (R230).
"""

from __future__ import annotations

import heapq
from functools import partial
from math import ceil
from typing import Final

from kvclient.wire.status import SLOW_DISK, SLOW_NETWORK, TombstoneStatus
from kvclient.wire.values import Ballot, body_expires_ms, body_is_absent
from kvnode.config import Limits, StoreConfig
from kvnode.core.marks import mark
from kvnode.core.model import dedup
from kvnode.core.model.operation import ANCHOR, RESOLVE, Result
from kvnode.core.model.record import ENTRY_BODY_AT, KeyState
from kvnode.core.paxos.register import visible_body
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.ring_change import may_coordinate
from kvnode.server.coordinator.scheduling.purge_gate import PurgeGate
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.repair.delete_bursts import DeleteBursts
from kvnode.server.repair.purge_steps import Attempt, Ending, PurgeSteps
from kvnode.server.repair.row_walker import INTERVAL_S, ROWS, RowWalker
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes, is_expiring
from kvnode.server.runtime import Runtime
from kvnode.server.storage.engine import Engine

_QUIET_S: Final = 1.0
"""Initial delay before a deleted key is checked, because some keys are rewritten immediately."""
_AT_ONCE_S: Final = 0.1
"""Average delay before a full Paxos round takes over from the purge's own."""
_RETRY_S: Final = 10.0
"""Average delay before a purge is retried after it could not proceed, for example because a replica was down."""
_GATHER_S: Final = 0.25
"""The granularity of due times. Most are rounded up, so that keys share their messages and disk syncs (R149)."""
_REVISIT_S_MAX: Final = 30.0
"""In a stream of keys, a tombstone on disk requests no row walk within the shorter of this and half of `gc_grace`.

Some tombstone is then always about to be due, and each walk reads all the others too.
"""
_STREAM_GAP_S: Final = 5.0
"""A stream of keys has ended once no new key has been deleted or given a TTL for this long."""
_SMALL_QUEUE_KEYS: Final = 6144
"""The row walk may fill a queue of up to this many tombstones completely, because its size limits the purge's rate."""
_LATE_S: Final = 1.0
"""A step that starts this long after it was due shows that the purge is behind."""
_BATCH_ROUNDS: Final = 64
"""The number of Paxos rounds that start together, which bounds their work in one loop iteration."""
_BATCH_ATTEMPTS: Final = 128
"""The number of tombstones that share their messages. Such a batch blocks a replica for a few milliseconds."""
_BATCHES_MAX: Final = 16
_TRIP_S_PER_BATCH: Final = 0.005
"""One more batch runs at once for this much round-trip time, or distant replicas would slow the writers."""
_RUNNING_BYTES_MAX: Final = 1 << 20
"""Limit on the total size of the expired or deleted values that Paxos rounds are removing at one time.

It bounds traffic and memory, because each replica sends the value in its promise. At the limit, no further removal
starts.
"""
_SOON_MS: Final = round(1500 * INTERVAL_S)
"""A value that expires within this time is tracked in memory, because the background scan could find it too late."""
_NOTICED_MAX: Final = 512
"""Maximum number of newly deleted or expiring keys scheduled per tick, which takes about a millisecond."""
_CHECKED_MAX: Final = 256
"""Maximum number of due keys that one pass examines, including those whose purge cannot start or is unnecessary."""
_INFINITE_MS: Final = 1 << 62


def _holds_value(key_state: KeyState) -> bool:
    """Return whether a deleted or expiring key still stores a value that a Paxos round must remove before the purge."""
    return not (body_is_absent(key_state.committed.body) and body_is_absent(key_state.overlay, ENTRY_BODY_AT))


def _steps_left(key_state: KeyState) -> int:
    """Return about how many steps the purge needs to remove a key, or 0 if the key is not its concern."""
    body = visible_body(key_state)
    if not body or not is_expiring(body):
        return 0
    if key_state.overlay or not body_is_absent(body):
        return 3
    # A transaction that creates a key keeps its intent in a tombstone.
    return 0 if dedup.has_txn_state(key_state.committed.dedup_table) else 2


def _may_be_last_copy(placement: Placement, key_state: KeyState) -> bool:
    """Return whether this replica holds a settled tombstone, which the other replicas may already have removed."""
    return placement.is_local and key_state.settled and not key_state.overlay


def _rounded(due_s: float) -> float:
    return ceil(due_s / _GATHER_S) * _GATHER_S


def _has_budget(store: StoreConfig) -> bool:
    return store.bytes_max > 0


class Purge:
    """Purges the deleted and expired keys whose primary is this node, and the settled tombstones that it finds."""

    def __init__(
        self,
        rpcs: RpcTable,
        engine: Engine,
        registers: Registers,
        walker: RowWalker,
        strong: Strong,
        budget: RepairBudget,
        gate: PurgeGate,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._engine = engine
        self._registers = registers
        self._walker = walker
        self._strong = strong
        self._budget = budget
        self._gate = gate
        self._pace = gate.pace
        self._clock = runtime.clock
        self._timers = runtime.timers
        self._rng = runtime.rng
        self._keys_max = limits.purge_keys_max
        self._scan_pause_ms = limits.scan_pause_s * 1000
        self._noticed: dict[bytes, bool] = {}
        """Maps each newly deleted or expiring key to whether it still stores a value, until its purge is scheduled."""
        self._known: set[bytes] = set()
        """Keys that are scheduled or being processed."""
        self._due: list[tuple[float, bytes]] = []
        """Heap of the tombstones, by the time of their next check."""
        self._due_values: list[tuple[float, bytes]] = []
        """Heap of the keys that hold an expiring or deleted value."""
        self._gathering_s: set[float] = set()
        """The rounded due times for which `_due_values` has a value already."""
        self._stream_ends_s = self._clock.monotonic_s()
        self._steps = PurgeSteps(rpcs, registers, strong, self._on_attempt)
        self._bursts = DeleteBursts(self._clock.monotonic_s())
        self._expiries = DeleteBursts(self._clock.monotonic_s())
        self._running_bytes = 0
        self._running_bytes_max = min(_RUNNING_BYTES_MAX, registers.loads.bytes_max)
        self._running = 0
        """Number of keys for which the purge has a Paxos round in progress."""
        self._is_armed = self._defers_tombstones = False
        self._diverged: set[bytes] = set()
        """Keys whose tombstone differs on some replica, so that a full Paxos round must precede the purge.

        Anti-entropy cannot be relied on here, because it does not notice a difference between tombstones of equal
        version.
        """
        self._settled: dict[bytes, Ballot] = {}
        """Maps a key to its tombstone's ballot, once a Paxos round has found that some replica marked it as final.

        The purge must remember this finding, because a replica that joined later may never have started the tombstone's
        grace period (R42).
        """
        self._blocked: dict[bytes, int] = {}
        """Maps each key with a blocked purge to the index of the unavailable replica that blocks it."""
        self._followed = (0, 0, 0)
        """A tuple of the epoch number and the bitmasks of responsive and avoided nodes that `_follow_peers` last saw.

        That method looks for unavailable primary replicas again only when one of them has changed.
        """
        self._has_budgets = False
        self.purged = 0
        self.overflowed = 0

    # -- finding keys

    def on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """Track a key that was deleted or has a TTL. Called for every change, so it must be cheap."""
        committed = after.committed.body
        overlay = after.overlay
        if after.settled and not overlay:
            return  # already being purged
        if not ((committed and is_expiring(committed)) or (overlay and is_expiring(overlay, ENTRY_BODY_AT))):
            return
        if overlay and overlay != before.overlay and body_is_absent(overlay, ENTRY_BODY_AT):
            self._bursts.deletes += 1
        holds_value = _holds_value(after)
        if not self._is_responsible(key, holds_value=holds_value):
            return
        if self._pace.is_behind and _steps_left(after) > _steps_left(before):
            self._pace.on_new_key()
        # Some room is left for the row walk, or a stream of new keys would keep the older ones on disk forever.
        if self._room > self._keys_max // 4:
            self._noticed[key] = holds_value
        elif key not in self._known:
            self.overflowed += 1
            now_s = self._clock.monotonic_s()
            self._stream_ends_s = now_s + _STREAM_GAP_S
            self._leave(key, now_s + max(_QUIET_S, self._idle_ms(key, after) / 1000))

    def _leave(self, key: bytes, due_s: float) -> None:
        """Ask the background scan of rows to revisit `key` at about `due_s`, so that it need not stay in memory."""
        self._walker.request(self, key, key + b"\0", due_s)

    @property
    def _room(self) -> int:
        return self._keys_max - len(self._known) - len(self._noticed)

    @property
    def _is_full(self) -> bool:
        """Whether due keys must wait on disk. Tombstones that are paused do not keep the row walk from the values."""
        # In a large queue, the walk leaves room for new tombstones, each of which would otherwise need another walk.
        walked_max = max(1, 3 * self._keys_max // 8, min(self._keys_max // 2, _SMALL_QUEUE_KEYS))
        has_many_tombstones = len(self._due) >= walked_max and not self._defers_tombstones
        return has_many_tombstones or self._room < min(ROWS, self._keys_max // 4)

    @property
    def has_room(self) -> bool:
        """Whether the purge can take another batch from the background scan of rows: it has room and is not paused."""
        return not self._is_full and not self._is_paused(self._clock.monotonic_s())

    def on_row(self, key: bytes, key_state: KeyState) -> bool:
        """Schedule the purge of a scanned row if it is a tombstone or has a TTL.

        Return whether the key is now tracked in memory, and can be worked on soon.
        """
        body = visible_body(key_state)
        if key in self._known or not body or not is_expiring(body):
            return False
        holds_value = _holds_value(key_state)
        is_responsible = self._is_responsible(key, holds_value=holds_value)
        if not is_responsible and not _may_be_last_copy(self._view.of_key(key), key_state):
            return False
        idle_ms = self._idle_ms(key, key_state)
        self._known.add(key)
        self._wait_ms(key, idle_ms, holds_value=holds_value)
        # A fast walk would only find the same tombstones again and again while they cannot be purged.
        can_proceed = holds_value or (self._may_purge and self._missing(self._view.of_key(key)) < 0)
        return can_proceed and idle_ms <= _SOON_MS and key in self._known

    @property
    def _may_purge(self) -> bool:
        # streamed data may predate the delete (R42), and a purge needs all N replicas (R35)
        return not (self._view.membership.is_joint or self._view.membership.dead)

    def _is_responsible(self, key: bytes, *, holds_value: bool) -> bool:
        placement = self._view.of_key(key)
        return self._is_primary(placement) or (holds_value and self._replaces_primary(placement))

    def _is_primary(self, placement: Placement) -> bool:
        """Return whether this node is the first replica in `placement`.

        Returns False if `placement` has no replicas. That happens when a change of `hash_tags` has moved a tracked key
        to another partition (R163).
        """
        return bool(placement.owners) and placement.owners[0] == self._view.local

    def _replaces_primary(self, placement: Placement) -> bool:
        """Return whether this node must remove a partition's expired values for a primary that is down or degraded."""
        if not (placement.is_local and _has_budget(placement.store)):
            return False
        before = placement.owners[: placement.owners.index(self._view.local)]
        members = placement.voters.members
        preferred = members & self._peers.up & ~self._peers.health_table.avoided or self._peers.responsive
        is_preferred = preferred & self._view.local_bit != 0
        return bool(before) and is_preferred and not any(preferred >> index & 1 for index in before)

    def _follow_peers(self, now_s: float) -> None:
        """Request a scan for expired values in each partition where this node replaces an unavailable primary replica.

        This applies only to stores with a size limit.
        """
        view = self._view
        current = (self._view.epoch, self._peers.responsive, self._peers.health_table.avoided)
        if current == self._followed:
            return
        self._followed = current
        # stores with equally many replicas have the same ones
        limited = {store.replicas: name for name, store in view.stores.items() if _has_budget(store)}
        self._has_budgets = bool(limited)
        for name in limited.values():
            for at in range(view.partitions):
                if self._replaces_primary(placement := view.of_partition(name, at)):
                    self._walker.request(self, placement.prefix, placement.prefix + b"\xff", now_s)

    def _idle_ms(self, key: bytes, key_state: KeyState) -> int:
        """Return the milliseconds until the purge next has work to do on a key.

        That is when its value expires, its deduplication table may be dropped, or its tombstone's grace period ends.
        """
        body = visible_body(key_state)
        if not body_is_absent(body):
            due_ms = body_expires_ms(body) or _INFINITE_MS
        elif key_state.overlay or key_state.settled:
            due_ms = 0
        elif key_state.anchored_ms:
            due_ms = key_state.anchored_ms + self._view.settle_after_ms(key)
        else:
            due_ms = dedup.ends_ms(key_state.committed.dedup_table)
        return max(0, due_ms - self._clock.wall_ms())

    def tick(self, now_s: float) -> None:
        """Schedule newly noticed keys, and start the purges that are due."""
        self._follow_peers(now_s)
        self._steps.tick(now_s)
        for _ in range(min(len(self._noticed), _NOTICED_MAX)):
            key, holds_value = self._noticed.popitem()
            if key not in self._known and self._is_responsible(key, holds_value=holds_value):
                self._known.add(key)
                self._stream_ends_s = now_s + _STREAM_GAP_S
                self._schedule(key, _QUIET_S, holds_value=holds_value)
        self._go_on(now_s)

    def _is_paused(self, now_s: float) -> bool:
        """Return whether the purge should pause because a bulk delete is in progress.

        The purge never pauses while the disk is full, because purging frees space.
        """
        return self._bursts.should_pause(now_s, is_behind=self._pace.is_behind) and self._engine.writable

    def _on_free(self) -> None:
        """Schedule the start of further purges, because a Paxos round or a purge attempt has ended.

        They start in a later loop iteration, so that several completions in this iteration need only one pass over the
        queues.
        """
        if not self._is_armed and (self._due or self._due_values):
            self._is_armed = True
            self._timers.call_soon(self._begin_next)

    def _begin_next(self) -> None:
        self._is_armed = False
        self._go_on(self._clock.monotonic_s())

    def _go_on(self, now_s: float) -> None:
        """Start the purges that are due, as far as the concurrency limit and the pace allow."""
        self._pace.advance(now_s)
        may_purge = self._may_purge
        if not may_purge:
            self._pace.excuse()
        if not (may_purge or self._has_budgets):
            return
        with self._rpcs.batcher:  # the rounds share their messages (R97)
            self._begin_due(now_s, may_purge=may_purge)
        self._gate.follow_pace()

    def _begin_due(self, now_s: float, *, may_purge: bool) -> None:
        pace = self._pace
        values = self._due_values
        is_paused = self._is_paused(now_s)
        is_expiring_many = self._expiries.should_pause(now_s)
        # The purge runs at the speed of the slowest replica, and one faulty machine must not slow the writers.
        if is_paused or any(row.degraded in (SLOW_DISK, SLOW_NETWORK) for row in self._peers.health_table.rows):
            pace.excuse()
        self._defers_tombstones = is_paused or (is_expiring_many and not pace.has_deficit)
        if not (values or self._due):
            pace.batches = 0.0
            return
        batches = min(_BATCHES_MAX, 1 + int(self._peers.health_table.farthest_s / _TRIP_S_PER_BATCH))
        rounds_max = min(batches * _BATCH_ROUNDS, self._running + _BATCH_ROUNDS)
        attempts_max = min(batches * _BATCH_ATTEMPTS, self._steps.running + _BATCH_ATTEMPTS)
        yields = not self._budget.is_idle and self._engine.writable
        checked = 0
        while checked < _CHECKED_MAX and self._running < rounds_max and not (yields and pace.needs_rest):
            is_value = bool(values) and values[0][0] <= now_s and self._running_bytes < self._running_bytes_max
            due = values if is_value else self._due
            must_wait = not is_value and (self._defers_tombstones or self._steps.running >= attempts_max)
            if not due or due[0][0] > now_s or must_wait:
                break
            is_late = due[0][0] < now_s - _LATE_S or self._is_full
            if is_value:
                self._gathering_s.discard(_rounded(due[0][0]))
            self._check(heapq.heappop(due)[1], may_purge=may_purge, is_late=is_late, is_value=is_value)
            checked += 1
            if self._registers.loads.is_full:  # more large rows would delay the group commit (R192)
                break
        if checked >= _BATCH_ROUNDS and not self._registers.loads.is_full:
            self._on_free()  # the pass may have ended only to keep this loop iteration short
        rounds = max(self._running / _BATCH_ROUNDS, min(1.0, self._running_bytes / self._running_bytes_max))
        pace.batches = (rounds + self._steps.running / _BATCH_ATTEMPTS) / batches

    def _check(self, key: bytes, *, may_purge: bool, is_late: bool, is_value: bool) -> None:
        """Start the next step of a key that is due, or else postpone or forget the key."""
        placement = self._view.of_key(key)
        if not may_coordinate(self._view, placement):  # the key's new primary purges it
            self._forget(key)
            return
        missing = self._missing(placement)
        if missing >= 0:
            self._pace.excuse()
        is_left_to_primary = (
            _has_budget(placement.store)
            and not self._is_primary(placement)
            and not _may_be_last_copy(placement, self._registers.known(key))
        )
        is_purgeable = may_purge and missing < 0 and not is_left_to_primary
        if is_purgeable and not is_value:
            self._registers.get(key)  # caches the row, which the local replica would otherwise read a second time
        if is_purgeable or _holds_value(self._registers.known(key)):  # it may have been overwritten
            running = self._running + self._steps.running
            self._begin(key, placement)
            if self._running + self._steps.running > running:
                self._pace.on_step(is_late=is_late)
        elif is_left_to_primary:
            self._forget(key)
        else:
            if missing >= 0:
                self._blocked[key] = missing
            mark("purge-postponed")
            self._retry(key)

    def _missing(self, placement: Placement) -> int:
        """Return the index of a replica that is down or suspected, or -1 if there is none.

        Every purge step needs all N replicas (R35). A round that waited for a silent one would only block writers of
        the key.
        """
        missing = placement.members & ~self._peers.responsive
        return (missing & -missing).bit_length() - 1

    def _schedule(self, key: bytes, wait_s: float, *, holds_value: bool) -> None:
        """Schedule the next check of `key` in `wait_s` seconds.

        If the wait is long or too many keys are tracked, the key is dropped from memory. A background scan of the rows
        then finds it again.
        """
        now_s = self._clock.monotonic_s()
        wait_ms = wait_s * 1000
        queued = len(self._due_values if holds_value else self._due)
        if wait_s > _QUIET_S:  # keys that only wait must leave room for those that are due
            is_kept = wait_ms <= max(_SOON_MS, self._scan_pause_ms) and queued < self._keys_max // 4
        else:
            is_kept = len(self._known) <= self._keys_max and (holds_value or queued < self._keys_max // 2)
        if is_kept and holds_value:
            self._queue_value(key, now_s + wait_s)
        elif is_kept:
            self._queue_tombstone(key, now_s + wait_s)
        else:
            self._leave_on_disk(key, now_s, wait_s, holds_value=holds_value)

    def _queue_value(self, key: bytes, due_s: float) -> None:
        rounded_s = _rounded(due_s)
        # A value counts against a budget until it is freed (R130), so it waits only if others are due about then.
        has_company = rounded_s in self._gathering_s or rounded_s - _GATHER_S in self._gathering_s
        waits = has_company and len(self._due_values) >= _BATCH_ROUNDS
        self._gathering_s.add(rounded_s)
        heapq.heappush(self._due_values, (rounded_s if waits else due_s, key))

    def _queue_tombstone(self, key: bytes, due_s: float) -> None:
        heapq.heappush(self._due, (_rounded(due_s), key))

    def _leave_on_disk(self, key: bytes, now_s: float, wait_s: float, *, holds_value: bool) -> None:
        is_urgent = holds_value or wait_s <= _QUIET_S or not self._engine.writable
        if now_s < self._stream_ends_s and not is_urgent:
            wait_s = max(wait_s, min(_REVISIT_S_MAX, self._view.grace_ms(key) / 2000))
        self._forget(key)
        self._leave(key, now_s + wait_s)

    def _wait_ms(self, key: bytes, wait_ms: int, *, holds_value: bool = False) -> None:
        """Check `key` again after about `wait_ms`, and record that it is not waiting for any replica."""
        self._blocked.pop(key, None)
        self._schedule(key, max(0.05, wait_ms / 1000) + 0.1 * self._rng.random(), holds_value=holds_value)

    def _retry(self, key: bytes, *, holds_value: bool = False) -> None:
        """Check `key` again after about `_RETRY_S`, because its purge cannot proceed now."""
        self._schedule(key, _RETRY_S * (0.75 + 0.5 * self._rng.random()), holds_value=holds_value)

    def _start_over(self, key: bytes, wait_s: float) -> None:
        """Run a full Paxos round for a tombstone in about `wait_s` seconds, or sooner if the queue is long.

        The row does not show that it needs the round, so the key stays in memory. A row walk would only repeat the
        attempt that has failed.
        """
        self._diverged.add(key)
        if len(self._due) >= self._keys_max // 4:  # keys that only wait must leave room for those that are due
            wait_s = min(wait_s, _QUIET_S)
        self._queue_tombstone(key, self._clock.monotonic_s() + wait_s * (0.75 + 0.5 * self._rng.random()))

    def _forget(self, key: bytes) -> None:
        self._known.discard(key)
        self._diverged.discard(key)
        self._settled.pop(key, None)
        self._blocked.pop(key, None)

    # -- choosing the next action

    def _begin(self, key: bytes, placement: Placement) -> None:
        """Inspect a key that is due, and start its next action."""
        key_state = self._registers.known(key)
        body = visible_body(key_state)
        now_ms = self._clock.wall_ms()
        if not body:
            self._forget(key)
        elif key_state.accepted_ballot:
            mark("purge-finds-proposal")
            self._blocked.pop(key, None)
            # the resolver or the proposer must decide the proposal first
            self._retry(key, holds_value=_holds_value(key_state))
        elif key_state.settled and not key_state.overlay and key not in self._diverged:
            mark("purge-resumes-after-settle")
            self._start(key, placement, key_state.committed_ballot, is_settled=True)
        elif not body_is_absent(body):
            self._await_expiry(key, placement, body_expires_ms(body), now_ms, held_bytes(key_state))
        elif key_state.overlay:
            mark("purge-finds-entry")
            self._run_round(key, placement, RESOLVE, held_bytes(key_state))  # fold the eventual delete first
        else:
            self._await_grace(key, placement, key_state, now_ms)

    def _await_expiry(self, key: bytes, placement: Placement, expires_ms: int, now_ms: int, size_bytes: int) -> None:
        """Wait for a value to expire, then run a round that replaces it with a tombstone (R63)."""
        if not expires_ms:
            mark("purge-finds-new-value")
            self._forget(key)
        elif expires_ms <= now_ms:
            self._expiries.deletes += 1
            self._run_round(key, placement, RESOLVE, size_bytes)
        else:
            self._wait_ms(key, expires_ms - now_ms, holds_value=True)

    def _await_grace(self, key: bytes, placement: Placement, key_state: KeyState, now_ms: int) -> None:
        ends_ms = dedup.ends_ms(key_state.committed.dedup_table)
        if ends_ms > now_ms:
            self._wait_ms(key, ends_ms - now_ms)
        elif key in self._diverged:
            self._diverged.discard(key)
            self._run_round(key, placement, ANCHOR, 0)
        elif not key_state.anchored_ms:
            if not self._steps.start_round(key, placement, key_state):
                self._run_round(key, placement, ANCHOR, 0)
        elif now_ms - key_state.anchored_ms < self._view.settle_after_ms(key):
            self._wait_ms(key, key_state.anchored_ms + self._view.settle_after_ms(key) - now_ms)
        else:
            self._start(key, placement, key_state.committed_ballot, is_settled=False)

    def _run_round(self, key: bytes, placement: Placement, identity: int, size_bytes: int) -> None:
        self._running += 1
        self._running_bytes += size_bytes
        before = self._registers.get(key).latest.committed_ballot  # the round needs the row in the cache anyway
        on_round = partial(self._on_round, key, placement, size_bytes, before)
        if not self._strong.resolve(key, placement, identity, on_round):
            mark("purge-finds-key-busy")
            self._running -= 1
            self._running_bytes -= size_bytes
            self._retry(key, holds_value=size_bytes > 0)

    def _on_round(self, key: bytes, placement: Placement, size_bytes: int, before: Ballot, result: Result) -> None:
        self._running -= 1
        self._running_bytes -= size_bytes
        self._on_free()
        if result.anchor:
            if result.anchor == before:  # only a settled tombstone keeps its ballot
                self._settled[key] = before
            self._blocked.pop(key, None)
            self._start(key, placement, result.anchor, is_settled=False)
        elif result.code:
            mark("purge-round-fails")
            self._retry(key, holds_value=size_bytes > 0)
        elif body_is_absent(result.body):
            self._wait_ms(key, max(200, self._idle_ms(key, self._registers.known(key))))
        else:
            self._wait_ms(key, 200, holds_value=True)

    def _start(self, key: bytes, placement: Placement, ballot: Ballot, *, is_settled: bool) -> None:
        was_found_settled = self._settled.get(key) == ballot
        self._steps.start(key, placement, ballot, is_settled=is_settled, was_found_settled=was_found_settled)

    def _on_attempt(self, attempt: Attempt, ending: Ending) -> None:
        key = attempt.key
        if ending is Ending.PURGED:
            self.purged += 1
            self._forget(key)
        elif ending is Ending.IN_GRACE:
            self._wait_ms(key, attempt.wait_ms)
        elif ending is Ending.NEEDS_ROUND:
            self._blocked.pop(key, None)
            self._start_over(key, _AT_ONCE_S)
        else:
            if attempt.blocker >= 0:
                self._blocked[key] = attempt.blocker
            if ending is Ending.DIVERGED:
                mark("purge-starts-over")
                self._start_over(key, _RETRY_S)
            else:
                self._retry(key)
        self._on_free()

    def stats(self) -> TombstoneStatus:
        """Return the tombstone fields of STATUS."""
        waits_for: dict[str, int] = {}
        for index in self._blocked.values():
            name = self._view.names[index]
            waits_for[name] = waits_for.get(name, 0) + 1
        return {
            "waiting": len(self._known) + len(self._noticed),
            "purged": self.purged,
            "blocked": len(self._blocked),
            "waits_for": waits_for,
            "overflowed": self.overflowed,
            "slows_writers": self._pace.slows_writers,
        }
