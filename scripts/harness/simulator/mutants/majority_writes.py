"""Mutants in which a write or a read at a majority misses an earlier one (R27, R31, R178, R179, R215)."""

from __future__ import annotations

from typing import Any

from kvclient import consistency
from kvclient.ops.requests.strong_write import StrongAttempts
from kvclient.store import base
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.quorum import Voters
from kvnode.core.read_quorum import must_include_strong_writes
from kvnode.core.version_quorum import version_to_exceed
from kvnode.server.cluster.replica_counts import ReplicaCounts
from kvnode.server.coordinator import get_many
from kvnode.server.coordinator.eventual import lww, reads
from kvnode.server.coordinator.eventual.read_fanout import ReadFanout
from kvnode.server.coordinator.optimistic_reads import OptimisticReads
from kvnode.server.coordinator.strong import timeouts
from kvnode.server.coordinator.strong.key_queue import KeyQueue
from scripts.harness.simulator.patching import Patcher


def majority_write_takes_a_local_version(patch: Patcher) -> None:
    patch.setattr(Voters, "is_majority", lambda voters, count: False)


def majority_write_ignores_proposals_and_intents(patch: Patcher) -> None:
    patch.setattr(lww, "version_to_exceed", lambda digests, key_state: (version_to_exceed(digests, key_state)[0], True))


def majority_read_ignores_proposals(patch: Patcher) -> None:
    patch.setattr(reads, "may_miss_strong_write", lambda states, body, now_ms: False)


def majority_read_gives_up_on_an_intent(patch: Patcher) -> None:
    """The read waits a second for the transaction, as a read of a minority does, and then returns the old value."""
    on_quorum = reads.EventualReads._on_quorum

    def mutated(self: Any, read: Any, states: Any, body: bytes) -> None:
        with Patcher() as inner:
            if any(map(has_write_intent, states)):
                inner.setattr(reads, "must_include_strong_writes", lambda voters, r, store_w: False)
            on_quorum(self, read, states, body)

    patch.setattr(reads.EventualReads, "_on_quorum", mutated)


def read_ignores_the_stores_w(patch: Patcher) -> None:
    def mutated(voters: Voters, r: int, store_w: int) -> bool:
        return must_include_strong_writes(voters, r, 1)

    for module in (reads, get_many):
        patch.setattr(module, "must_include_strong_writes", mutated)


def any_digest_confirms_the_local_copy(patch: Patcher) -> None:
    patch.setattr(OptimisticReads, "_confirms", lambda self, read, index, digest: True)


def late_replies_are_dropped(patch: Patcher) -> None:
    patch.setattr(ReadFanout, "may_await", lambda fanout, replicas: False)


def version_check_drops_w_and_r(patch: Patcher) -> None:
    sizes = consistency.quorum_sizes
    patch.setattr(consistency, "quorum_sizes", lambda settings, given: sizes(settings, given)._replace(both=0))


def listing_ignores_r(patch: Patcher) -> None:
    def mutated(level: str, read: consistency.ReadPlan, complete: bool | None) -> consistency.ReadPlan:
        return consistency.plan_listing(level, consistency.ONE_REPLICA, complete)

    patch.setattr(base, "plan_listing", mutated)


def strong_write_ignores_w(patch: Patcher) -> None:
    patch.setattr(Voters, "min_replies", lambda voters, w: 0)


def raised_quorum_blocks_its_key(patch: Patcher) -> None:
    patch.setattr(timeouts, "must_postpone", lambda *arguments: False)


def slow_replica_counts_as_hung(patch: Patcher) -> None:
    patch.setattr(KeyQueue, "awaits_slow_replica", lambda queue: False)


def write_to_all_replicas_is_hedged(patch: Patcher) -> None:
    patch.setattr(StrongAttempts, "_needs_all_replicas", lambda loop: False)


def condition_consults_only_a_quorum(patch: Patcher) -> None:
    to_prepare = Voters.to_prepare
    patch.setattr(Voters, "to_prepare", lambda voters, min_replies: to_prepare(voters, 0))


def counts_ignore_a_change_of_replicas(patch: Patcher) -> None:
    patch.setattr(ReplicaCounts, "adopt", lambda counts, epoch: None)


def old_majority_suffices_in_the_new_set(patch: Patcher) -> None:
    def mutated(voters: Any, nodes: int, count: int) -> bool:
        return bool(voters._tally(count, count).is_won_by(nodes))

    patch.setattr(Voters, "includes_at_least", mutated)
