"""Mutants that mishandle a key which is written again while or after its tombstone is purged (R7, R12, R38, R80)."""

from __future__ import annotations

from typing import Any

from kvclient.wire.values import NO_VERSION
from kvnode.core import read_quorum
from kvnode.core.model.record import Record, entry_is_absent_based
from kvnode.core.model.version import entry_counts, entry_visible
from kvnode.core.paxos import change, register
from kvnode.core.paxos.register import Register, Verdict
from kvnode.server.coordinator import optimistic_reads
from kvnode.server.coordinator.eventual import read_fanout, reads
from kvnode.server.coordinator.eventual.bases import Bases
from kvnode.server.coordinator.eventual.watches import Watches
from kvnode.server.replica.register_cache import Registers
from scripts.harness.simulator.patching import Patcher


def own_commit_ignores_floor(patch: Patcher) -> None:
    """The coordinator does not notice that its own replica has rejected a commit."""
    patch.setattr("kvnode.server.coordinator.strong.rounds._FLOOR", None)
    purged_base_is_rejected(patch)  # it would also keep the token of a record that is below the floor
    may_be_base = Bases._may_be_base  # so would the version that the strong read returned
    patch.setattr(Bases, "_may_be_base", lambda self, key, version, _: may_be_base(self, key, version, NO_VERSION))
    commit = Registers.commit

    def mutated(self: Any, key: bytes, ballot: Any, record: Any) -> Any:
        needs_recovery = self.get(key).needs_recovery
        cached, verdict = commit(self, key, ballot, record)
        if verdict is Verdict.FLOOR:
            self.get(key).needs_recovery = needs_recovery
        return cached, verdict

    patch.setattr(Registers, "commit", mutated)


def purged_base_is_rejected(patch: Patcher) -> None:
    patch.setattr("kvnode.server.coordinator.eventual.bases.is_past", lambda seen, cached: False)


def absent_key_folds_only_flagged_entries(patch: Patcher) -> None:
    def mutated(entry: Any, base: Any, base_is_absent: bool) -> bool:
        return bool(base or entry[0]) and entry_counts(entry, base, base_is_absent)

    for module in ("proposer", "quorum_read"):
        patch.setattr(f"kvnode.core.paxos.{module}.entry_counts", mutated)


def accept_unsettles_tombstone(patch: Patcher) -> None:
    accept = Register.accept

    def mutated(self: Any, *arguments: Any) -> Any:
        verdict = accept(self, *arguments)
        if verdict is Verdict.DONE:
            self.latest = self.latest._replace(settled=False)
        return verdict

    patch.setattr(Register, "accept", mutated)


def fold_inherits_settled_ballot(patch: Patcher) -> None:
    fold = change._fold
    patch.setattr(change, "_fold", lambda key, base, entry: fold(key, Record(key.body, b""), entry))


def settled_tombstone_supersedes_entries(patch: Patcher) -> None:
    """A settled replica discards an entry below its tombstone, unless that entry is based on an absent key."""

    def mutated(entry: Any, committed: Any, is_settled: bool) -> bool:
        return entry_visible(entry, committed, is_settled and entry_is_absent_based(entry))

    patch.setattr(register, "entry_visible", mutated)


def proposal_lifts_the_floor(patch: Patcher) -> None:
    patch.setattr(Register, "_may_be_purged", lambda self: self.is_absent)


def settled_tombstone_is_exposed(patch: Patcher) -> None:
    for module in (optimistic_reads, reads, read_fanout, read_quorum):
        patch.setattr(module, "exposed_body", register.visible_body)


def watch_waits_for_a_greater_version(patch: Patcher) -> None:
    patch.setattr(Watches, "_end_if_behind", lambda self, key, number: None)
