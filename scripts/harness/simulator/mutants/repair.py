"""Anti-entropy mutants that miss differences or transfer unchosen proposals (R13, R32)."""

from __future__ import annotations

from typing import Any

from kvnode.core.merkle import item_hash
from kvnode.core.model.record import NO_ENTRY, KeyState
from kvnode.server import messages as m
from kvnode.server.cluster.validation import check_records
from kvnode.server.coordinator import read_repair
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.coordinator.read_repair import ReadRepair
from kvnode.server.repair.anti_entropy import codec, initiator, responder, transfer, trees
from kvnode.server.replica.acceptor import Acceptor, make_repair_record
from scripts.harness.simulator.patching import Patcher


def anti_entropy_never_runs(patch: Patcher) -> None:
    patch.setattr(initiator.AntiEntropy, "_compare", lambda self, index, store: None)


def anti_entropy_carries_proposals(patch: Patcher) -> None:
    def item(key: bytes, key_state: KeyState) -> int:
        return item_hash(key, _adopted(key_state))

    def record(key: bytes, key_state: KeyState) -> Any:
        return make_repair_record(key, _adopted(key_state))

    for module in (trees, responder, initiator):
        patch.setattr(module, "item_hash", item)
    for sender in (responder, transfer):
        patch.setattr(sender, "make_repair_record", record)
    replace = trees.Trees._replace

    def unnoticed(self: Any, partition: int, built: Any) -> None:
        replace(self, partition, built)
        self.drifted = 0  # an accept does not update the tree; that drift is not the bug under test

    patch.setattr(trees.Trees, "_replace", unnoticed)


def _adopted(key_state: KeyState) -> KeyState:
    if not key_state.accepted_ballot:
        return key_state
    return key_state._replace(committed_ballot=key_state.accepted_ballot, committed=key_state.accepted)


def anti_entropy_ignores_overlays(patch: Patcher) -> None:
    for module in (trees, responder, initiator):
        patch.setattr(module, "item_hash", lambda key, key_state: item_hash(key, key_state._replace(overlay=NO_ENTRY)))


def anti_entropy_is_one_way(patch: Patcher) -> None:
    original = responder._sync_directions
    patch.setattr(responder, "_sync_directions", lambda *arguments: (original(*arguments)[0], False))
    patch.setattr(codec, "pack_positions", lambda positions: b"")


def merkle_tree_misses_commits(patch: Patcher) -> None:
    on_change = trees.Trees.on_change

    def mutated(self: Any, key: bytes, before: KeyState, after: KeyState) -> None:
        if before.committed_ballot == after.committed_ballot:
            on_change(self, key, before, after)

    patch.setattr(trees.Trees, "on_change", mutated)


def read_repair_ignores_the_floor(patch: Patcher) -> None:
    """A replica takes a read repair as if it carried the replica's current removal count."""

    def mutated(acceptor: Acceptor, link: Any, message: m.Records) -> None:
        acceptor.take(link, check_records(message.fields), acceptor._registers.removals.count, is_hint=False)

    patch.setattr(Acceptor, "on_read_repair", mutated)


def read_repair_repeats_a_write_in_flight(patch: Patcher) -> None:
    patch.setattr(ReadRepair, "is_on_its_way", lambda repair, index, key, version: False)


def read_repair_relies_on_a_write_of_any_version(patch: Patcher) -> None:
    patch.setattr(read_repair, "version_is_from", lambda version, node_id: True)


def read_repair_relies_on_a_lost_link(patch: Patcher) -> None:
    patch.setattr(Hints, "backlog", lambda hints, target: (0, False))
