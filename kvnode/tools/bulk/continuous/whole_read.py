"""Read every key of a snapshot for a continuous backup, when its changes do not suffice or an `audit` checks them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from kvclient import Kv
from kvnode.core.model.row_key import partition_prefix
from kvnode.tools.bulk.backup import pacing
from kvnode.tools.bulk.backup.snapshot import ClusterSnapshot
from kvnode.tools.bulk.backup.snapshot_merge import Items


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
    merge = taken.merge()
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
