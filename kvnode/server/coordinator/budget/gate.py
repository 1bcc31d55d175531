"""Admit, delay or refuse the writes to stores that have a size limit, or *budget* (R130, R160).

The setting `when_full` decides what happens to a write that would take a store over `bytes_max`. With "refuse", it is
rejected. With "evict", it is admitted, and other keys are then evicted to make room.

Writes in flight are not in a store's size yet, and eviction can fall behind. A write therefore waits while either delay
could take the store well over its budget. It also waits while deletes in flight could make room for it. A write waits
at most `_WAIT_S`, and `requests_in_flight_max` bounds the number of such writes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from kvclient.wire import codes
from kvclient.wire.status import BudgetStatus
from kvnode.config import StoreConfig
from kvnode.core.marks import mark
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import partition_of, store_of
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import Rpc, RpcTable, Steps
from kvnode.server.cluster.view import Placement
from kvnode.server.coordinator.budget.eviction import Evictor
from kvnode.server.coordinator.budget.gauge import Gauge, awaits_backlog
from kvnode.server.coordinator.budget.growth import fetch_held_bytes, growth_bytes, held_bytes, written_bytes
from kvnode.server.coordinator.budget.lock_allowance import LockAllowance
from kvnode.server.coordinator.budget.lock_records import is_lock_record
from kvnode.server.coordinator.budget.store_budget import POLL_S, StoreBudget
from kvnode.server.coordinator.request import Request, Resume
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.coordinator.validation import BadField, Step, is_token_counter, steps_of
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.usage import StoreUsage
from kvnode.server.runtime import Clock
from kvnode.server.storage.engine import Engine

_WAIT_S: Final = 1.0
_FETCH_S: Final = 0.5
"""How long a transaction on a full store may take to learn the sizes of its keys on other nodes."""
_RECENCY_BYTES_MAX: Final = 48 << 20
"""Total memory for the LRU lists of all stores that evict, divided equally among those stores.

