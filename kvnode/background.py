"""Repair, put together: what finds and mends that replicas differ, and removes what was deleted.

Other things that heal are elsewhere, for requests take part in them: what is remembered is owed (`coordinator.hints`),
what reads meet is sent (`coordinator.commits`).
"""

from __future__ import annotations

from typing import Any

from kvclient.wire import messages as m
from kvnode.cluster.epochs import Epochs
from kvnode.cluster.identity import Identities
from kvnode.cluster.repair_budget import RepairBudget
from kvnode.cluster.rpc import Conversations
from kvnode.config import Config
from kvnode.coordinator.hints.handoff import Hints
from kvnode.coordinator.request import Request
from kvnode.coordinator.strong.recovery import Decisions
from kvnode.coordinator.strong.rounds import Strong
from kvnode.coordinator.txn.two_phase_commit import Transactions
from kvnode.rebalance.reconfiguration import RingChange
from kvnode.rebalance.streaming import HandOver
from kvnode.repair.anti_entropy.initiator import Comparison
from kvnode.repair.anti_entropy.responder import Records
from kvnode.repair.anti_entropy.trees import Trees
from kvnode.repair.proposal_resolver import Resolver
from kvnode.repair.purge import Purge
from kvnode.repair.row_scanner import RowWalk
from kvnode.repair.txn_recovery import Leftovers
from kvnode.replica.acceptor import Acceptor
from kvnode.replica.register_cache import Registers
from kvnode.replica.tombstones import Tombstones
from kvnode.runtime import Runtime
from kvnode.storage.engine import Engine


class Repair:
    """What one node does for nobody."""

    def __init__(
        self,
        config: Config,
        conversations: Conversations,
        epochs: Epochs,
        identities: Identities,
        engine: Engine,
        registers: Registers,
        acceptor: Acceptor,
        tombstones: Tombstones,
        hints: Hints,
        strong: Strong,
        decisions: Decisions,
        transactions: Transactions,
        budget: RepairBudget,
        runtime: Runtime,
    ) -> None:
        limits, view, clock = config.limits, conversations.peers.view, runtime.clock
        self._budget = budget
        self._registers = registers
        self._acceptor = acceptor
        self.trees = Trees(config, view, registers, engine, budget)
        self.records = Records(conversations, self.trees, acceptor, registers, budget, runtime)
        self.comparison = Comparison(conversations, self.trees, self.records, hints, decisions, clock, limits)
        self.resolver = Resolver(view, registers, strong, decisions, budget, runtime, limits)
        self.purge = Purge(conversations, registers, strong, budget, runtime, limits)
        self.handover = HandOver(conversations, engine, registers, acceptor, self.records, strong, clock)
        self.ring_change = RingChange(conversations, epochs, identities, self.handover, strong, runtime)
        self.leftovers = Leftovers(view, registers, transactions)
        registers.listeners += [self.trees.on_change, self.purge.on_change, self.leftovers.on_change]
        listeners = (self.resolver, self.purge, tombstones, self.leftovers)
        self.rows = RowWalk(registers, runtime.rng, limits.scan_pause_s, listeners, clock.monotonic_s())

    def handlers(self) -> dict[type[m.Message], Any]:
        """Return the handler of each message kind that this room takes."""
        return {
            **self.records.handlers(),
            **self.handover.handlers(),
            **self.ring_change.handlers(),
            m.BelowFloor: self.resolver.on_below_floor,
        }

    def on_epoch(self) -> None:
        """Go by another ring."""
        self.comparison.on_epoch()
        self.handover.on_epoch()

    def repair(self, store: str) -> None:
        """Compare with every partner now, unless that is under way."""
        self.comparison.repair(store)

    def demand_facts(self) -> dict[str, Any]:
        """Return how far that is."""
        return self.comparison.demand_facts()

    def change(self, request: Request, change: m.Change) -> None:
        """Change the set of nodes, and answer."""
        self.ring_change.change(request, change)

    def sweep(self, now_s: float, *, is_serving: bool) -> None:
        """Do a little of everything; before the node serves only what asks for no vote."""
        if self._registers.has_missed and not self._acceptor.disk.is_clogged:
            self._registers.has_missed = False
            self.comparison.catch_up()
        self._budget.sweep(now_s)
        self.comparison.sweep(now_s)
        if is_serving:
            self.resolver.sweep(now_s)
            self.purge.sweep(now_s)
            self.leftovers.sweep(now_s)
            self.rows.sweep(now_s)
            self.ring_change.sweep(now_s)

    def facts(self) -> dict[str, Any]:
        """Return what STATUS shows."""
        return {
            "keys": self.trees.values(),
            "repair_budget": self._budget.facts(),
            "anti_entropy": self.comparison.facts(),
            "proposals": self.resolver.facts(),
            "tombstones": self.purge.facts(),
            "transactions": self.leftovers.facts(),
            "stale": self._acceptor.stale,
        }
