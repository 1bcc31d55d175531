"""Hold the keys that wait for the purge, and hand out each when it is due (R254).

    A key waits in    If                                                           It leaves
    `_noticed_*`      it has just changed                                          at the next tick
    a heap            it is due within `_KEPT_MS`, or its last attempt failed      through `pop`
    the due index     it is due later, or memory has no room                       shortly before it is due
    its row alone     the disk is full, or a tombstone is due but cannot proceed   when a requested walk finds it

Values and tombstones wait separately, because freeing a value has priority. At most `purge_keys_max` keys are in
memory, and `Shares` divides that room.

Invariant: a key that `pop` has returned stays tracked until the caller passes it to `wait`, `retry`, `start_over` or
`forget`. Nothing else queues it meanwhile, so a key has one step in progress at most.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from math import ceil
from typing import Final

from kvclient.wire.values import NO_BALLOT
from kvnode.config import Limits
from kvnode.core.model.record import KeyState
from kvnode.core.purge_plan import NEVER_MS, due_time_ms, has_value, is_in_grace
from kvnode.server.cluster.view import View
from kvnode.server.repair.due_index import Due, DueIndex
from kvnode.server.repair.index_pruner import IndexPruner
from kvnode.server.repair.purge_roles import PurgeRoles
from kvnode.server.repair.row_walker import ROWS
from kvnode.server.runtime import Runtime

_QUIET_S: Final = 1.0
"""Initial delay before a deleted key is checked, because some keys are rewritten immediately."""
_KEPT_MS: Final = 3000
"""A key that is due within this time stays in memory, which costs less than an entry of the index."""
_MARGIN_S: Final = 0.05
"""A key is checked this long after it is due, so that it is due by the other replicas' clocks too."""
_AT_ONCE_S: Final = 0.1
"""Average delay before a full Paxos round takes over from the purge's own."""
_RETRY_S: Final = 10.0
"""Average delay before a purge is retried after it could not proceed, for example because a replica was down."""
_GATHER_S: Final = 0.25
"""The granularity of due times. Most are rounded up, so that keys share their messages and disk syncs (R149)."""
_LATE_S: Final = 1.0
"""A step that starts this long after it was due shows that the purge is behind."""
_NOTICED_MAX: Final = 512
"""Maximum number of keys that one tick schedules from each source: new keys, and the index's values and tombstones."""

RequestWalk = Callable[[bytes, bytes, float], None]
"""Asks the row walker for the rows from a start key to an end key, at a monotonic time."""


class Shares:
    """How many of the `total` keys in memory each use may take, so that none can starve another."""

    def __init__(self, total: int) -> None:
        self.total = total
        self.heap = total // 2
        """The values and the tombstones each have this many."""
        self.from_index = 3 * total // 8
        """The index fills a heap only this far, or its backlog would stop the row walk."""
        self.retried = total // 4
        """Tombstones that cannot proceed fill their heap only this far, to leave room for those that are due."""
        self.reserved = total // 4
        """New keys leave this to the index and the row walk, or a stream of them would keep older ones on disk."""


class TrackedKey:
    """What the purge knows about a key in memory, beyond its row."""

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.is_queued = False
        """False while a step is in progress. A rewritten key can be in the heaps twice, and then the first counts."""
        self.is_late = False
        """Whether the purge was behind when `pop` last returned this key."""
        self.has_new_tombstone = False
        """Whether the key has been deleted since `pop` last returned it, by a client or by the purge itself."""
        self.is_diverged = False
        """Whether some replica has another tombstone, so that a full Paxos round must precede the purge.

        Anti-entropy does not notice a difference between tombstones of equal version.
        """
        self.settled_at = NO_BALLOT
        """The tombstone's ballot, once a Paxos round has found that some replica has settled it.

        A replica that joined later may never have started the tombstone's grace period (R42).
        """
        self.blocker = -1
        """The index of the unavailable replica for which the key waits, or -1."""


def _rounded(due_s: float) -> float:
    return ceil(due_s / _GATHER_S) * _GATHER_S


