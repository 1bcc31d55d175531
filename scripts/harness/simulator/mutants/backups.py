"""Mutants of snapshot backups (R115, R116), and of restores from a preview (R203, R204)."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from kvclient.ops.listings.all_replicas import AllReplicas
from kvnode.server.storage.group_commit import GroupCommitter
from kvnode.tools.bulk.backup.replica_merge import Transactions
from kvnode.tools.bulk.backup.snapshot import ClusterSnapshot
from kvnode.tools.bulk.restore.restore_part import _SelectionRestorer
from scripts.harness.simulator.patching import Patcher


def snapshot_does_not_pause(patch: Patcher) -> None:
    patch.setattr(GroupCommitter, "pause", lambda groups: None)


def snapshot_discards_every_intent(patch: Patcher) -> None:
    patch.setattr(Transactions, "discover", lambda transactions, key, survivors: None)


def snapshot_needs_one_replica(patch: Patcher) -> None:
    patch.setattr(ClusterSnapshot, "_covers", lambda snapshot, replicas, nodes: any(name in nodes for name in replicas))


def snapshot_takes_an_unread_commit_for_none(patch: Patcher) -> None:
    patch.setattr(ClusterSnapshot, "check_primaries", lambda snapshot, primaries: None)


def preview_trusts_one_listing(patch: Patcher) -> None:
    patch.setattr(AllReplicas, "agreed", lambda replicas, listings, key: listings[min(listings)].get(key, b""))


def selection_reads_one_quorum(patch: Patcher) -> None:
    patch.setattr(_SelectionRestorer, "_read", lambda restorer, store, key, left_s: store.get(key))


def selection_deletes_unconditionally(patch: Patcher) -> None:
    delete = _SelectionRestorer._delete

    async def without_condition(restorer: _SelectionRestorer, store: Any, key: str) -> str:
        unconditional: Any = SimpleNamespace(delete=lambda key, **_: store.delete(key))
        return await delete(restorer, unconditional, key)

    patch.setattr(_SelectionRestorer, "_delete", without_condition)


def selection_writes_unconditionally(patch: Patcher) -> None:
    put_line = _SelectionRestorer._put_line

    async def without_condition(*arguments: Any, **_: Any) -> str:
        return await put_line(*arguments)

    patch.setattr(_SelectionRestorer, "_put_line", without_condition)
