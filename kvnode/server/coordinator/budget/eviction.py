"""Evict the least recently used keys of a store that is over its budget (R131).

A replica must not drop a row by itself: it would forget a promise, and another replica could bring back an older value.
An eviction is therefore an early expiry: a Paxos round that replaces one version of a value with a tombstone. The purge
removes the tombstone later.

At most `_RUNNING_MAX` rounds of a store run at once, and those that start together share their messages (R97). They do
not count as repair traffic, because they must keep up with the clients' writes.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvclient.wire.values import Version, body_content, body_expires_ms, body_is_absent, body_version
from kvnode.core.merkle import live_size
from kvnode.core.model.operation import EVICT, Result
from kvnode.core.model.record import KeyState
from kvnode.core.model.version import version_successor
from kvnode.core.paxos.register import visible_body
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.coordinator.budget.gauge import Gauge
from kvnode.server.coordinator.budget.lock_records import is_lock_internal, is_lock_record
from kvnode.server.coordinator.budget.recency import Recency, partition_of
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.usage import StoreUsage

_RUNNING_MAX: Final = 512
_RUNNING_BYTES_MAX: Final = 4 << 20
"""No further round starts while the running ones remove this many bytes."""
_CHECKED_MAX: Final = 256
"""Maximum number of keys examined at a time."""
_SCANNED_MAX: Final = 2048
"""Number of rows that may be scanned between two ticks. Beyond that, listed keys are evicted instead."""
_RESCAN_S: Final = 10.0
"""Minimum time between two scans of a store that is over its budget, but has no known key to evict."""


class Evictor:
    """Evicts the keys of one store in the partitions that this node leads."""

    def __init__(self, gauge: Gauge, rpcs: RpcTable, registers: Registers, strong: Strong, usage: StoreUsage) -> None:
        self.gauge = gauge
        self.recency = Recency(gauge.name, registers)
        self._rpcs = rpcs
        self._registers = registers
        self._strong = strong
        self._usage = usage
        self._running = 0
        self._running_bytes = 0
        self._scanned = 0
        self._rescan_s = 0.0
        self._is_armed = False
        self._is_paused = False
        """True from a failed round until the next tick."""
        self.is_stopped = False

    def on_read(self, key: bytes) -> None:
        """Note that a client reads a row key."""
        if partition_of(key) in self.gauge.led:
            self.recency.use(key)

    def on_change(self, key: bytes, after: KeyState) -> None:
        """Note that a row key was written or deleted, through any coordinator."""
        if partition_of(key) not in self.gauge.led:
            return
        if live_size(key, after):
            self.recency.use(key)
        else:
            self.recency.forget(key)

    def tick(self, now_s: float) -> None:
        """Take over the partitions of replicas that have failed, and evict if necessary."""
        self.recency.rescan(self.gauge.follow_peers())
        self._scanned, self._is_paused = 0, False
        if not self._evict() and not self._running and now_s >= self._rescan_s:
            self._rescan_s = now_s + _RESCAN_S
            self.recency.rescan(self.gauge.led)

    def wake(self) -> None:
        """Evict in the next loop iteration, if necessary. Several calls share one pass."""
        if not self._is_armed:
            self._is_armed = True
            self._rpcs.pause(self._on_wake, 0.0)

    def _on_wake(self) -> None:
        self._is_armed = False
        if not (self._is_paused or self.is_stopped or self._rpcs.is_stopped):
            self._evict()

    def _evict(self) -> bool:
        """Start rounds for the excess that the running ones do not cover. Return False if no key is left to evict."""
        excess_bytes, recency = min(self.gauge.excess_bytes(), _RUNNING_BYTES_MAX), self.recency
        self._rpcs.batcher.hold()
        try:
            for _ in range(_CHECKED_MAX):
                if self._running_bytes >= excess_bytes or self._running >= _RUNNING_MAX or self._is_paused:
                    return True
                if recency.needs_scan and self._scanned < _SCANNED_MAX:
                    self._scanned += recency.scan()
                elif not (key := recency.pop()):
                    return recency.needs_scan
                elif not self._begin(key):
                    return True  # all keys may be busy, so wait for the next event
            self.wake()
            return True
        finally:
            self._rpcs.batcher.release()

    def _begin(self, key: bytes) -> bool:
        """Start the round that evicts a key's value, unless it has none or belongs to a lock. Return False if busy."""
        placement = self._rpcs.peers.view.of_key(key)
        if partition_of(key) not in self.gauge.led or not placement.is_local or is_lock_internal(key[2:]):
            return True
        state = self._registers.get(key).latest
        body, size_bytes = visible_body(state), live_size(key, state)
        if not size_bytes or (body_expires_ms(body) and is_lock_record(body_content(body))):
            return True
        version = body_version(body)
        self._running += 1
        self._running_bytes += size_bytes
        if self._strong.resolve(key, placement, EVICT, partial(self._on_round, key, version, size_bytes), version):
            return True
        # mark: eviction-finds-key-busy
        self._running -= 1
        self._running_bytes -= size_bytes
        self.recency.use(key)
        return False

    def _on_round(self, key: bytes, version: Version, size_bytes: int, result: Result) -> None:
        self._running -= 1
        self._running_bytes -= size_bytes
        if result.code or not body_is_absent(result.body):
            # mark: eviction-spares-key
            self.recency.use(key)
            if result.code or body_version(result.body) == version:  # no quorum, or a transaction has locked the key
                self._is_paused = True
        elif body_version(result.body) == version_successor(version):
            self._usage.count_eviction(self.gauge.store.name)
        self.wake()
