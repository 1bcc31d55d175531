"""Admit, delay or refuse the writes to stores that have a budget (R130).

A store that refuses rejects a write that would take it over `bytes_max`. A store that evicts admits the write, and its
`Evictor` then makes room.

Writes in flight are not in a store's size yet, and eviction can fall behind. A write therefore waits while either could
take the store well over its budget. It waits at most `_WAIT_S`, and `requests_in_flight_max` bounds the number of such
writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvclient.wire import codes
from kvnode.config import StoreConfig
from kvnode.core.model.record import KeyState
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.budget.eviction import Evictor
from kvnode.server.coordinator.budget.gauge import Gauge
from kvnode.server.coordinator.budget.growth import Step, growth_bytes, steps_of
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.coordinator.validation import BadField, is_token_counter
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.usage import StoreUsage
from kvnode.server.runtime import Clock

_MARGIN: Final = 0.05
_MARGIN_BYTES_MIN: Final = 64 * 1024
"""A store that evicts may exceed its budget by the fraction `_MARGIN`, or by this much, before its writes wait."""
_WAIT_S: Final = 1.0
_POLL_S: Final = 0.005
_RECENCY_BYTES_MAX: Final = 32 << 20
"""Memory for the recently used keys of all stores, in equal shares: about 170,000 keys of 40 bytes."""

Resume = Callable[[Request, Any], None]


class _Waiting(NamedTuple):
    request: Request
    message: Any
    growth_bytes: int
    until_s: float
    resume: Resume


class _Budget:
    """The state of one store with a budget."""

    def __init__(self, gauge: Gauge) -> None:
        self.gauge = gauge
        self.evictor: Evictor | None = None
        self.waiting: list[_Waiting] = []
        self._admitted: deque[tuple[Request, int]] = deque()
        self._admitted_bytes = 0
        self._answered_bytes = 0
        self.backlog_bytes = -1
        """The smallest excess since the settings changed, or -1. Writes do not wait for a lowered budget."""

    def add(self, request: Request, size_bytes: int) -> None:
        """Count the growth of an admitted write until it is answered."""
        self._admitted.append((request, size_bytes))
        self._admitted_bytes += size_bytes

    def must_wait(self, size_bytes: int, nodes: int) -> bool:
        """Return whether a write should wait that takes the store to `size_bytes`, not counting those in flight.

        Each of the cluster's `nodes` is assumed to have as much in flight as this one. A store that refuses cannot
        undo an excess, so its writes count for one more tick, in which the other nodes' commits arrive (R16).
        """
        if self.evictor is None:
            return size_bytes + nodes * (self._admitted_bytes + self._answered_bytes) > self.ceiling_bytes
        while self._admitted and not self._admitted[0][0].is_open:
            self._admitted_bytes -= self._admitted.popleft()[1]
        return size_bytes + nodes * self._admitted_bytes > self.ceiling_bytes

    @property
    def ceiling_bytes(self) -> int:
        """The size beyond which writes wait."""
        bytes_max = self.gauge.bytes_max
        if self.evictor is None:
            return bytes_max
        return bytes_max + max(_MARGIN_BYTES_MIN, int(_MARGIN * bytes_max)) + max(0, self.backlog_bytes)

    def tick(self, now_s: float) -> None:
        """Forget the answered writes, and evict if necessary."""
        self._admitted = deque([each for each in self._admitted if each[0].is_open])
        open_bytes = sum([each[1] for each in self._admitted])
        self._admitted_bytes, self._answered_bytes = open_bytes, self._admitted_bytes - open_bytes
        if self.evictor is not None:
            excess_bytes = max(0, self.gauge.size_bytes() - self.gauge.bytes_max)
            if self.backlog_bytes < 0 or excess_bytes < self.backlog_bytes:
                self.backlog_bytes = excess_bytes
            self.evictor.tick(now_s)


class Budgets:
    """Enforces the budgets of all stores on this node."""

    def __init__(self, rpcs: RpcTable, registers: Registers, strong: Strong, usage: StoreUsage, clock: Clock) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._registers = registers
        self._strong = strong
        self._usage = usage
        self._clock = clock
        self._stores: dict[str, StoreConfig] = {}
        """The settings from which `_budgets` was built. The view replaces them at every change."""
        self._budgets: dict[str, _Budget] = {}
        self._evictors: dict[bytes, Evictor] = {}
        self._listener: Callable[[bytes, KeyState, KeyState], None] = self._on_change
        self._nodes = 1

    def tick(self, now_s: float) -> None:
        """Follow the store settings, and evict from the stores that are over their budgets."""
        self._follow_settings()
        for budget in self._budgets.values():
            if self._registers.behind or self._registers.awaited:
                budget.backlog_bytes = -1  # this node may count values that were evicted during its absence
            budget.tick(now_s)

    def _follow_settings(self) -> None:
        if self._stores is self._view.stores:
            return
        self._stores, self._nodes = self._view.stores, 1 + len(self._view.others)
        budgets, evictors = self._budgets, self._evictors
        self._budgets, self._evictors = {}, {}
        for name, store in self._stores.items():
            if not store.bytes_max:
                continue
            gauge = Gauge(store, self._peers, self._usage)
            budget = self._budgets[name] = budgets.get(name) or _Budget(gauge)
            gauge.led = budget.gauge.led if budget.evictor is not None else set()
            budget.gauge, budget.backlog_bytes = gauge, -1
            if store.when_full != "evict":
                budget.evictor = None
                continue
            evictor = budget.evictor or Evictor(gauge, self._rpcs, self._registers, self._strong, self._usage)
            budget.evictor = self._evictors[gauge.name] = evictor
            evictor.gauge = gauge
            evictor.recency.rescan(gauge.follow_peers())
        for evictor in self._evictors.values():
            evictor.recency.bytes_max = _RECENCY_BYTES_MAX // len(self._evictors)
        for key, evictor in evictors.items():
            evictor.is_stopped = key not in self._evictors
        # The listener runs for every change in any store, so it is registered only while it is needed.
        if evictors and not self._evictors:
            self._registers.listeners.remove(self._listener)
        elif self._evictors and not evictors:
            self._registers.listeners.append(self._listener)

    def _on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        evictor = self._evictors.get(key[2 : key.find(0, 2)])
        if evictor is not None:
            evictor.on_change(key, after)

    def admit(self, request: Request, placement: Placement, message: Any, timeout_s: float, resume: Resume) -> bool:
        """Return whether a request may run now. If not, it was refused, or will be passed to `resume` after a wait.

        Raises BadField or BadName.
        """
        self._follow_settings()
        if not isinstance(message, m.Mutate | m.Write | m.Merge):
            evictor = self._budgets[placement.store.name].evictor
            if evictor is not None and isinstance(message, m.Get | m.SessionGet):
                evictor.on_read(placement.prefix + message.name)
            return True
        growths = self._growths(steps_of(message), placement, message.name)
        for budget, (grown_bytes, one_key) in growths.items():
            size_bytes = budget.gauge.size_bytes()
            if reason := self._refusal(budget, size_bytes, grown_bytes, one_key):
                request.fail(codes.STORE_FULL, reason)
                return False
            if budget.evictor is not None and size_bytes + grown_bytes > budget.gauge.bytes_max:
                budget.evictor.wake()
            until_s = request.started_s + min(_WAIT_S, timeout_s / 2)
            if self._must_wait(budget, size_bytes, grown_bytes) and self._clock.monotonic_s() < until_s:
                request.weigh(message.content)
                self._wait(budget, _Waiting(request, message, grown_bytes, until_s, resume))
                return False
        for budget, (grown_bytes, _) in growths.items():
            budget.add(request, grown_bytes)
        return True

    def _growths(self, steps: list[Step], first: Placement, first_name: bytes) -> dict[_Budget, tuple[int, Placement]]:
        """Return, for each budget that `steps` draw on, the bytes and the placement of one key. Raises BadField."""
        growths: dict[_Budget, tuple[int, Placement]] = {}
        for step in steps:
            placement = first if step.name == first_name else self._view.of(step.name)
            if not placement.store.bytes_max:
                continue
            budget = self._budgets[placement.store.name]
            if budget.evictor is not None and step.action == m.ADD and is_token_counter(step.name):
                raise BadField(
                    f'store {placement.store.name!r} has when_full = "evict", so it cannot hold locks; use a store that'
                    " does not evict"
                )
            if grown_bytes := growth_bytes(step, placement, self._registers):
                growths[budget] = (grown_bytes + (growths[budget][0] if budget in growths else 0), placement)
        return growths

    def _refusal(self, budget: _Budget, size_bytes: int, grown_bytes: int, placement: Placement) -> str:
        """Return why a store of `size_bytes` must not grow by `grown_bytes`, or "" if it may."""
        bytes_max = budget.gauge.bytes_max
        if grown_bytes > bytes_max:
            remedy = "write less at once"
        elif budget.evictor is None and size_bytes + grown_bytes > bytes_max:
            remedy = "delete keys"
        elif size_bytes > budget.ceiling_bytes and not placement.voters.can_complete_round(self._peers.up):
            remedy = "eviction needs a quorum, so start the nodes that are down"
        else:
            return ""
        return (
            f"store {budget.gauge.store.name!r} is full: it holds about {size_bytes} bytes, the write adds"
            f" {grown_bytes}, and its budget is bytes_max = {bytes_max}; {remedy}, or raise bytes_max in the cluster"
            " file and run `kvnode apply`"
        )

    def _must_wait(self, budget: _Budget, size_bytes: int, grown_bytes: int) -> bool:
        """A store that evicts makes room only after a write, so the write's own size does not count there."""
        return budget.must_wait(size_bytes + (grown_bytes if budget.evictor is None else 0), self._nodes)

    def _wait(self, budget: _Budget, waiting: _Waiting) -> None:
        if not budget.waiting:
            self._rpcs.pause(lambda: self._resume(budget), _POLL_S)
        budget.waiting.append(waiting)

    def _resume(self, budget: _Budget) -> None:
        """Begin the waiting writes again, in order, if there is room, their time is up, or they will be refused."""
        if self._rpcs.is_stopped:
            return
        waiting, budget.waiting = budget.waiting, []
        now_s, size_bytes = self._clock.monotonic_s(), budget.gauge.size_bytes()
        self._rpcs.batcher.hold()
        try:
            for each in waiting:
                is_full = budget.evictor is None and size_bytes + each.growth_bytes > budget.gauge.bytes_max
                if now_s < each.until_s and not is_full and self._must_wait(budget, size_bytes, each.growth_bytes):
                    self._wait(budget, each)
                else:
                    each.resume(each.request, each.message)
            self._strong.start_ready()
        finally:
            self._rpcs.batcher.release()