It is enough for about 150,000 keys of 40 bytes.
"""
_DELETE: Final = "delete keys"
_WRITE_LESS: Final = "write less at once"
_START_NODES: Final = "eviction needs a quorum, so start the nodes that are down"
"""The remedies that the error of a full store can give. Only `_DELETE` may come about while a write waits."""


class _Waiting(NamedTuple):
    request: Request
    growth_bytes: int
    until_s: float
    resume: Resume


class _RemoteKey(NamedTuple):
    """A key of a transaction whose current size must come from node `replica`."""

    name: bytes
    placement: Placement
    replica: int


class _Demand:
    """The space that one request needs in a store with a size limit: the bytes written and the net growth."""

    def __init__(self, placement: Placement) -> None:
        self.placement = placement
        """The placement (replicas and quorums) of one of the keys that the request writes in this store."""
        self.growth_bytes = 0
        self.written_bytes = 0


class Budgets:
    """Enforces the stores' size limits (`bytes_max`) on this node, by delaying or refusing writes and by evicting."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        strong: Strong,
        usage: StoreUsage,
        clock: Clock,
        engine: Engine,
        broadcast: Callable[[m.BudgetReport], None],
    ) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._view = rpcs.peers.view
        self._registers = registers
        self._strong = strong
        self._usage = usage
        self._clock = clock
        self._engine = engine
        self._broadcast = broadcast
        self._stores: dict[str, StoreConfig] = {}
        """The store settings from which `_budgets` was built.

        Every change of the settings creates a new dictionary, so comparing identities detects it.
        """
        self._budgets: dict[str, StoreBudget] = {}
        self._evictors: dict[bytes, Evictor] = {}
        self._waiting: dict[StoreBudget, list[_Waiting]] = {}
        self._fetched: dict[Request, dict[bytes, int]] = {}
        """Maps a transaction's request to the current sizes of its keys, as fetched from other replicas.

        An entry exists only while the transaction is checked again against the stores' size limits.
        """
        self._listener: Callable[[bytes, KeyState, KeyState], None] = self._on_change

    def tick(self, now_s: float) -> None:
        """Apply changed store settings, report the stores' sizes, and evict from those that are over their budgets."""
        self._follow_settings()
        if self._budgets:
            is_behind = awaits_backlog(self._registers, self._peers)
            is_cut_off = self._peers.is_cut_off()
            for budget in self._budgets.values():
                budget.tick(now_s, is_behind=is_behind, is_cut_off=is_cut_off)

    def on_report(self, index: int, report: m.BudgetReport) -> None:
        """Handle a budget report from node `index`, unless the store has no budget here. Raises MessageError."""
        self._follow_settings()
        budget = self._budgets.get(report.store)
        if budget is not None:
            budget.on_report(index, report)

    def stats(self) -> dict[str, BudgetStatus]:
        """Return the status of each store with a budget."""
        return {name: budget.stats(self._clock.monotonic_s()) for name, budget in self._budgets.items()}

    def _follow_settings(self) -> None:
        if self._stores is self._view.stores:
            return
        self._stores = self._view.stores
        budgets = self._budgets
        had_evictors = bool(self._evictors)
        self._budgets = {}
        self._evictors = {}
        for name, store in self._stores.items():
            if store.bytes_max:
                self._budgets[name] = self._configured(budgets.pop(name, None), store)
        for budget in budgets.values():
            budget.stop()
        for evictor in self._evictors.values():
            evictor.recency.bytes_max = _RECENCY_BYTES_MAX // len(self._evictors)
        # The listener runs for every change in any store, so it is registered only while it is needed.
        if had_evictors and not self._evictors:
            self._registers.listeners.remove(self._listener)
        elif self._evictors and not had_evictors:
            self._registers.listeners.append(self._listener)

    def _configured(self, budget: StoreBudget | None, store: StoreConfig) -> StoreBudget:
        rpcs = self._rpcs
        registers = self._registers
        clock = self._clock
        if budget is None:
            gauge = Gauge(store, self._peers, self._usage, clock.monotonic_s())
            budget = StoreBudget(gauge, LockAllowance(registers), rpcs, clock, self._engine, self._broadcast)
        else:
            budget.gauge.configure(store)
            budget.on_settings()
        if store.when_full == "evict":
            evictor = budget.evictor or Evictor(
                budget.gauge, rpcs, registers, self._strong, self._usage, clock, budget.wake
            )
            budget.evictor = self._evictors[budget.gauge.name] = evictor
        else:
            budget.evictor = None
        return budget

    def _on_change(self, key: bytes, before: KeyState, after: KeyState) -> None:
        evictor = self._evictors.get(store_of(key))
        if evictor is not None:
            evictor.on_change(key, before, after)

    def admit(self, request: Request, placement: Placement, until_s: float, resume: Resume) -> bool:
        """Return whether the stores' size limits let a request run now.

        If the result is False, the request has been rejected, or it will be passed to the callback `resume` after a
        wait. A wait for room ends by `until_s`. Raises BadField or BadName.
        """
        self._follow_settings()
        message = request.message
        if not isinstance(message, m.Mutate | m.Write | m.Merge):
            evictor = self._budgets[placement.store.name].evictor
            if evictor is not None and isinstance(message, m.Get | m.SessionGet):
                evictor.on_read(placement.prefix + message.name)
            return True
        steps = steps_of(message)
        fetched = self._fetched.get(request)
        if isinstance(message, m.Mutate) and message.action in (m.ATOMIC, m.TRANSACT):
            # Only the last change of a key's value decides its size.
            steps = list({step.name: step for step in steps if step.action != m.TOUCH}.values())
        demands = self._demands(steps, placement, message.name, fetched)
        until_s = min(until_s, request.started_s + _WAIT_S)
        for budget, demand in demands.items():
            if demand.growth_bytes > 0 and not self._has_room(budget, demand, request, steps, until_s, resume):
                return False
        for budget, demand in demands.items():
            if demand.growth_bytes:
                budget.on_admitted(request, demand.growth_bytes)
        return True

    def _has_room(
        self, budget: StoreBudget, demand: _Demand, request: Request, steps: list[Step], until_s: float, resume: Resume
    ) -> bool:
        """Return whether one store lets a write grow it now. If not, the write waits or has been refused."""
        size_bytes = budget.gauge.size_bytes()
        remedy = self._remedy(budget, size_bytes, demand)
        is_full = remedy != ""
        must_wait = budget.must_wait(size_bytes, demand.growth_bytes)
        if not (is_full or must_wait) or self._fits_lock_allowance(budget, request, steps, demand):
            return True
        message = request.message
        # The growth has counted the keys of other nodes as new, although the write may only replace their values.
        if is_full and request not in self._fetched and (remote := self._remote_keys(message, steps)):
            mark("full-store-fetches-sizes")
            request.weigh(message.content)
            rpc = self._rpcs.begin(request)
            rpc.run(self._fetch(rpc, request, remote, self._clock.monotonic_s() + _FETCH_S, resume))
            return False
        can_waiting_help = not is_full or remedy == _DELETE
        if must_wait and can_waiting_help and self._clock.monotonic_s() < until_s:
            request.weigh(message.content)
            self._wait(budget, _Waiting(request, demand.growth_bytes, until_s, resume))
            return False
        if is_full:
            self._refuse(budget, request, size_bytes, demand, remedy)
        return not is_full

    def on_read(self, placement: Placement, key: bytes) -> None:
        """Note a read that did not pass through `admit`, so that its key is evicted later."""
        self._follow_settings()
        budget = self._budgets.get(placement.store.name)
        if budget is not None and budget.evictor is not None:
            budget.evictor.on_read(key)

    def _demands(
        self, steps: list[Step], first: Placement, first_name: bytes, fetched: dict[bytes, int] | None
    ) -> dict[StoreBudget, _Demand]:
        """Return a map from each affected store's budget to the space that `steps` need in that store.

        Stores without a size limit are left out. Raises BadField.
        """
        demands: dict[StoreBudget, _Demand] = {}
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
            held = -1 if fetched is None else fetched.get(step.name, -1)
            if held < 0:
                held = held_bytes(step.name, placement, self._registers)
            if budget not in demands:
                demands[budget] = _Demand(placement)
            demands[budget].growth_bytes += growth_bytes(step, placement.store.type, held)
            demands[budget].written_bytes += written_bytes(step)
        return demands

    def _remedy(self, budget: StoreBudget, size_bytes: int, demand: _Demand) -> str:
        """Return the advice for the error message if the store has no room for a write, or "" if the write may proceed.

        `size_bytes` is the store's current size, and `demand` is the space that the write needs.
        """
        bytes_max = budget.gauge.bytes_max
        if max(demand.growth_bytes, demand.written_bytes) > bytes_max:
            return _WRITE_LESS
        if budget.evictor is None:
            return _DELETE if size_bytes + demand.growth_bytes > bytes_max else ""
        if size_bytes > budget.ceiling_bytes and not demand.placement.voters.can_complete_round(self._peers.up):
            return _START_NODES
        return ""

    def _refuse(self, budget: StoreBudget, request: Request, size_bytes: int, demand: _Demand, remedy: str) -> None:
        if remedy != _WRITE_LESS:
            budget.on_refused(demand.growth_bytes)
        request.fail(
            codes.STORE_FULL,
            f"store {budget.gauge.store.name!r} is full: it holds about {size_bytes} bytes, the write adds"
            f" {demand.growth_bytes}, and its budget is bytes_max = {budget.gauge.bytes_max}; {remedy}, or raise"
            " bytes_max in the cluster file and run `kvnode apply`",
        )

    def _fits_lock_allowance(self, budget: StoreBudget, request: Request, steps: list[Step], demand: _Demand) -> bool:
        step = steps[0]
        gauge = budget.gauge
        if budget.evictor is not None or len(steps) > 1 or not is_lock_record(step.content):
            return False
        key = demand.placement.prefix + step.name
        return budget.locks.take(request, key, demand.written_bytes, gauge.bytes_max // gauge.nodes)

    # -- the keys of a transaction on other replicas

    def _remote_keys(self, message: Any, steps: list[Step]) -> list[_RemoteKey]:
        """Return the keys of a multi-key transaction whose current sizes only another node knows."""
        remote: list[_RemoteKey] = []
        if isinstance(message, m.Mutate) and message.action == m.ATOMIC:
            for step in steps:
                placement = self._view.of(step.name)
                if placement.store.bytes_max and step.check != m.CHECK_ABSENT:
                    replica = self._replica_to_ask(placement)
                    if replica not in (-1, self._view.local):
                        remote.append(_RemoteKey(step.name, placement, replica))
        return remote

    def _replica_to_ask(self, placement: Placement) -> int:
        """Return the index of the responsive replica that most likely has a partition's latest writes, or -1.

        That is the partition's leader (R157), because the replicas before it in the preference list may still be
        catching up. Without a responsive leader, it is the first responsive replica.
        """
        leader = self._budgets[placement.store.name].gauge.leaders.get(partition_of(placement.prefix), -1)
        replicas = [index for index in placement.owners if self._peers.responsive >> index & 1]
        return leader if leader in replicas else replicas[0] if replicas else -1

    def _fetch(self, rpc: Rpc, request: Request, remote: list[_RemoteKey], until_s: float, resume: Resume) -> Steps:
        """Fetch the sizes of a transaction's keys from other replicas, and then check its size limits again.

        The keys are read one at a time, to bound memory.
        """
        fetched: dict[bytes, int] = {}
        for name, placement, replica in remote:
            if self._clock.monotonic_s() < until_s:
                fetched[name] = yield from fetch_held_bytes(rpc, name, placement, replica, until_s)
        self._fetched[request] = fetched
        try:
            resume(request)
        finally:
            del self._fetched[request]
        self._strong.start_ready()

    # -- waiting

    def _wait(self, budget: StoreBudget, waiting: _Waiting) -> None:
        if budget not in self._waiting:
            self._waiting[budget] = []
            self._rpcs.pause(partial(self._strong.start_together, partial(self._resume, budget)), POLL_S)
        self._waiting[budget].append(waiting)

    def _resume(self, budget: StoreBudget) -> None:
        """Retry, in order, the writes that wait for room in a store, except those that must still wait."""
        if self._rpcs.is_stopped:
            return
        now_s = self._clock.monotonic_s()
        size_bytes = budget.gauge.size_bytes()
        for each in self._waiting.pop(budget):
            if now_s < each.until_s and not budget.is_stopped and budget.must_wait(size_bytes, each.growth_bytes):
                self._wait(budget, each)
            else:
                each.resume(each.request)
