"""Mutants that order eventual writes wrongly, against each other or against strong writes (R7, R8, R10,
R15, R29-R31).
"""

from __future__ import annotations

from typing import Any

from kvclient.wire.values import BALLOT_BYTES, NO_BASE_BALLOT, NO_VERSION
from kvnode.core.eventual_write import is_unconfirmed, new_version
from kvnode.core.model.hlc import HybridClock
from kvnode.core.model.operation import VALUE, Result
from kvnode.core.model.version import ballot_timestamp, version_base_ballot, version_timestamp
from kvnode.core.paxos import proposer, quorum_read, register
from kvnode.server.coordinator.eventual import bases, lww
from kvnode.server.coordinator.strong.reads import AGAIN, ROUND
from kvnode.server.coordinator.strong.rounds import Strong
from scripts.harness.simulator.mutants.conversion import overtaken_write_is_acknowledged
from scripts.harness.simulator.patching import Patcher


def overlay_is_ordered_by_timestamp_only(patch: Patcher) -> None:
    def stamp(version: Any) -> Any:
        return version_timestamp(version) or ballot_timestamp(version_base_ballot(version))

    def later(entry: Any, base: Any, *rest: Any) -> Any:
        return not base or stamp(entry[1:45]) > stamp(base)

    for component in (proposer, register):
        name = "entry_counts" if component is proposer else "entry_visible"
        patch.setattr(component, name, later)


def hlc_ignores_observed_timestamps(patch: Patcher) -> None:
    issue = HybridClock.issue
    patch.setattr(HybridClock, "issue", lambda stamps, now_ms, above=0: issue(stamps, now_ms))


def strong_read_returns_unfolded_overlay(patch: Patcher) -> None:
    on_found = Strong._on_found

    def unabsorbed(strong: Any, queue: Any, reading: Any, found: Any) -> Any:
        if found is ROUND or (found is AGAIN and reading.is_second):
            found = Result(VALUE, body=register.visible_body(strong._registers.get(queue.key).durable))
        return on_found(strong, queue, reading, found)

    patch.setattr(Strong, "_on_found", unabsorbed)


def overlays_are_never_folded(patch: Patcher) -> None:
    patch.setattr(proposer, "entry_counts", lambda entry, base, is_absent: False)


def superseded_overlay_is_visible(patch: Patcher) -> None:
    patch.setattr(register, "entry_visible", lambda entry, committed, is_settled: True)


def eventual_write_builds_on_unchosen_proposal(patch: Patcher) -> None:
    def mutated(key_state: Any, token: Any, *rest: Any) -> Any:
        if key_state.accepted_ballot:
            key_state = key_state._replace(committed_ballot=key_state.accepted_ballot, committed=key_state.accepted)
        return new_version(key_state, token, *rest)

    patch.setattr(lww, "new_version", mutated)
    overtaken_write_is_acknowledged(patch)  # the write would be converted instead


def eventual_write_ignores_undecided_proposal(patch: Patcher) -> None:
    def mutated(cached: Any, token: Any) -> bool:
        return not is_unconfirmed(token, cached.latest)

    patch.setattr(lww, "is_clear", mutated)
    patch.setattr(bases.Bases, "_until_decided", lambda self, rpc, write: iter(()))
    overtaken_write_is_acknowledged(patch)  # the write would be converted instead


def wait_for_undecided_proposal_is_unbounded(patch: Patcher) -> None:
    patch.setattr(bases, "undecided_wait_s", lambda limits: 1000.0)


def client_token_is_not_confirmed(patch: Patcher) -> None:
    def without_base(key_state: Any, token: Any, *rest: Any) -> Any:
        return new_version(key_state, token and NO_BASE_BALLOT + token[BALLOT_BYTES:], *rest)

    client_token_is_used_as_base(patch)
    patch.setattr(lww, "new_version", without_base)


def client_token_is_used_as_base(patch: Patcher) -> None:
    for module in (bases, lww):
        patch.setattr(module, "is_unconfirmed", lambda seen, key_state: False)


def accept_never_reports_unseen_overlay(patch: Patcher) -> None:
    accept = register.Register.accept

    def mutated(self: Any, ballot: Any, record: Any, base: Any, *rest: Any) -> Any:
        return accept(self, ballot, record, NO_VERSION, *rest)

    patch.setattr(register.Register, "accept", mutated)


def fast_read_ignores_overlays(patch: Patcher) -> None:
    patch.setattr(quorum_read.FastRead, "_needs_round", lambda read, ballot: False)
