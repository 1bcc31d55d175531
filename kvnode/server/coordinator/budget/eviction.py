"""Evict the least recently used keys of a store that exceeds its size limit, or *budget* (R131, R158).

A replica must not drop a row by itself: it would forget a promise, and another replica could bring back an older value.
An eviction is therefore an early expiry: a Paxos round that replaces one version of a value with a tombstone. Garbage
collection removes the tombstone later.

Only one replica of each partition evicts the partition's keys, and is called its *leader*. The leaders report their
oldest keys to each other. A leader evicts its next key only if the other leaders' older keys would not free enough
space. This approximates one LRU list for the whole store. The leader with the oldest key always proceeds, so there is
no deadlock.

At most `_RUNNING_MAX` rounds of a store run at once, and those that start together share their messages (R97). They do
not count as repair traffic, because they must keep up with the clients' writes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvclient.wire.values import Version, body_content, body_expires_ms, body_is_absent, body_version
from kvnode.core.marks import mark
from kvnode.core.merkle import live_size
from kvnode.core.model.operation import EVICT, Result
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import name_of, partition_of
from kvnode.core.model.version import version_successor
from kvnode.core.paxos.register import visible_body
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.coordinator.budget.gauge import Gauge, awaits_backlog
from kvnode.server.coordinator.budget.lock_records import is_lock_internal, is_lock_record
from kvnode.server.coordinator.budget.recency import Recency, bytes_used_before
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.usage import StoreUsage
from kvnode.server.runtime import Clock

_RUNNING_MAX: Final = 512
_RUNNING_BYTES_MAX: Final = 4 << 20
"""No further eviction starts while the running ones together remove at least this many bytes."""
_CHECKED_MAX: Final = 256
"""Maximum number of keys that one eviction pass examines."""
_SCANNED_MAX: Final = 2048
"""Maximum number of rows read per tick to find old keys that are missing from the in-memory LRU list.

Once this limit is reached, keys from the LRU list are evicted instead.
"""
_RESCAN_S: Final = 10.0
"""Minimum time between two scans of a store that is over its budget, but has no known key to evict."""
_FAILED_S: Final = 1.0
"""How long a node reports no eviction candidates after one of its evictions has failed.

