"""Mutants in which a round without a prepare misses an earlier majority write (R10, R212)."""

from __future__ import annotations

from typing import Any

from kvclient.wire.values import NO_VERSION
from kvnode.core.model.dedup import has_txn_state
from kvnode.core.paxos import proposer
from kvnode.core.paxos.proposer import Next, Round
from kvnode.core.quorum import Voters
from scripts.harness.simulator.patching import Patcher


def coordinator_accepts_its_proposal_first(patch: Patcher) -> None:
    patch.setattr(proposer, "depends_on_value", lambda operations: False)


def two_replicas_meet_every_majority(patch: Patcher) -> None:
    patch.setattr(Voters, "meets_every_majority", lambda voters, count: count == 2)


def transaction_state_disables_the_overlay_check(patch: Patcher) -> None:
    begin = Round.begin_cached

    def mutated(round_: Round, *arguments: Any) -> Next:
        step = begin(round_, *arguments)
        if has_txn_state(round_.base.dedup_table):
            round_.base_version = NO_VERSION
        return step

    patch.setattr(Round, "begin_cached", mutated)
