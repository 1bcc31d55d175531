"""Read only the keys that may have changed between two snapshots, for the points of a continuous backup (R263).

Each node lists the rows that it has changed since the earlier snapshot. `continuous.increments` reads those keys here.
A key's value can also change although its rows do not, and that caller handles the three cases:

- The key had a transaction's intent, whose commit record is in another key. The caller reads such keys too.
- The key has expired. The caller removes it.
- Other nodes are read than before. The caller compares the snapshots' `Layout`, and then reads every key.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from kvclient import Kv
from kvnode.core.model.row_key import partition_of
from kvnode.server.storage.changed_rows import CHANGES_BYTES_MAX, CHANGES_KEY_OVERHEAD_BYTES
from kvnode.tools.bulk.backup import pacing
from kvnode.tools.bulk.backup.replica_merge import split_key
from kvnode.tools.bulk.backup.snapshot import ClusterSnapshot
from kvnode.tools.bulk.backup.snapshot_merge import Items, Merge

_LOOKUP_KEYS_MAX = 256
"""The most keys in one request. A lookup costs a node several times as much as a row of a range."""

OnKeys = Callable[[Items, list[tuple[str, str]]], None]
"""Receives some keys of a snapshot: the items of those that exist, and the store and key of those that do not."""


class Layout(NamedTuple):
    """What decides whose rows are merged into a key's value. Snapshots that differ in it cannot be compared."""

    nodes: frozenset[str]
    ring: tuple[int, int]
    stores: Mapping[str, Mapping[str, Any]]

    @classmethod
    def of(cls, taken: ClusterSnapshot) -> Layout:
        """Return the layout of a snapshot."""
        return cls(frozenset(taken.changes), taken.table.ring, taken.table.store_fields)


async def list_changes(taken: ClusterSnapshot) -> set[bytes] | None:
    """Return the saved row keys that any node lists as changed, or None if they are too many. Raises NoSnapshot."""
    keys: set[bytes] = set()
    size = 0
    for name, count in taken.changes.items():
        offset = 0
        while offset < count:
            page = await taken.list_changes(name, offset)
            offset += len(page)
            size += sum(len(key) + CHANGES_KEY_OVERHEAD_BYTES for key in page if key not in keys)
            keys.update(page)
            if size > CHANGES_BYTES_MAX:
                return None
    # The rows beyond the last partition are the cluster's own.
    keys.difference_update([key for key in keys if partition_of(key) >= taken.table.partitions])
    keys.difference_update([key for key in keys if not taken.saves(split_key(key)[0])])
    return keys


async def read_keys(
    kv: Kv, taken: ClusterSnapshot, keys: set[bytes], pace: float | None, on_keys: OnKeys
) -> frozenset[bytes]:
    """Pass each of the row `keys` to `on_keys` once, and return those that have an intent. Raises NoSnapshot.

    The primary keys of those intents are read too, and are added to `keys`.
    """
    pacer = pacing.Pacer(kv, pace)
    merge = taken.merge()

    async def read(batches: Iterator[tuple[Sequence[str], list[bytes]]]) -> AsyncIterator[None]:
        for replicas, batch in batches:
            start = 0
            while start < len(batch):
                items, following = merge.add(replicas, await taken.look_up(replicas, batch[start:]))
                end = len(batch) if following is None else bisect_left(batch, following)
                on_keys(items, _absent([key for key in batch[start:end] if key not in merge.locked], items))
                start = end
                yield

    unread: Collection[bytes] = keys
    while unread:
        batches = _batches(taken, unread, pacer)
        await pacer.run([read(batches) for _ in range(pacing.WINDOW_MAX)])
        unread = _primaries(merge) - keys
        keys.update(unread)
    items = merge.finish()
    on_keys(items, _absent(merge.locked, items))
    return frozenset(merge.locked)


def _primaries(merge: Merge) -> set[bytes]:
    return {intent.txn_primary for _, intent in merge.locked.values() if intent.txn_primary}


def _batches(
    taken: ClusterSnapshot, keys: Iterable[bytes], pacer: pacing.Pacer
) -> Iterator[tuple[Sequence[str], list[bytes]]]:
    """Yield ascending keys that have the same replicas, with the names of those replicas."""
    replicas = [tuple(taken.replicas(partition)) for partition in range(taken.table.partitions)]
    groups: defaultdict[tuple[str, ...], list[bytes]] = defaultdict(list)
    for key in sorted(keys):
        groups[replicas[partition_of(key)]].append(key)
    for names, group in groups.items():
        start = 0
        while batch := group[start : start + min(pacer.page_keys, _LOOKUP_KEYS_MAX)]:
            start += len(batch)
            yield names, batch


def _absent(keys: Iterable[bytes], items: Items) -> list[tuple[str, str]]:
    present = {(store, item.key) for store, some in items.items() for item in some}
    return [name for name in map(split_key, keys) if name not in present]
