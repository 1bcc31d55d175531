"""Mutants of `get_or_compute` (R205, R206) and placeholders (R38).

test_get_or_compute.py, test_computed_versions.py and test_placeholders.py catch them.
"""

from __future__ import annotations

from math import inf
from typing import Any

from kvclient.ops.listings import delete_listing
from kvclient.ops.updates import fill_lease, pop
from kvclient.store import computed
from kvclient.wire.values import TOMBSTONE
from kvnode.core.paxos.key_state import WorkingState
from scripts.harness.simulator.mutants.conversion import overtaken_write_is_acknowledged
from scripts.harness.simulator.patching import Patcher


def any_tombstone_counts_as_unchanged(patch: Patcher) -> None:
    patch.setattr(WorkingState, "is_still_absent", lambda key, version: not key.content)


def a_result_takes_the_version_of_its_round(patch: Patcher) -> None:
    patch.setattr(WorkingState, "fill", WorkingState.set)
    overtaken_write_is_acknowledged(patch)  # at one coordinator, a conversion would save the delete too (R224)


def a_result_is_stored_during_a_purge(patch: Patcher) -> None:
    patch.setattr(WorkingState, "is_purge_unfinished", lambda key: False)


def a_purge_placeholder_passes_on_no_ballot(patch: Patcher) -> None:
    patch.setattr("kvnode.core.eventual_write._committed_base", lambda key_state: key_state.committed.version)


def a_purge_placeholder_ignores_its_intent(patch: Patcher) -> None:
    patch.setattr("kvnode.core.eventual_write.placeholder_base", lambda ballot, placeholder: ballot)


def a_discarded_result_leaves_a_tombstone(patch: Patcher) -> None:
    fill = WorkingState.fill

    def mutated(key: WorkingState, content: bytes, expires_at_ms: int, created_at_ms: int) -> None:
        fill(key, content, expires_at_ms, created_at_ms)
        if not key.content:
            key.set(TOMBSTONE, 0, created_at_ms)

    patch.setattr(WorkingState, "fill", mutated)


def a_hint_ignores_the_purge(patch: Patcher) -> None:
    patch.setattr("kvnode.server.replica.acceptor.may_be_hidden", lambda key_state, version: False)


def a_placeholder_has_a_grace_period(patch: Patcher) -> None:
    patch.setattr("kvnode.core.purge_plan.is_half_purged", lambda key_state: key_state.settled)


def a_read_is_trusted_across_a_purge(patch: Patcher) -> None:
    patch.setattr(fill_lease, "VALID_S", 3600)
    patch.setattr(fill_lease, "RENEWAL_S", 3600)


def waiters_fail_one_by_one(patch: Patcher) -> None:
    patch.setattr(computed, "FAILURES_MAX", 1000)


def waiters_watch_only_the_lock(patch: Patcher) -> None:
    """A waiter does not notice that the key was written (R206)."""

    async def ignore(*_: object) -> None:
        pass

    patch.setattr(computed.ComputeCalls, "_end_when_written", ignore)


def delete_prefix_ignores_computations(patch: Patcher) -> None:
    async def no_keys(*arguments: object, **options: object) -> set[str]:
        return set()

    patch.setattr(delete_listing, "computing", no_keys)


def pop_ignores_computations(patch: Patcher) -> None:
    async def never(*arguments: object) -> pop.Computing:
        return pop.Computing.NEVER

    patch.setattr(pop, "computing", never)


def pop_ignores_computations_that_have_just_ended(patch: Patcher) -> None:
    computing = pop.computing

    async def mutated(*arguments: Any) -> pop.Computing:
        found = await computing(*arguments)
        return pop.Computing.NEVER if found is pop.Computing.EARLIER else found

    patch.setattr(pop, "computing", mutated)


def a_write_outlasts_its_lock(patch: Patcher) -> None:
    left_s = fill_lease.FillLease._lock_left_s
    patch.setattr(fill_lease.FillLease, "_lock_left_s", lambda lease: inf if left_s(lease) > 0 else 0.0)


def a_result_is_sent_without_its_lock(patch: Patcher) -> None:
    patch.setattr(fill_lease.FillLease, "_lock_left_s", lambda lease: inf)