The other nodes then evict their keys instead.
"""


class Evictor:
    """Evicts the least recently used keys of one store.

    Only one replica of each partition evicts that partition's keys. This object handles the partitions for which this
    node is the evicting replica.
    """

    def __init__(
        self,
        gauge: Gauge,
        rpcs: RpcTable,
        registers: Registers,
        strong: Strong,
        usage: StoreUsage,
        clock: Clock,
        wake: Callable[[], None],
    ) -> None:
        """Create the evictor. `wake` schedules a call of `evict` for the next event-loop iteration."""
        self.gauge = gauge
        self.recency = Recency(gauge.name, registers)
        self._rpcs = rpcs
        self._registers = registers
        self._strong = strong
        self._usage = usage
        self._wake = wake
        self._led: set[int] = set()
        self._last_written_key = b""
        """The most recently written key of the store, which is protected from eviction.

        It is empty if that key is in a partition from which another node evicts.
        """
        self._running = 0
        self._running_bytes = 0
        self._running_bytes_max = min(_RUNNING_BYTES_MAX, registers.loads.bytes_max)
        self._scanned = 0
        self._rescan_s = 0.0
        self._offers_after_s = 0.0
        self._is_paused = False
        """Whether eviction is paused. A failed eviction round pauses it until the next tick."""
        self._clock = clock

    def on_read(self, key: bytes) -> None:
        """Mark the row key `key` as recently used, because a client is reading it. Raises DamagedRow."""
        if partition_of(key) in self._led:
            self.recency.on_read(key, self._clock.monotonic_s())

    def on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        """Note that a row key was written or deleted, through any coordinator."""
        if (at := partition_of(key)) not in self._led:
            return
        size_bytes = live_size(key, after)
        self.gauge.on_change(at, size_bytes - live_size(key, before))
        self.recency.use(key, after, self._clock.monotonic_s())
        if size_bytes:
            self._last_written_key = key if size_bytes <= self.gauge.bytes_max else b""
        self._wake()

    def on_other_write(self) -> None:
        """Stop protecting this node's latest written key from eviction, because another node has seen a later write."""
        self._last_written_key = b""

    def tick(self, now_s: float) -> None:
        """Evict keys if the store is over its size limit.

        The LRU list is updated first if this node has become responsible for other partitions.
        """
        if self._led is not self.gauge.led:
            self.recency.follow(self._led, self.gauge.led)
            self._led = self.gauge.led
        self._scanned = 0
        self._is_paused = False
        if not self.evict() and not self._running and now_s >= self._rescan_s:
            self._rescan_s = now_s + _RESCAN_S
            self.recency.rescan(self._led)

    def offer(self, report: m.BudgetReport, now_s: float) -> None:
        """Add to `report` the sizes and idle times of the keys that this node would evict first.

        The other nodes compare them with their own keys, so that the oldest keys of the whole store are evicted first.
        """
        if now_s >= self._offers_after_s and not self._is_behind():
            wanted_bytes = max(0, self.gauge.excess_bytes()) + self.gauge.bytes_max // 4
            report.leaving_bytes = self._running_bytes + self.recency.expired_bytes
            report.unlisted_bytes = self._unlisted_bytes()
            report.oldest = self.recency.oldest(now_s, wanted_bytes)

    def _unlisted_bytes(self) -> int:
        if not self.recency.may_have_unlisted:
            return 0
        return max(0, self.gauge.own_bytes - self.recency.listed_bytes - self._running_bytes)

    def _is_behind(self) -> bool:
        """Return whether this node may overestimate the store's size, because it may have missed deletes (R159).

        Evictions count as deletes.
        """
        return self.gauge.state == m.BUDGET_BEHIND or awaits_backlog(self._registers, self._rpcs.peers)

    def evict(self) -> bool:
        """Start evicting keys if the store is over its size limit.

        This node evicts only its own share of the excess. Return False if it should evict more, but has no key left.
        """
        excess_bytes = self.gauge.excess_bytes()
        recency = self.recency
        now_ms = self._clock.wall_ms()
        recency.expire(now_ms)
        if excess_bytes <= 0 or self.gauge.awaits_reports or self._is_behind():
            return True
        with self._rpcs.batcher:
            for _ in range(_CHECKED_MAX):
                if self._running_bytes >= self._running_bytes_max or self._running >= _RUNNING_MAX or self._is_paused:
                    return True
                may_scan = self._scanned < _SCANNED_MAX and not recency.expired_bytes
                if may_scan and recency.needs_scan and self._unlisted_bytes():
                    self._scanned += recency.scan(now_ms)
                elif self._running_bytes + self._bytes_ahead() >= excess_bytes:
                    return True
                elif not (recency.listed_bytes or (recency.may_have_unlisted and not recency.needs_scan)):
                    return recency.needs_scan
                elif (key := recency.pop()) and not self._try_evict(key):
                    return True  # all keys may be busy, so wait for the next event
                if self._registers.loads.is_full:  # more large rows would delay the group commit (R192)
                    break
            self._wake()
            return True

    def _bytes_ahead(self) -> int:
        """Return the total size of the keys that other nodes would evict before this node's next key."""
        if self.recency.expired_bytes:
            return 0
        used_s = self.recency.next_used_s
        ahead_bytes = 0
        for received in self.gauge.reports:
            report = received.report
            ahead_bytes += report.leaving_bytes
            if used_s is None:  # unlisted keys have no order, so each leader evicts the same fraction of its own
                ahead_bytes += report.unlisted_bytes * self._running_bytes // max(1, self._unlisted_bytes())
            else:
                ahead_bytes += report.unlisted_bytes + bytes_used_before(report.oldest, 1000 * (received.at_s - used_s))
        return ahead_bytes

    def _try_evict(self, key: bytes) -> bool:
        """Try to start the Paxos round that evicts `key`. Return False if the key must be kept for now.

        A key is kept if it is busy, or if it is the store's most recently written key. A kept key becomes the most
        recently used one. If the key has no value or belongs to a lock, no round starts, but the result is True.
        """
        placement = self._rpcs.peers.view.of_key(key)
        if partition_of(key) not in self._led or not placement.is_local or is_lock_internal(name_of(key)):
            return True
        state = self._registers.get(key).latest
        body = visible_body(state)
        size_bytes = live_size(key, state)
        if not size_bytes or (body_expires_ms(body) and is_lock_record(body_content(body))):
            return True
        is_expired = 0 < body_expires_ms(body) <= self._clock.wall_ms()
        if key == self._last_written_key and size_bytes <= self.gauge.bytes_max and not is_expired:
            mark("eviction-spares-latest-write")
            self._spare(key)
            return False
        version = body_version(body)
        self._running += 1
        self._running_bytes += size_bytes
        on_round = partial(self._on_round, key, version, size_bytes, is_expired)
        if self._strong.resolve(key, placement, EVICT, on_round, version):
            return True
        mark("eviction-finds-key-busy")
        self._running -= 1
        self._running_bytes -= size_bytes
        self._spare(key)
        return False

    def _spare(self, key: bytes) -> None:
        if partition_of(key) in self._led:
            self.recency.use(key, self._registers.get(key).latest, self._clock.monotonic_s())

    def _on_round(self, key: bytes, version: Version, size_bytes: int, is_expired: bool, result: Result) -> None:
        self._running -= 1
        self._running_bytes -= size_bytes
        if result.code or not body_is_absent(result.body):
            mark("eviction-spares-key")
            self._spare(key)
            if result.code or body_version(result.body) == version:  # no quorum, or a transaction has locked the key
                self._is_paused = True
                self._offers_after_s = self._clock.monotonic_s() + _FAILED_S
        elif body_version(result.body) == version_successor(version) and not is_expired:
            self._usage.count_eviction(self.gauge.store.name)
        self._wake()
