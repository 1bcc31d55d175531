"""Take each dead key when it is due, and give it to a batch or to an ordinary round (R35, R271).

    The row is                                    The key
    ripe, and all replicas can take part          joins a batch that removes it
    an expired value, and all can take part       joins a batch that leaves a tombstone (R290)
    a ripe tombstone, and a replica cannot        leaves the index, and its partition is walked when the replica can
    not due, as after a renewal                   returns to the index
    anything else that is due                     gets a round on a quorum, and returns to the index

The pace is a token bucket (R230). While the node has clients, each check of a key takes a token. Tokens come at a fixed
rate, which spreads a mass expiry over time, and with each check that a write causes, so that the purge keeps up with
the writers. The later the purge is, the more batches and rounds run at once.
"""

from __future__ import annotations

from enum import IntEnum
from functools import partial
from typing import Final

from kvclient.wire.lock_keys import is_queue_key
from kvclient.wire.status import TombstoneStatus
from kvnode.config import Limits
from kvnode.core.marks import mark
from kvnode.core.model.operation import REWRITE, Result
from kvnode.core.model.record import KeyState
from kvnode.core.purge_plan import COMMIT_DELAY_MS, NEVER_MS, dead_ms, expirable_ms, ripe_ms
from kvnode.server import messages as m
from kvnode.server.cluster.promise_ceiling import Ceiling
from kvnode.server.cluster.repair_budget import RepairBudget
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.ring_change import may_coordinate
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.repair.purge.batches import WHOLE_RING, Item, PurgeBatches
from kvnode.server.repair.purge.due_index import DueIndex
from kvnode.server.repair.purge.reminders import WALK_AFTER_S, Reminders
from kvnode.server.repair.row_walker import INTERVAL_S, RowWalker
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes
from kvnode.server.runtime import Runtime
from kvnode.server.storage.engine import Engine

_BATCH_KEYS: Final = 256
_ROUNDS: Final = 64
_WIDTH_MAX: Final = 16
"""One batch and `_ROUNDS` rounds run at once, and as many more for each second of lateness, up to this factor."""
_BYTES_MAX: Final = 1 << 20
"""The size of the rows in one pass, and of those in running rounds, in which each replica sends its value."""
_TOKENS_PER_S: Final = 1500
_TOKENS_PER_CHECK: Final = 1.5
_SAVED_PER_ROUND: Final = 8
"""While the purge is paced, it runs one round at once for this many unspent tokens.

A tick's rounds then follow each other in small groups, between which the clients' calls are served. If the groups are
too small for the pace, tokens are left over, and the groups grow.
"""
_RETRY_MS: Final = 3000
_REST_S: Final = 0.25
"""The pause after a removal that has failed for all keys, so that a refusing replica is not asked in a loop."""
_SOON_MS: Final = round(1500 * INTERVAL_S)
"""A row walk speeds up while it finds keys that are due within this time."""


class _Batch(IntEnum):
    """The kind of batch that a key joins."""

    NONE = 0
    REMOVAL = 1
    EXPIRY = 2


class _Blocked:
    """The ripe tombstones of one partition and set of replicas, which have left the index because no batch can run."""

    def __init__(self, key: bytes) -> None:
        self.key = key
        """One of the keys."""
        self.count = 0
        self.walked = b""
        """The last of them that a walk has found."""


