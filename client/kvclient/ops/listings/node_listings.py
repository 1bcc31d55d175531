"""Helpers for listing the keys of each node separately, and for walking through those listings side by side."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from operator import itemgetter

from kvclient import tasks
from kvclient.net.routing.pool import ConnectionPool
from kvclient.ops.listings.own_writes import Row


def holdings(pool: ConnectionPool, store: str, prefix: str) -> dict[str, list[int]]:
    """Return, for each usable node, the partitions that it replicates and that may have keys under `prefix`."""
    replicas = pool.table.settings(store).replicas
    held: dict[str, list[int]] = defaultdict(list)
    for first, group in pool.table.grouped(pool.table.prefix_partitions(store, prefix)).items():
        for link in pool.router.owners(first, replicas):
            held[link.name] += group
    return held


async def aligned(listings: Sequence[AsyncIterator[list[Row]]]) -> AsyncGenerator[list[list[Row]]]:
    """Advance through sorted `listings` together. Each step yields every listing's rows for the same range of keys."""
    buffers: list[list[Row]] = [[] for _ in listings]

    async def fill(at: int) -> None:
        while not buffers[at] and (rows := await anext(listings[at], None)) is not None:
            buffers[at] = rows

    while True:
        empty = [at for at, rows in enumerate(buffers) if not rows]
        for result in await asyncio.gather(*map(tasks.start, map(fill, empty)), return_exceptions=True):
            if result is not None:
                raise result
        if not any(buffers):
            return
        last = min(rows[-1][0] for rows in buffers if rows)
        counts = [bisect_right(rows, last, key=itemgetter(0)) for rows in buffers]
        yield [rows[:count] for rows, count in zip(buffers, counts, strict=True)]
        buffers[:] = [rows[count:] for rows, count in zip(buffers, counts, strict=True)]
