"""Deletes old checkpoints, and then collects their writes and blobs by mark and sweep.

A graph may run meanwhile. It stores writes and blobs before their checkpoint, so the sweep spares everything that is
later than the checkpoints that the caller has seen. A new checkpoint shares a blob only while its parent exists, and
the marking follows the deletes, so it finds the parent or the child.

With two runs, or a clock that is behind, an earlier id can be saved later. A blob that no deleted checkpoint has used
therefore gets a grace period, like an unreachable object in Git.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import groupby
from typing import Final

from langgraph.checkpoint.base import SerializerProtocol

from kvclient.errors import EtagMismatch, Overloaded, StoreFull
from kvclient.integrations._common import key_part
from kvclient.integrations.langgraph._history import large_values
from kvclient.integrations.langgraph._records import (
    BLOBS,
    CHECKPOINTS,
    WRITES,
    MissingData,
    Records,
    Saved,
    decode,
    encode,
    owner_of,
    prefix,
)

Owner = tuple[str, str]
"""A checkpoint's namespace and id, as `owner_of` returns them."""
ORPHAN_GRACE_S: Final = 3600
"""The age after which a blob without a checkpoint counts as left behind by a crash."""
_DELTA_CHANNELS: Final = "counters_since_delta_snapshot"
"""The field of a checkpoint's metadata that names the `DeltaChannel`s without a snapshot in it."""


def keep_latest(records: Records, serde: SerializerProtocol, thread_id: str) -> bool:
    """Delete what the latest state of a thread does not need.

    Return False, and delete nothing, if the thread has a `DeltaChannel`. A run in progress may continue from any of its
    checkpoints, and would lose the channel's whole value with that checkpoint's history.
    """
    start = prefix(CHECKPOINTS, thread_id)
    root = records.latest(prefix(CHECKPOINTS, thread_id, ""))
    root_id = root.id if root else ""
    latest_ids: dict[str, str] = {}
    released: set[Owner] = set()
    kept = []
    outdated = []
    for saved in records.descending(start):
        metadata = serde.loads_typed(saved.metadata)
        if _needs_parent(metadata):
            return False
        # The namespace of a subgraph's call contains ":" and a task id. The call ends with its step of the graph.
        has_ended = ":" in saved.namespace and (metadata.get("parents") or {}).get("", root_id) < root_id
        is_latest = latest_ids.setdefault(saved.namespace, saved.id) == saved.id
        if is_latest and not has_ended:
            kept.append(saved)
        else:
            released |= _owners_in(saved)
            outdated.append(saved.key)
    if outdated and any(_has_snapshot(records, serde, saved) for saved in kept):
        return False
    records.kv.delete_many(outdated)
    spared = [key for saved in kept for key in _blob_keys(saved)]
    _sweep(records, thread_id, released, latest_ids, other_id=root_id, spared=spared)
    for saved in kept:
        if saved.parent_id:
            _forget_parent(records, saved.key)
    return True


def delete_runs(records: Records, serde: SerializerProtocol, run_ids: set[str]) -> set[str]:
    """Delete the checkpoints of these runs, except those from which another run rebuilds a `DeltaChannel`.

    Return the runs that still have checkpoints.
    """
    last_ids: dict[str, dict[str, str]] = defaultdict(dict)
    released: dict[str, set[Owner]] = defaultdict(set)
    kept: set[str] = set()
    for place, checkpoints in groupby(records.descending(CHECKPOINTS), lambda saved: saved.place):
        selected: dict[str, tuple[str, set[Owner]]] = {}
        parents: dict[str, str] = {}
        for saved in checkpoints:  # all are read first, because ids come from clocks, and a parent's may be the later
            metadata = serde.loads_typed(saved.metadata)
            if (run_id := str(metadata.get("run_id"))) in run_ids:
                selected[saved.id] = run_id, _owners_in(saved)
            if saved.parent_id and _needs_parent(metadata):
                parents[saved.id] = saved.parent_id
        for staying in parents.keys() - selected.keys():
            ancestor = parents[staying]
            while ancestor in selected:
                run_id, _ = selected.pop(ancestor)
                kept.add(run_id)
                ancestor = parents.get(ancestor, "")
        for checkpoint_id, (_, owners) in selected.items():
            records.kv.delete_prefix(place.writes(checkpoint_id))  # first, so that a repeated call finds the rest
            records.kv.delete(place.checkpoints() + checkpoint_id)
            last_ids[place.thread_id].setdefault(place.namespace, checkpoint_id)
            released[place.thread_id] |= owners
    for thread_id, ids in last_ids.items():
        _sweep(records, thread_id, released[thread_id], ids)
    return kept


