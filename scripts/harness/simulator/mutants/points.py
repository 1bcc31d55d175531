"""Mutants of the points that a follower reads as increments, one for each condition of R263."""

from __future__ import annotations

from typing import Any

from kvnode.server.storage import changed_rows, row_codec
from kvnode.server.storage.changed_rows import ChangedRows, _Changes
from kvnode.server.storage.group_commit import Group
from kvnode.tools.bulk.backup import changes
from kvnode.tools.bulk.backup.changes import Layout
from kvnode.tools.bulk.backup.snapshot import ClusterSnapshot
from kvnode.tools.bulk.continuous.draft import Draft
from kvnode.tools.bulk.continuous.increments import Increments
from scripts.harness.simulator.patching import Patcher


def changes_omit_deltas(patch: Patcher) -> None:
    patch.setattr(changed_rows, "_row_keys", lambda group: [key for key in group.rows if key < row_codec.META_PREFIX])


def changes_omit_removals(patch: Patcher) -> None:
    row_keys = changed_rows._row_keys

    def written(group: Group) -> list[bytes]:
        return [key for key in row_keys(group) if group.rows.get(key, b"") is not None]

    patch.setattr(changed_rows, "_row_keys", written)


def changes_omit_the_group_in_progress(patch: Patcher) -> None:
    patch.setattr(ChangedRows, "_begin", lambda rows, mark: _Changes(mark))


def changes_start_at_the_latest_snapshot(patch: Patcher) -> None:
    patch.setattr(ChangedRows, "_since", lambda rows, follower, mark: rows._open.get(follower))


def unknown_changes_count_as_none(patch: Patcher) -> None:
    on_snapshot = ChangedRows.on_snapshot
    patch.setattr(ChangedRows, "on_snapshot", lambda *arguments: on_snapshot(*arguments) or [])


def point_asks_one_node_for_changes(patch: Patcher) -> None:
    list_changes = ClusterSnapshot.list_changes

    async def of_the_first(taken: ClusterSnapshot, name: str, offset: int) -> list[bytes]:
        keys = await list_changes(taken, name, offset)
        return keys if name == min(taken.changes) else [b"\xff\xfe"] * len(keys)

    patch.setattr(ClusterSnapshot, "list_changes", of_the_first)


def point_forgets_earlier_intents(patch: Patcher) -> None:
    _alter_base(patch, locked=frozenset())


def point_ignores_a_clock_that_goes_back(patch: Patcher) -> None:
    _alter_base(patch, time_ms=0)


def _alter_base(patch: Patcher, **fields: Any) -> None:
    note_stored = Increments.note_stored

    def altered(source: Increments, reading: Any, point: Any) -> None:
        note_stored(source, reading, point)
        source._base = source._base and source._base._replace(**fields)

    patch.setattr(Increments, "note_stored", altered)


def point_reads_no_primary(patch: Patcher) -> None:
    patch.setattr(changes, "_primaries", lambda merge: set())


def point_keeps_expired_keys(patch: Patcher) -> None:
    patch.setattr(Draft, "expire", lambda draft, time_ms: None)


def point_ignores_other_nodes(patch: Patcher) -> None:
    of = Layout.of
    patch.setattr(Layout, "of", lambda taken: of(taken)._replace(nodes=frozenset()))


def point_ignores_other_replicas(patch: Patcher) -> None:
    of = Layout.of
    patch.setattr(Layout, "of", lambda taken: of(taken)._replace(ring=(0, 0), stores={}))


def point_builds_on_pages_that_lack_a_node(patch: Patcher) -> None:
    patch.setattr(ClusterSnapshot, "is_intact", True)
