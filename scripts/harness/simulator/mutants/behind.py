"""Mutants in which a node that is behind counts as current (R40, R184-R187, R226)."""

from __future__ import annotations

from kvnode.server.coordinator.eventual import stalled
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.coordinator.strong.recovery import Recovery
from kvnode.server.repair.anti_entropy.initiator import AntiEntropy
from kvnode.server.repair.catch_up import CatchUp
from kvnode.server.repair.proposal_resolver import Resolver
from kvnode.server.repair.row_walker import RowWalker
from kvnode.server.replica.disk_space import DiskSpace
from scripts.harness.simulator.patching import Patcher


def full_disk_counts_as_healthy(patch: Patcher) -> None:
    patch.setattr(CatchUp, "_check_disk", lambda catch_up, now_s: None)
    hints_are_never_overdue(patch)


def hints_are_never_overdue(patch: Patcher) -> None:
    patch.setattr(Hints, "overdue", lambda hints, now_s: [])


def survivors_do_not_compare(patch: Patcher) -> None:
    patch.setattr(AntiEntropy, "on_peer_failed", lambda anti_entropy, failed: None)


def new_replicas_do_not_compare(patch: Patcher) -> None:
    patch.setattr(AntiEntropy, "_compare_after_change", lambda anti_entropy: None)


def joining_replica_forgets_proposals(patch: Patcher) -> None:
    """The walk that rebuilds the purge's index after a ring change would find them again, so it is left out too."""
    patch.setattr(RowWalker, "walk_again", lambda walker, due_s: walker.next_full_walk)
    patch.setattr(Resolver, "_postpone", lambda resolver, key: None)


def only_replica_ignores_inherited_proposals(patch: Patcher) -> None:
    patch.setattr(Recovery, "on_epoch", lambda recovery: None)


def a_quick_restart_is_no_failure(patch: Patcher) -> None:
    patch.setattr(CatchUp, "_find_disconnected", lambda catch_up: 0)


def recovery_notifies_no_replica(patch: Patcher) -> None:
    patch.setattr(Recovery, "_notify_replicas", lambda recovery, key, ballot: None)


def dead_peers_hints_are_forgotten(patch: Patcher) -> None:
    patch.setattr(CatchUp, "_replace_if_unreachable", lambda *arguments: None)


def stalled_node_uses_its_copy(patch: Patcher) -> None:
    patch.setattr(stalled, "substitutes", lambda peers, placement: ())
    patch.setattr(stalled, "replicas_to_consult", lambda peers, placement: 1)


def full_disk_takes_no_stream(patch: Patcher) -> None:
    patch.setattr(DiskSpace, "admit_streamed", lambda *arguments: False)


def broken_link_counts_as_healthy(patch: Patcher) -> None:
    patch.setattr(CatchUp, "on_unlinked", lambda *arguments: None)


def survivors_compare_only_once(patch: Patcher) -> None:
    patch.setattr("kvnode.server.repair.catch_up.RECOMPARE_S", 1e9)


def broken_link_stops_eviction(patch: Patcher) -> None:
    patch.setattr("kvnode.server.coordinator.budget.gate.awaits_backlog", lambda registers, _: bool(registers.awaited))
