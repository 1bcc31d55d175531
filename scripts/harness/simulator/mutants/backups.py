"""Mutants of snapshot backups (R115, R116)."""

from __future__ import annotations

from kvnode.server.storage.group_commit import GroupCommitter
from kvnode.tools.bulk.salvage_merge import Transactions
from kvnode.tools.bulk.snapshot import ClusterSnapshot
from scripts.harness.simulator.patching import Patcher


def snapshot_does_not_pause(patch: Patcher) -> None:
    patch.setattr(GroupCommitter, "pause", lambda groups: None)


def snapshot_discards_every_intent(patch: Patcher) -> None:
    patch.setattr(Transactions, "discover", lambda transactions, key, survivors: None)


def snapshot_needs_one_replica(patch: Patcher) -> None:
    patch.setattr(ClusterSnapshot, "_covers", lambda snapshot, replicas, nodes: any(name in nodes for name in replicas))