def _needs_parent(metadata: Mapping[str, object]) -> bool:
    """Return whether the checkpoint with this metadata rebuilds a `DeltaChannel` from its ancestors."""
    return bool(metadata.get(_DELTA_CHANNELS))


def _sweep(
    records: Records,
    thread_id: str,
    released: set[Owner],
    last_ids: Mapping[str, str],
    other_id: str = "",
    spared: Iterable[str] = (),
) -> None:
    """Delete the writes and blobs of a thread that no checkpoint uses, except for the keys in `spared`.

    Only the data of checkpoints up to an id is deleted. `last_ids` has that id by namespace, and `other_id` applies to
    all other namespaces. `released` has the `_owners_in` each checkpoint that the caller has deleted.
    """
    limits = {key_part(namespace): key_part(last_id) for namespace, last_id in last_ids.items()}
    owners = {key: owner_of(key) for key in records.keys(prefix(WRITES, thread_id))}
    existing = set()
    used = set(spared)
    for saved in records.descending(prefix(CHECKPOINTS, thread_id)):
        existing.add((key_part(saved.namespace), key_part(saved.id)))
        used.update(_blob_keys(saved))
    unused = [
        key
        for key, (namespace, owner) in owners.items()
        if owner <= limits.get(namespace, key_part(other_id)) and (namespace, owner) not in existing and key not in used
    ]
    blobs = prefix(WRITES, thread_id) + BLOBS
    records.kv.delete_many(
        [key for key in unused if not key.startswith(blobs) or owners[key] in released or _is_past_grace(records, key)]
    )


def _owners_in(saved: Saved) -> set[Owner]:
    """Return the owners of all blobs that a checkpoint and its writes can refer to."""
    ids = {saved.id, *(blob.owner for blob in saved.channels.values())}
    return {(key_part(saved.namespace), key_part(each)) for each in ids}


def _is_past_grace(records: Records, key: str) -> bool:
    if (item := records.kv.get(key)) is None or item.created_at is None:
        return False
    cluster_now_s = records.kv.new_operation_id().issued_at_ms / 1000
    return cluster_now_s - item.created_at.timestamp() > ORPHAN_GRACE_S


def _blob_keys(saved: Saved) -> Iterable[str]:
    return (key for blob in saved.channels.values() for key in saved.place.blob_keys(blob))


def _has_snapshot(records: Records, serde: SerializerProtocol, saved: Saved) -> bool:
    """Return whether a checkpoint holds the snapshot of a `DeltaChannel`, which its metadata does not show."""
    try:
        values = serde.loads_typed(records.inline_part(saved))["channel_values"]
        values |= large_values(records, serde, saved, saved.channels)
    except MissingData:  # a concurrent prune or delete has removed it
        return False
    return any(type(value).__name__ == "_DeltaSnapshot" for value in values.values())


def _forget_parent(records: Records, key: str) -> None:
    """Remove a checkpoint's link to its deleted parent. The link is harmless, so it stays if the store is full."""
    if (item := records.kv.get(key)) is not None:
        saved = decode(item, Saved)
        saved.parent_id = None
        with suppress(EtagMismatch, Overloaded, StoreFull):
            records.kv.put(key, encode(saved), etag=item.etag, ttl="never")
