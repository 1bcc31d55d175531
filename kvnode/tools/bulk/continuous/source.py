"""How the follower reads a snapshot into the next point: the interface, and the way that reads every key."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from kvclient import Kv
from kvnode.core.model.row_key import partition_prefix
from kvnode.tools.bulk.backup import pacing, snapshot
from kvnode.tools.bulk.backup.snapshot import ClusterSnapshot
from kvnode.tools.bulk.backup.snapshot_merge import Items, Merge
from kvnode.tools.bulk.continuous.point import Point
from kvnode.tools.bulk.continuous.writer import Draft


class Begin(Protocol):
    """Starts the draft of the next point, and discards any earlier one. See `Writer.drafting`."""

    def __call__(self, *, is_whole: bool) -> Draft:
        """Return the new draft."""


class Source(Protocol):
    """Reads the snapshots of one follower, one after the other."""

    def taken(
        self, kv: Kv, round_trip_s: float, on_pause: Callable[[float], None]
    ) -> AbstractAsyncContextManager[ClusterSnapshot]:
        """Take the next snapshot, as `snapshot.taken` does."""

    async def read(self, kv: Kv, taken: ClusterSnapshot, begin: Begin) -> Draft:
        """Return a draft that equals the snapshot. Raises NoSnapshot, AccessDenied and the errors of a draft."""

    def note_stored(self, point: Point) -> None:
        """Note that the draft of the latest `read` has become `point`. Without this call, it was discarded."""

    def close(self) -> None:
        """End any work in the background, because the client is about to be closed. Another client may follow."""


class WholeSnapshots:
    """A `Source` that reads every key of every snapshot. `pace` is as in `pacing.Pacer`."""

    def __init__(self, pace: float | None) -> None:
        self._pace = pace

    def taken(
        self, kv: Kv, round_trip_s: float, on_pause: Callable[[float], None]
    ) -> AbstractAsyncContextManager[ClusterSnapshot]:
        """Take a snapshot for which the nodes note no changes."""
        return snapshot.taken(kv, round_trip_s=round_trip_s, on_pause=on_pause)

    async def read(self, kv: Kv, taken: ClusterSnapshot, begin: Begin) -> Draft:
        """Return a whole draft of the snapshot."""
        draft = begin(is_whole=True)
        await read_whole(kv, taken, self._pace, draft.put)
        return draft

    def note_stored(self, point: Point) -> None:
        """Do nothing, because no read depends on an earlier one."""

    def close(self) -> None:
        """Do nothing, because nothing runs in the background."""


async def read_whole(
    kv: Kv,
    taken: ClusterSnapshot,
    pace: float | None,
    on_page: Callable[[Items], None],
    gate: asyncio.Event | None = None,
) -> frozenset[bytes]:
    """Pass all items of a snapshot to `on_page`, each once, and return the row keys that have an intent.

    The work waits while `gate` is clear. Raises NoSnapshot and AccessDenied.

    Stores that are not followed are read too, because a transaction may have its commit record in any store.
    """
    pacer = pacing.Pacer(kv, pace)
    merge = Merge(taken.time_ms, lambda store: taken.table.settings(store).replicas)
    partitions = iter(range(taken.table.partitions))

    async def read_page(partition: int, start: bytes) -> bytes | None:
        pages = await taken.read(partition, start, pacer.page_keys)
        if gate is not None:
            await gate.wait()
        items, following = merge.add(taken.replicas(partition), pages)
        if items:
            on_page(items)
        return following

    async def read() -> AsyncIterator[None]:
        for partition in partitions:
            start: bytes | None = partition_prefix(partition)
            while start is not None:
                start = await read_page(partition, start)
                yield

    await pacer.run([read() for _ in range(pacing.WINDOW_MAX)])
    on_page(merge.finish())
    return frozenset(merge.locked)
