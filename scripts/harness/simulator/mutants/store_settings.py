"""Mutants of the rules for changing store settings (R121, R122, R197, R257)."""

from __future__ import annotations

from typing import Any

from kvnode.config import schema
from kvnode.core import store_record
from kvnode.server.cluster.write_fence import WriteFence
from kvnode.server.rebalance.store_changes import StoreChanges
from scripts.harness.simulator.patching import Patcher


def type_changes_without_a_fence(patch: Patcher) -> None:
    """Keep admitting writes to a store whose type is changing."""
    patch.setattr(WriteFence, "set_decided", lambda fence, stores: None)


def file_is_merged_by_value_alone(patch: Patcher) -> None:
    """Propose each edit of a file, even if the cluster has changed that setting since."""
    merge = store_record.merge

    def without_epochs(memory: Any, file: Any, current: Any, changed_in: Any) -> Any:
        return merge(memory._replace(changed_in=changed_in), file, current, changed_in)

    patch.setattr(store_record, "merge", without_epochs)


def unused_settings_are_written(patch: Patcher) -> None:
    """Write a new setting that has its default, which an earlier release rejects."""
    patch.setattr(schema, "newer_defaults", lambda table, version=0: {})


def new_settings_ignore_old_nodes(patch: Patcher) -> None:
    """Accept a setting that some node would ignore."""
    patch.setattr(StoreChanges, "_check_versions", lambda store_changes, changes: None)


def majority_does_not_wait_for_the_upgrade(patch: Patcher) -> None:
    patch.setattr(store_record, "keeping_r_1", lambda wanted, current: wanted)


def previous_command_lowers_a_majority(patch: Patcher) -> None:
    patch.setattr(StoreChanges, "_keeping_majority", lambda changes, tables: tables)


def new_default_replaces_an_applied_number(patch: Patcher) -> None:
    """The merge of a file does not recognize the edit from 1 to "majority", and treats it like any other."""
    patch.setattr(store_record, "MAJORITY", "another word")
