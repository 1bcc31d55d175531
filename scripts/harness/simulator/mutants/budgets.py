"""Mutants of the sizes, the order of eviction and the admission of stores with a budget (R157-R160)."""

from __future__ import annotations

from kvnode.server.coordinator.budget.eviction import Evictor
from kvnode.server.coordinator.budget.gate import Budgets
from kvnode.server.coordinator.budget.gauge import Gauge
from kvnode.server.coordinator.budget.lock_allowance import LockAllowance
from scripts.harness.simulator.patching import Patcher


def size_is_extrapolated(patch: Patcher) -> None:
    def mutated(gauge: Gauge) -> int:
        share = gauge._usage.share(gauge.store.name)
        return round(gauge._usage.of(gauge.store.name).live_bytes / share) if share else 0

    patch.setattr(Gauge, "size_bytes", mutated)


def each_leader_evicts_the_whole_excess(patch: Patcher) -> None:
    patch.setattr(Evictor, "_bytes_ahead", lambda evictor: 0)


def node_that_is_behind_leads(patch: Patcher) -> None:
    tick = Gauge.tick
    patch.setattr(Gauge, "tick", lambda gauge, now_s, is_behind: tick(gauge, now_s, is_behind=False))
    patch.setattr(Evictor, "_is_behind", lambda evictor: False)


def full_store_refuses_locks(patch: Patcher) -> None:
    patch.setattr(LockAllowance, "take", lambda *arguments: False)


def remote_keys_of_a_transaction_count_as_new(patch: Patcher) -> None:
    patch.setattr(Budgets, "_remote_keys", lambda *arguments: [])