class Purge:
    """Purges the keys whose first responsive replica this node is."""

    def __init__(
        self,
        rpcs: RpcTable,
        engine: Engine,
        registers: Registers,
        walker: RowWalker,
        strong: Strong,
        ceiling: Ceiling,
        budget: RepairBudget,
        runtime: Runtime,
        limits: Limits,
        incarnation: int,
    ) -> None:
        self._rpcs = rpcs
        self._view = rpcs.peers.view
        self._engine = engine
        self._registers = registers
        self._walker = walker
        self._strong = strong
        self._budget = budget
        self._clock = clock = runtime.clock
        self._timers = runtime.timers
        self._keys_max = max(1, limits.purge_keys_max // 4)
        """The limit on each of these: added keys, remembered keys, taken keys, and keys in batches or rounds."""
        self.index = DueIndex(engine, incarnation, self._keys_max)
        self._busy: set[bytes] = set()
        """The keys that are in a batch or a round."""
        self.reminders = Reminders(rpcs.peers, engine, self.index, registers.late_commits, walker, clock, self._busy)
        self._batches = PurgeBatches(rpcs, ceiling, clock, self._on_batch)
        self._expiry_age_ms = min(self._view.max_offset_ms, COMMIT_DELAY_MS // 2)
        """The age of an expiry's ballot. Every replica's ceiling covers it (R11), and its commit is not late (R270)."""
        self._due: list[bytes] = []
        """The keys that have been taken from the index, and are not checked yet. The last one comes first."""
        self._taken_ms = 0
        """The time of the earliest entry that those keys came from. No entry before it is left."""
        self._blocked: dict[tuple[bytes, int], _Blocked] = {}
        """The tombstones that wait for a replica, by the prefix of their partition and their number of replicas."""
        self._rounds = self._rounds_bytes = 0
        self._tokens = 0.0
        self._ticked_s = self._rests_until_s = clock.monotonic_s()
        self._is_armed = False

    @property
    def purged(self) -> int:
        """The number of keys that this node's batches have removed."""
        return self._batches.removed

    # -- the row walk

    @property
    def has_room(self) -> bool:
        """Whether the row walk may pass more rows. Always true, because the index is on disk."""
        return True

    def on_row(self, key: bytes, key_state: KeyState) -> bool:
        """Add a key that the index may lack, and return whether there is work on it soon."""
        if dead_ms(key_state) == NEVER_MS or key in self._busy:
            return False
        placement = self._view.of_key(key)
        now_ms = self._clock.wall_ms()
        if not self.reminders.is_purger(placement):
            # A settled tombstone may be the last copy, unless a batch is about to remove it.
            if key_state.settled and placement.is_local:
                self.reminders.remind(key, now_ms + _RETRY_MS, now_ms)
            return False
        due_ms = self.reminders.due_ms(placement.store, key_state)
        is_overdue = due_ms < self._taken_ms
        if is_overdue and self._must_wait(placement, key_state):
            self._count_walked(self._block(key, placement), key)
            return False
        is_missing = is_overdue or self.reminders.is_incomplete
        return is_missing and self.reminders.remind(key, due_ms, now_ms) and due_ms < now_ms + _SOON_MS

    def _walk(self, prefix: bytes, now_s: float) -> None:
        self._walker.request(self, prefix, prefix + b"\xff", now_s + WALK_AFTER_S)

    # -- tombstones that wait for a replica

    def _can_batch(self, placement: Placement) -> bool:
        return self._batches.obstacle(placement) is None

    def _must_wait(self, placement: Placement, key_state: KeyState) -> bool:
        """Return whether nothing can be done for a due row until a batch can run."""
        if key_state.overlay or not key_state.committed.is_tombstone or self._can_batch(placement):
            return False
        # A replica that has missed the settle step still holds the value, which a placeholder frees (R271).
        return not key_state.settled or self._view.membership.is_joint

    def _block(self, key: bytes, placement: Placement) -> _Blocked:
        mark("purge-postponed")
        place = (placement.prefix, placement.quorums.n)
        if place not in self._blocked:
            self._blocked[place] = _Blocked(key)
        return self._blocked[place]

    def _count_walked(self, blocked: _Blocked, key: bytes) -> None:
        is_next_walk = key <= blocked.walked or not blocked.walked  # each walk finds all of them again
        blocked.count = 1 if is_next_walk else blocked.count + 1
        blocked.walked = key

    def _unblock(self, now_s: float) -> None:
        for place, blocked in list(self._blocked.items()):
            placement = self._view.of_key(blocked.key)
            if not self.reminders.is_purger(placement) or self._can_batch(placement):
                del self._blocked[place]
                prefix, _ = place
                self._walk(prefix, now_s)

    # -- starting work

    def tick(self, now_s: float) -> None:
        """Follow changes of the cluster, add tokens, and start the work that is due."""
        for prefix in self.reminders.follow_roles():
            self._walk(prefix, now_s)
        self.reminders.tick(now_s)
        self._batches.tick(now_s)
        self._unblock(now_s)
        earned = _TOKENS_PER_S * (now_s - self._ticked_s) + _TOKENS_PER_CHECK * self.reminders.caused_checks
        # Tokens that are saved while nothing is due would let a mass expiry begin at full speed.
        saved_max = _WIDTH_MAX * _ROUNDS * _SAVED_PER_ROUND if self._due or self._busy else 0
        self._tokens = min(self._tokens + earned, max(earned, float(saved_max)))
        self.reminders.caused_checks = 0
        self._ticked_s = now_s
        self._check_due_keys()

    def _check_due_keys_soon(self) -> None:
        """Check keys in a later loop iteration, so that several completions in this one need only one pass."""
        if not self._is_armed:
            self._is_armed = True
            self._timers.call_soon(self._on_armed)

    def _on_armed(self) -> None:
        self._is_armed = False
        if not self._rpcs.is_stopped:
            self._check_due_keys()

    def _late_ms(self, now_ms: int) -> int:
        return max(0, now_ms - self._taken_ms) if self._due else 0

    def _check_due_keys(self) -> None:
        """Check up to one batch of due keys, as far as the pace and the limits allow."""
        now_ms = self._clock.wall_ms()
        if not self._due:
            keys, self._taken_ms = self.index.take(now_ms)
            self._due = sorted(set(keys), reverse=True)  # the keys of a partition then share batches and floors
        width = min(_WIDTH_MAX, 1 + self._late_ms(now_ms) // 1000)
        is_resting = self._clock.monotonic_s() < self._rests_until_s
        if is_resting or len(self._batches.running) >= width:
            return
        count = min(_BATCH_KEYS, self._keys_max - len(self._busy))
        rounds_max = width * _ROUNDS
        if not self._budget.is_idle and self._engine.writable:
            count = min(count, int(self._tokens))
            rounds_max = min(rounds_max, 1 + int(self._tokens) // _SAVED_PER_ROUND)
        with self._rpcs.batcher:  # the rounds share their messages (R97)
            checked = self._check_some(count, rounds_max, now_ms)
        self._tokens = max(0.0, self._tokens - checked)
        if checked and not self._registers.loads.is_full:
            self._check_due_keys_soon()

    def _check_some(self, count: int, rounds_max: int, now_ms: int) -> int:
        """Check up to `count` due keys, start their batches, and return the number of keys."""
        loads = self._registers.loads
        bytes_max = min(_BYTES_MAX, loads.bytes_max)
        batches: dict[tuple[int, bool], list[Item]] = {}
        checked = size_bytes = 0
        while self._due and checked < count and self._rounds < rounds_max:
            checked += 1
            key = self._due.pop()
            placement = self._view.of_key(key)
            # Only its partition shows that an indexed key is from before a change of `hash_tags` (R163).
            if key in self._busy or not (key.startswith(placement.prefix) and may_coordinate(self._view, placement)):
                continue
            if self._rounds_bytes >= bytes_max:
                self._due.append(key)
                checked -= 1
                break
            key_state = self._registers.get(key).latest
            kind = self._choose_batch(key, placement, key_state, now_ms)
            if kind is not _Batch.NONE:
                self._busy.add(key)
                items = batches.setdefault((placement.members, kind is _Batch.EXPIRY), [])
                items.append((key, key_state.committed_ballot))
            size_bytes += held_bytes(key_state)
            if size_bytes >= bytes_max or loads.is_full:  # more large rows would delay the group commit (R192)
                break
        for (_, only_expires), items in batches.items():
            time_ms = now_ms - (self._expiry_age_ms if only_expires else self.reminders.lag_ms)
            self._batches.start(self._view.of_key(items[0][0]), items, time_ms, only_expires=only_expires)
        return checked

    def _choose_batch(self, key: bytes, placement: Placement, key_state: KeyState, now_ms: int) -> _Batch:
        """Return the batch that a key joins. Without one, start its round, have it checked again, or forget it."""
        reminders = self.reminders
        due_ms = reminders.due_ms(placement.store, key_state)
        if due_ms == NEVER_MS or not (key_state.settled or reminders.is_purger(placement)):
            return _Batch.NONE
        if due_ms > now_ms:
            reminders.remind(key, due_ms, now_ms)
        elif key_state.accepted_ballot:  # a round would preempt a write in progress, and the resolver decides others
            mark("purge-finds-proposal")
            reminders.remind(key, now_ms + _RETRY_MS // 3, now_ms)
        elif self._must_wait(placement, key_state):
            self._block(key, placement).count += 1
        else:
            if not key_state.overlay and self._can_batch(placement):
                past_ms = now_ms - reminders.lag_ms
                is_ripe = ripe_ms(key_state, self._view.settle_after_ms_in(placement.store)) <= past_ms
                # `pop` relies on the tombstone of a computation's expired marker for a whole grace period (R206).
                if is_ripe and (key_state.committed.is_tombstone or not is_queue_key(key.decode("latin-1"))):
                    return _Batch.REMOVAL
                is_slow = placement.members & self._rpcs.peers.health_table.avoided != 0  # a round needs only a quorum
                if expirable_ms(key_state) <= past_ms and not is_slow:
                    return _Batch.EXPIRY
            self._run_round(key, placement, key_state, now_ms)
        return _Batch.NONE

    def _run_round(self, key: bytes, placement: Placement, key_state: KeyState, now_ms: int) -> None:
        size_bytes = held_bytes(key_state)
        self._busy.add(key)
        self._rounds += 1
        self._rounds_bytes += size_bytes
        if not self._strong.resolve(key, placement, REWRITE, partial(self._on_round, key, size_bytes)):
            mark("purge-finds-key-busy")
            self._end_round(key, size_bytes)
            self.reminders.remind(key, now_ms + _RETRY_MS // 3, now_ms)

    # -- the end of a round or a batch

    def _end_round(self, key: bytes, size_bytes: int) -> None:
        self._busy.discard(key)
        self._rounds -= 1
        self._rounds_bytes -= size_bytes

    def _on_round(self, key: bytes, size_bytes: int, result: Result) -> None:
        if result.code:
            mark("purge-round-fails")
        self._end_round(key, size_bytes)
        self._check_again(key, self._registers.known(key), _RETRY_MS if result.code else _RETRY_MS // 3)
        self._check_due_keys_soon()

    def _check_again(self, key: bytes, key_state: KeyState, after_ms: int) -> None:
        """Have a key checked when it is due, but not within `after_ms`, so that no attempt follows another at once."""
        if dead_ms(key_state) == NEVER_MS:
            return
        placement = self._view.of_key(key)
        if key_state.settled or self.reminders.is_purger(placement):
            now_ms = self._clock.wall_ms()
            due_ms = self.reminders.due_ms(placement.store, key_state)
            self.reminders.remind(key, max(due_ms, now_ms + after_ms), now_ms)

    def _on_batch(self, items: list[Item], failed: dict[bytes, int], only_expires: bool) -> None:
        if len(failed) == len(items) and self._batches.refusals and not only_expires:
            self._rests_until_s = self._clock.monotonic_s() + _REST_S
        with self._rpcs.batcher:
            for key, ballot in items:
                self._busy.discard(key)
                if key in failed:
                    is_unchanged = self._registers.known(key).committed_ballot == ballot
                    self._on_dropped_out(key, failed[key], is_unchanged=is_unchanged, only_expires=only_expires)
                elif (register := self._registers.peek(key)) is not None:
                    self._check_again(key, register.latest, 0)  # a new entry was ignored if it came due meanwhile
        self._check_due_keys_soon()

    def _on_dropped_out(self, key: bytes, outcome: int, *, is_unchanged: bool, only_expires: bool) -> None:
        """Handle a key that has dropped out of its batch."""
        placement = self._view.of_key(key)
        key_state = self._registers.known(key)
        now_ms = self._clock.wall_ms()
        died_ms = dead_ms(key_state)
        is_value_overdue = died_ms > 0 and died_ms + self.reminders.held_ms(placement.store) < now_ms + _RETRY_MS
        needs_round = is_unchanged and (outcome == m.PURGE_OTHER or is_value_overdue)
        if only_expires:  # even if a repair has brought this node the tombstone, another replica may hold the value
            needs_round = died_ms <= now_ms
        if needs_round and may_coordinate(self._view, placement):
            mark("purge-falls-back-to-round")
            self._run_round(key, placement, key_state, now_ms)
        else:
            self._check_again(key, key_state, _RETRY_MS)

    def stats(self) -> TombstoneStatus:
        """Return the tombstone fields of STATUS."""
        waits = [(index, each.reason, each.key_count) for index, each in self._batches.refusals.items()]
        blocked_keys = sum([each.key_count for each in self._batches.refusals.values()])
        for blocked in self._blocked.values():
            blocked_keys += blocked.count
            obstacle = self._batches.obstacle(self._view.of_key(blocked.key))
            if obstacle is not None:
                waits.append((obstacle.replica, obstacle.reason, blocked.count))
        waits_for: dict[str, int] = {}
        reasons: set[str] = set()
        for index, reason, count in waits:
            if index == WHOLE_RING:
                reasons.add(reason)
            else:
                name = self._view.names[index]
                waits_for[name] = waits_for.get(name, 0) + count
                reasons.add(f"{name} {reason}")
        return {
            "waiting": len(self._due) + len(self._busy) + self.index.added_count,
            "purged": self.purged,
            "late_s": self._late_ms(self._clock.wall_ms()) / 1000,
            "blocked": blocked_keys,
            "blocked_because": sorted(reasons),
            "waits_for": waits_for,
            "overflowed": self.index.refused,
            "slows_writers": False,
        }
