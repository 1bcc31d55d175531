"""Implements get-and-delete as a strong read, followed by a delete that requires the ETag to be unchanged.

Only one delete can match an ETag, and it is retried under one operation id (R23), so exactly one caller gets each
value. The nodes cannot do this in one step, because the table in which they remember outcomes for retries has no space
for the value. An unknown outcome therefore carries the item, and the caller can settle it by repeating the delete.

A pop that finds no value normally writes nothing, so that polling costs no writes and hides no eventual put. Only a key
that `get_or_compute` is computing gets a tombstone, which keeps the outdated result from being stored (R205).
"""

from __future__ import annotations

import asyncio
from enum import Enum, auto
from functools import partial
from typing import Final

from kvclient import runtime
from kvclient.errors import DeadlineExceeded, OutcomeUnknown, advise_without_id
from kvclient.item import Item
from kvclient.ops.requests import results, strong_write
from kvclient.ops.requests.batch import each
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.first_error import raise_first_error
from kvclient.ops.requests.mutation import Mutation
from kvclient.ops.requests.read import strong_body
from kvclient.ops.updates.fill_lease import VALID_S
from kvclient.ops.updates.update import RACE_PAUSE_S
from kvclient.state.session import SessionVersions
from kvclient.wire.client_messages import CHECK_ABSENT, CHECK_ETAG, DELETE, Applied, Conflict
from kvclient.wire.lock_keys import computation_key, marker_key
from kvclient.wire.values import body_is_absent

_RESERVED_FRACTION: Final = 0.25
"""The part of the timeout that must be left to start a delete, so that it can end and, if necessary, be retried."""
_SETTLE: Final = (
    "call delete(key, etag=error.item.etag, operation_id=error.operation_id), and use error.item if that succeeds"
)


class Computing(Enum):
    """Whether a `get_or_compute` may have been computing a key since a `pop` of that key began."""

    NEVER = auto()
    EARLIER = auto()
    NOW = auto()


async def take(
    context: ClientContext,
    seen: SessionVersions,
    name: bytes,
    item: Item | None,
    *,
    deadline_s: float,
    timeout_s: float,
    w: int,
) -> Item | None:
    """Delete the key of `item` if its ETag is unchanged, and retry with the current item after each conflict.

    Return the item that was deleted, or None if the key does not exist.
    """
    races = 0
    while item is not None:
        left_s = deadline_s - context.loop.time()
        if left_s <= _RESERVED_FRACTION * timeout_s:
            late = DeadlineExceeded(f"{item.key!r:.80} could not be popped in time, after {races} conflicts: try again")
            raise context.pool.stalls.explain(late)
        change = Mutation(name, DELETE, CHECK_ETAG, item.etag, w=w)
        reply = await _delete(context, change, left_s, item)
        if isinstance(reply, Applied):
            results.version_applied(seen, item.key, change, reply)
            return item
        item = results.current_item(seen, item.key, change, reply)
        races = races + 1
        if item is not None and races > 1:
            await asyncio.sleep(runtime.fraction() * RACE_PAUSE_S / races)
    return None


async def computing(context: ClientContext, prefix: bytes, key: str, began_s: float, deadline_s: float) -> Computing:
    """Look for the computations of `key`, in the store whose names start with `prefix`.

    `began_s` is the `runtime.now_s()` at which the `pop` began.
    """
    names = [prefix + computation_key(key).encode(), prefix + marker_key(key).encode()]
    bodies = raise_first_error(await each(names, partial(strong_body, context, deadline_s=deadline_s, value=False)))
    if not all(map(body_is_absent, bodies.values())):
        return Computing.NOW
    # A lock or a marker that has ended leaves a tombstone, which no purge removes within `VALID_S`.
    may_have_ended = any(bodies.values()) or runtime.now_s() - began_s >= VALID_S
    return Computing.EARLIER if may_have_ended else Computing.NEVER


async def delete_absent(
    context: ClientContext, seen: SessionVersions, key: str, name: bytes, deadline_s: float, w: int
) -> Item | None:
    """Give a key without a value a new tombstone, and return None. If the key has a value, only return its item."""
    change = Mutation(name, DELETE, CHECK_ABSENT, w=w)
    reply = await _delete(context, change, max(0.001, deadline_s - context.loop.time()), item=None)
    if isinstance(reply, Conflict):
        return results.current_item(seen, key, change, reply)
    results.version_applied(seen, key, change, reply)
    return None


async def _delete(context: ClientContext, change: Mutation, timeout_s: float, item: Item | None) -> Applied | Conflict:
    try:
        reply, _ = await strong_write.mutate(context, change, timeout_s)
    except OutcomeUnknown as error:
        error.item = item
        advise_without_id(error, "repeat the call" if item is None else _SETTLE)
        raise
    return reply
