"""Implements get-and-delete as a strong read, followed by a delete that requires the ETag to be unchanged.

Only one delete can match an ETag, and it is retried under one operation id (R23), so exactly one caller gets each
value. The nodes cannot do this in one step, because the table in which they remember outcomes for retries has no space
for the value.
"""

from __future__ import annotations

import asyncio

from kvclient import runtime
from kvclient.errors import DeadlineExceeded, KvError, advise_without_id
from kvclient.item import Item
from kvclient.ops.requests import results, strong_write
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.mutation import Mutation
from kvclient.ops.updates.update import RACE_PAUSE_S
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import CHECK_ETAG, DELETE, Applied


async def take(
    context: ClientContext, seen: SessionVersions, name: bytes, item: Item | None, deadline_s: float, w: int
) -> Item | None:
    """Delete the key of `item` if its ETag is unchanged, and retry with the current item after each conflict.

    Return the item that was deleted, or None if the key does not exist.
    """
    races = 0
    while item is not None:
        left_s = deadline_s - context.loop.time()
        if left_s <= 0:
            late = DeadlineExceeded(f"{item.key!r:.80} could not be popped in time, after {races} conflicts: try again")
            raise context.pool.stalls.explain(late)
        change = Mutation(name, DELETE, CHECK_ETAG, item.etag, w=w)
        try:
            reply, _ = await strong_write.mutate(context, change, left_s)
        except KvError as error:
            advise_without_id(error, "read the key to check")
            raise
        if isinstance(reply, Applied):
            results.version_applied(seen, item.key, change, reply)
            return item
        item = results.current_item(seen, item.key, change, reply)
        races = races + 1
        if item is not None and races > 1:
            await asyncio.sleep(runtime.fraction() * RACE_PAUSE_S / races)
    return None
