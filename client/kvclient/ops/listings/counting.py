"""Counts the keys with a prefix, for `Store.count`, without reading their values (R107).

`count` asks one replica of each partition for a number. `count_complete` compares the listings of several replicas, and
`count_items` serves a count with a pattern, which only the client can apply.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

from kvclient import tasks
from kvclient.consistency import ReadPlan
from kvclient.errors import KvError
from kvclient.item import Item
from kvclient.net.connections.connection import NodeConnection
from kvclient.ops.listings import scan as scans
from kvclient.ops.listings.own_writes import OwnWrites
from kvclient.ops.listings.progress import progress_callback
from kvclient.ops.requests.batch import each
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.first_error import raise_first_error
from kvclient.wire.client_messages import SCAN_COUNT, SCAN_MARKS, Counted, CountedInPart, Scan

Exists = Callable[[str], Awaitable[bool]]
"""A test of whether a key exists."""


async def count_items(items: AsyncIterator[Item]) -> int:
    """Count the items of a listing."""
    on_progress = progress_callback.get()
    total = 0
    async for _ in items:
        total += 1
        on_progress(total)
    return total


async def count_complete(
    context: ClientContext, own: OwnWrites, store: str, prefix: str, timeout_s: float, plan: ReadPlan, check: Exists
) -> int:
    """Count the keys under `prefix` on the replicas of `plan`, excluding the internal keys of locks (R71).

    If the replicas disagree on a key, the callback `check` decides whether the key exists.
    """
    total = 0
    await own.settle(prefix, plan)
    async for listed in scans.headers(context.pool, store, prefix, timeout_s, plan=plan):
        rows = own.blank_outdated(listed)
        found = raise_first_error(await each([key for key, header in rows if not header], check))
        total += sum(1 for key, header in rows if header or found[key])
        progress_callback.get()(total)
    return total


async def count(context: ClientContext, own: OwnWrites, store: str, prefix: str, timeout_s: float) -> int:
    """Count the keys under `prefix` on one replica of each partition, excluding the internal keys of locks.

    The nodes do the counting if they can. If that fails, the client counts the keys with a scan, because a scan can
    fail over to other replicas and reports its errors.
    """
    if (counted := await _count_on_nodes(context, own, store, prefix, timeout_s)) is not None:
        return counted
    total = 0
    async for rows in scans.marked_headers(context.pool, store, prefix, timeout_s):
        total += len(await own.corrected(rows, values=False))
        progress_callback.get()(total)
    return total


async def _count_on_nodes(
    context: ClientContext, own: OwnWrites, store: str, prefix: str, timeout_s: float
) -> int | None:
    """Have one replica of each partition count its keys under `prefix`.

    Return the total, or None if any count fails.
    """
    table = context.router.table
    replicas = table.settings(store).replicas
    tagged = table.prefix_partitions(store, prefix)
    shares: dict[NodeConnection, list[int]] = {}
    for first, group in table.grouped(tagged).items():
        owners = context.router.owners(first, replicas)
        if not owners:
            return None
        shares.setdefault(owners[0], []).extend(group)
    on_progress = progress_callback.get()
    totals: dict[NodeConnection, int] = {}

    async def count_share(link: NodeConnection, partitions: list[int]) -> int | None:
        total = 0
        after = ""
        while partitions:
            request = Scan(
                number=0,
                store=store,
                prefix=prefix,
                partitions=partitions,
                after=after,
                limit=1,
                options=SCAN_COUNT | SCAN_MARKS,
            )
            try:
                reply = await link.send_request(request, context.loop.time() + timeout_s)
            except KvError:
                return None
            if not isinstance(reply, Counted) or (reply.finished <= 0 and reply.after <= after):
                return None
            if isinstance(reply, CountedInPart):
                total += len(await own.corrected(reply.undecided, values=False))
            totals[link] = total = total + reply.keys
            on_progress(sum(totals.values()))
            partitions = partitions[reply.finished :]
            after = reply.after
        return total

    counts = await asyncio.gather(*(tasks.start(count_share(*share)) for share in shares.items()))
    has_moved = context.router.table.prefix_partitions(store, prefix) != tagged  # `hash_tags` has changed
    return None if None in counts or has_moved else sum(filter(None, counts))