class PurgeQueue:
    """This node's keys that wait for the purge, in memory and on disk."""

    def __init__(
        self,
        view: View,
        roles: PurgeRoles,
        index: DueIndex,
        pruner: IndexPruner,
        request_walk: RequestWalk,
        runtime: Runtime,
        limits: Limits,
    ) -> None:
        self._view = view
        self._roles = roles
        self._index = index
        self._pruner = pruner
        self._request_walk = request_walk
        self._clock = runtime.clock
        self._rng = runtime.rng
        self._shares = Shares(limits.purge_keys_max)
        self._noticed_values: dict[bytes, int] = {}
        """The due time of each key that has just got an expiring or deleted value."""
        self._noticed_tombstones: dict[bytes, None] = {}
        self._tracked: dict[bytes, TrackedKey] = {}
        """The keys that are in a heap, or whose step is in progress."""
        self._values: list[tuple[float, bytes]] = []
        """Heap of the keys that hold an expiring or deleted value, by the time of their next check."""
        self._tombstones: list[tuple[float, bytes]] = []
        self._gathering_s: set[float] = set()
        """The rounded due times for which `_values` has a key already."""
        self._upcoming: set[bytes] = set()
        """Indexed keys that are due within `_upcoming_ms`. They serve only `waiting`."""
        self._upcoming_ms = 1000.0 * limits.scan_pause_s
        self.defers_tombstones = False
        """Whether the tombstones are paused. The caller sets it."""
        self.overflowed = 0

    # -- what it holds

    @property
    def _in_memory(self) -> int:
        return len(self._tracked) + len(self._noticed_values) + len(self._noticed_tombstones)

    @property
    def _room(self) -> int:
        return self._shares.total - self._in_memory

    @property
    def _is_full(self) -> bool:
        """Whether due keys must wait on disk. Tombstones that are paused do not keep the row walk from the values."""
        has_many_tombstones = len(self._tombstones) >= max(1, self._shares.heap) and not self.defers_tombstones
        return has_many_tombstones or self._room < min(ROWS, self._shares.reserved)

    @property
    def _is_index_behind(self) -> bool:
        """Whether a slow disk keeps so many writes of the index in memory that only clients' writes may add more."""
        return self._index.unwritten >= self._shares.total

    @property
    def has_room(self) -> bool:
        """Whether the queue can take a batch of the row walk."""
        return not (self._is_full or self._is_index_behind)

    @property
    def is_empty(self) -> bool:
        """Whether both heaps are empty."""
        return not (self._values or self._tombstones)

    @property
    def waiting(self) -> int:
        """The number of keys that are in memory, or are indexed and due within `scan_pause_s`."""
        return min(self._in_memory + len(self._upcoming.difference(self._tracked)), self._shares.total)

    def blockers(self) -> list[int]:
        """Return, for each blocked key, the index of the replica for which it waits."""
        return [tracked.blocker for tracked in self._tracked.values() if tracked.blocker >= 0]

    def is_tracked(self, key: bytes) -> bool:
        """Return whether `key` is in a heap, or has a step in progress."""
        return key in self._tracked

    def track(self, key: bytes) -> TrackedKey:
        """Return the record of `key`, which is created if necessary."""
        tracked = self._tracked.get(key)
        if tracked is None:
            tracked = self._tracked[key] = TrackedKey(key)
        return tracked

    def _is_running(self, key: bytes) -> bool:
        tracked = self._tracked.get(key)
        return tracked is not None and not tracked.is_queued

    def due_ms(self, key: bytes, key_state: KeyState) -> int:
        """Return the Unix time of the key's next step, by the settings of its store."""
        return due_time_ms(key_state, self._view.settle_after_ms(key) if key_state.anchored_ms else 0)

    # -- arriving

    def notice(self, key: bytes, key_state: KeyState, *, holds_value: bool) -> None:
        """Keep a changed key for the next tick, or leave it on disk if there is no room."""
        is_tracked = key in self._tracked
        if not holds_value:
            self._noticed_values.pop(key, None)  # or the tombstone would wait until that value's expiry time
            if is_tracked:  # this is usually the purge's own tombstone
                self._tracked[key].has_new_tombstone = True
                return
        due_ms = self.due_ms(key, key_state)
        if due_ms == NEVER_MS:
            return  # an eventual write has replaced the expiring value
        if not is_tracked and self._room <= self._shares.reserved:
            self.overflowed += 1
            self._leave(key, due_ms, holds_value=holds_value)
        elif holds_value:
            self._noticed_values[key] = due_ms
        else:
            self._noticed_tombstones[key] = None

    def end_grace(self, key: bytes, anchored_ms: int) -> None:
        """Drop an indexed tombstone, because a write has ended the grace period that began at `anchored_ms`."""
        self._index.remove_anchored(key, anchored_ms)
        self._upcoming.discard(key)

    def drop_entry(self, key: bytes) -> None:
        """Remove the entry that `key` had in the index before its tombstone was anchored."""
        self._index.remove(key)
        self._upcoming.discard(key)

    def request_pruning(self) -> None:
        """Look through the whole index for entries that are no longer needed."""
        self._pruner.request()

    def tick(self, *, is_idle: bool) -> None:
        """Queue the indexed keys that are about to be due, and schedule the noticed ones."""
        if not self._is_index_behind:
            self._upcoming.difference_update(self._pruner.tick(is_idle=is_idle))
            # Taking the keys of a whole interval at once needs fewer scans, and shows which values are due together.
            until_ms = round(1000 * _rounded(self._clock.wall_ms() / 1000))
            self._queue_taken(self._index.take_values(until_ms, self._wanted(self._values)), holds_value=True)
            self._queue_taken(self._index.take_tombstones(until_ms, self._wanted(self._tombstones)), holds_value=False)
        self._schedule_noticed()

    def _wanted(self, heap: list[tuple[float, bytes]]) -> int:
        """Return how many keys the index may add to a heap."""
        return min(_NOTICED_MAX, self._room, self._shares.from_index - len(heap))

    def _queue_taken(self, taken: list[Due], *, holds_value: bool) -> None:
        now_ms = self._clock.wall_ms()
        for key, due_ms in taken:
            if self._is_running(key):
                if holds_value:
                    self._noticed_values[key] = due_ms
            elif self._roles.must_purge(key, holds_value=holds_value):
                self._queue(key, (due_ms - now_ms) / 1000 + _MARGIN_S, holds_value=holds_value)
            else:
                self._upcoming.discard(key)

    def _schedule_noticed(self) -> None:
        quiet_ms = self._clock.wall_ms() + round(1000 * _QUIET_S)
        for _ in range(min(len(self._noticed_tombstones), _NOTICED_MAX)):
            key, _nothing = self._noticed_tombstones.popitem()
            if key not in self._tracked and self._roles.is_responsible(key, holds_value=False):
                self._schedule(key, quiet_ms, holds_value=False)
        values = [self._noticed_values.popitem() for _ in range(min(len(self._noticed_values), _NOTICED_MAX))]
        for key, due_ms in values:
            if self._is_running(key):  # the attempt on its old tombstone may end without another look at the row
                self._noticed_values[key] = due_ms
            elif self._roles.is_responsible(key, holds_value=True):
                self._schedule(key, max(due_ms, quiet_ms), holds_value=True)

    # -- leaving

    def pop(self, now_s: float, *, takes_values: bool, takes_tombstones: bool) -> TrackedKey | None:
        """Return the next key that is due, values first, or None if there is none."""
        while True:
            if takes_values and self._values and self._values[0][0] <= now_s:
                heap = self._values
                self._gathering_s.discard(_rounded(heap[0][0]))
            elif takes_tombstones and self._tombstones and self._tombstones[0][0] <= now_s:
                heap = self._tombstones
            else:
                return None
            is_late = heap[0][0] < now_s - _LATE_S or self._is_full
            tracked = self._tracked.get(heapq.heappop(heap)[1])
            if tracked is not None and tracked.is_queued:
                tracked.is_queued = False
                tracked.is_late = is_late
                tracked.has_new_tombstone = False
                return tracked

    def forget(self, key: bytes) -> None:
        """Stop tracking `key`."""
        if key in self._tracked:
            del self._tracked[key]
        self._upcoming.discard(key)

    # -- waiting

    def wait(self, key: bytes, key_state: KeyState, wait_ms_min: int = 0) -> None:
        """Check `key` again when its row is due, and record that it is not waiting for any replica."""
        if key in self._tracked:
            self._tracked[key].blocker = -1
        now_ms = self._clock.wall_ms()
        due_ms = self.due_ms(key, key_state)
        is_far = due_ms > now_ms + _KEPT_MS
        holds_value = has_value(key_state)
        # This node may have lost its role while the key was in memory, and the pruning that followed may be over.
        if due_ms == NEVER_MS or (is_far and not self._roles.is_responsible(key, holds_value=holds_value)):
            self.forget(key)
        elif is_far and is_in_grace(key_state):
            self.forget(key)
            if self._index.add_anchored(key, key_state.anchored_ms):
                self._on_indexed(key, due_ms - now_ms)
            else:
                self._leave_to_walk(key, due_ms)
        else:
            if key_state.anchored_ms and not holds_value:  # as in `add_anchored`, which this tombstone skips
                self.drop_entry(key)
            self._schedule(key, max(due_ms, now_ms + wait_ms_min), holds_value=holds_value)

    def retry(self, key: bytes, *, holds_value: bool = False) -> None:
        """Check `key` again after about `_RETRY_S`, because its purge cannot proceed now."""
        wait_s = self._with_jitter(_RETRY_S)
        due_ms = self._clock.wall_ms() + round(1000 * wait_s)
        if holds_value:
            self._leave(key, due_ms, holds_value=True)
        elif len(self._tombstones) < self._shares.retried:  # STATUS counts these
            self._queue(key, wait_s, holds_value=False)
        else:  # in the index, every tombstone would be rewritten again and again while a replica is down
            self.forget(key)
            self._leave_to_walk(key, due_ms)

    def start_over(self, key: bytes, *, at_once: bool) -> None:
        """Queue a tombstone for a full Paxos round, at once or after about `_RETRY_S`.

        The row does not show that it needs the round, so the key stays in memory. A row walk would only repeat the
        attempt that has failed.
        """
        self.track(key).is_diverged = True
        wait_s = _AT_ONCE_S if at_once else _RETRY_S
        if len(self._tombstones) >= self._shares.retried:
            wait_s = min(wait_s, _QUIET_S)
        self._queue(key, self._with_jitter(wait_s), holds_value=False)

    def _with_jitter(self, wait_s: float) -> float:
        return wait_s * (0.75 + 0.5 * self._rng.random())

    def _schedule(self, key: bytes, due_ms: int, *, holds_value: bool) -> None:
        """Check `key` at about `due_ms`. It waits on disk, unless that time is near and memory has room."""
        wait_ms = due_ms - self._clock.wall_ms()
        queued = len(self._values if holds_value else self._tombstones)
        if wait_ms <= _KEPT_MS and queued < self._shares.heap and len(self._tracked) <= self._shares.total:
            self._queue(key, wait_ms / 1000 + _MARGIN_S, holds_value=holds_value)
        else:
            self._leave(key, due_ms, holds_value=holds_value)

    def _queue(self, key: bytes, wait_s: float, *, holds_value: bool) -> None:
        self.track(key).is_queued = True
        due_s = self._clock.monotonic_s() + wait_s
        if holds_value:
            self._queue_value(key, due_s)
        else:
            heapq.heappush(self._tombstones, (_rounded(due_s), key))

    def _queue_value(self, key: bytes, due_s: float) -> None:
        rounded_s = _rounded(due_s)
        # A value counts against a budget until it is freed (R130), so it waits only if others are due about then.
        has_company = rounded_s in self._gathering_s or rounded_s - _GATHER_S in self._gathering_s
        self._gathering_s.add(rounded_s)
        heapq.heappush(self._values, (rounded_s if has_company else due_s, key))

    def _leave(self, key: bytes, due_ms: int, *, holds_value: bool) -> None:
        """Drop `key` from memory until `due_ms`."""
        now_ms = self._clock.wall_ms()
        # The tombstones of a bulk delete are many and adjacent, so a walk finds them without slowing the delete.
        is_put_off = self.defers_tombstones and not holds_value and due_ms <= now_ms + _KEPT_MS
        self.forget(key)
        if not is_put_off and self._index.add(key, max(due_ms, now_ms), holds_value=holds_value):
            self._on_indexed(key, due_ms - now_ms)
        else:
            self._leave_to_walk(key, due_ms)

    def _on_indexed(self, key: bytes, wait_ms: int) -> None:
        # Counting the index's entries for each STATUS would block the node for a scan of thousands.
        if wait_ms <= self._upcoming_ms and len(self._upcoming) < self._shares.heap:
            self._upcoming.add(key)

    def _leave_to_walk(self, key: bytes, due_ms: int) -> None:
        wait_s = max(_QUIET_S, (due_ms - self._clock.wall_ms()) / 1000)
        self._request_walk(key, key + b"\0", self._clock.monotonic_s() + wait_s)
