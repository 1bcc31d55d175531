"""Mutants of the round that both frees a value and anchors its tombstone. Each drops a condition of R255 or R31."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvclient.wire.values import NO_BALLOT
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.record import NO_ENTRY, KeyState
from kvnode.core.model.version import ballot_greatest_at, ballot_ms
from kvnode.core.paxos import change
from kvnode.core.read_quorum import may_miss_strong_write
from kvnode.server.cluster.validation import holds_only, state_name
from kvnode.server.coordinator.eventual import reads
from kvnode.server.repair import purge_steps
from kvnode.server.repair.purge_steps import PurgeSteps
from scripts.harness.simulator.patching import Patcher


def freeing_round_skips_its_prepare(patch: Patcher) -> None:
    send = PurgeSteps._send_round

    def mutated(self: Any, attempt: Any, stage: int, *rest: Any) -> None:
        if attempt.freed_bytes and stage == purge_steps._PREPARE:
            self._propose(attempt)
        else:
            send(self, attempt, stage, *rest)

    patch.setattr(PurgeSteps, "_send_round", mutated)


def _stop_waiting(patch: Patcher, stage: int, missing_max: int) -> None:
    """End a phase of the round while up to `missing_max` replicas have not replied."""
    on_ack = PurgeSteps.on_ack

    def mutated(self: Any, attempt: Any, index: int, ack: bytes) -> None:
        if attempt.freed_bytes and attempt.stage == stage and attempt.pending.bit_count() <= missing_max:
            attempt.pending = 0
        on_ack(self, attempt, index, ack)

    patch.setattr(PurgeSteps, "on_ack", mutated)


def freeing_round_proposes_after_one_promise(patch: Patcher) -> None:
    _stop_waiting(patch, purge_steps._PREPARE, 2)


def freeing_round_anchors_after_a_quorum(patch: Patcher) -> None:
    _stop_waiting(patch, purge_steps._ACCEPT, 1)


def _accept_promises(patch: Patcher, is_usual: Callable[[KeyState, bytes], bool]) -> None:
    patch.setattr(purge_steps, "holds_only", lambda state, known: holds_only(state, known) or is_usual(state, known))


def freeing_round_ignores_committed_ballots(patch: Patcher) -> None:
    _accept_promises(patch, lambda state, known: holds_only(state, state_name(state)) and not state.overlay)


def freeing_round_ignores_entries(patch: Patcher) -> None:
    _accept_promises(
        patch, lambda state, known: holds_only(state._replace(overlay=NO_ENTRY), known[: len(state.committed_ballot)])
    )


def freeing_round_ignores_proposals(patch: Patcher) -> None:
    _accept_promises(patch, lambda state, known: holds_only(state._replace(accepted_ballot=NO_BALLOT), known))


def freeing_round_takes_a_crdt_entry(patch: Patcher) -> None:
    patch.setattr(change, "entry_is_crdt", lambda entry: False)


def freeing_round_takes_an_entry_that_does_not_apply(patch: Patcher) -> None:
    patch.setattr(change, "entry_counts", lambda entry, base, base_is_absent: True)


def _change_input(patch: Patcher, changed: Callable[[Any, KeyState], tuple[Any, KeyState]]) -> None:
    patch.setattr(purge_steps, "bare_tombstone", lambda ballot, state: change.bare_tombstone(*changed(ballot, state)))


def freeing_round_takes_a_settled_tombstone(patch: Patcher) -> None:
    _change_input(patch, lambda ballot, state: (ballot, state._replace(settled=False)))


def freeing_round_drops_outcomes(patch: Patcher) -> None:
    _change_input(
        patch, lambda ballot, state: (ballot, state._replace(committed=state.committed._replace(dedup_table=b"")))
    )


def freeing_round_expires_by_another_time(patch: Patcher) -> None:
    """Compare the expiry with a time two seconds after the ballot's time."""
    _change_input(patch, lambda ballot, state: (ballot_greatest_at(timestamp_from_ms(ballot_ms(ballot) + 2000)), state))


def read_ignores_the_tombstone_of_an_unexpired_value(patch: Patcher) -> None:
    patch.setattr(reads, "may_miss_strong_write", lambda states, body, _: may_miss_strong_write(states, body, 1 << 62))
