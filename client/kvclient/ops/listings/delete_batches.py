"""Deletes the keys that `delete_listing` has found, in batches, for `Store.delete_prefix` (R107)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from kvclient import tasks
from kvclient.errors import InvalidRequest, KvError
from kvclient.item import Item
from kvclient.ops.listings.progress import progress_callback
from kvclient.ops.requests.call import Call, EventualWrite
from kvclient.ops.requests.first_error import widen_outcome
from kvclient.wire.values import STAMP_BYTES, stamp_unpack, version_timestamp_ms
from kvclient.wire.write_flags import stamp_replaceable

Page = dict[str, bytes]
"""A batch of keys to delete. Maps each key to a stamp that a node assigned for the delete, or to empty bytes."""
STAMP_AGE_MS_MAX: Final = 10_000
"""Maximum age at which `delete_prefix` still uses a stamp that its scan fetched in advance.

Nodes reject an eventual write whose stamp is older than `gc_grace` (R37), so this limit is well below the smallest
allowed `gc_grace`.
"""
BATCH_KEYS: Final = 2048
"""Minimum number of keys that `delete_prefix` deletes in one batch.

Batches run one after another, so small ones would be slow.
"""


def check_deletable(prefix: str | None, match: str | None, *, everything: bool) -> None:
    """Raise InvalidRequest if a delete may be an accident. `prefix` includes the literal start of `match`."""
    if match == "":
        raise InvalidRequest("match is empty: pass a pattern, or None to delete every key with the prefix")
    if prefix == "" and everything is not True:
        cause = "an empty prefix would" if match is None else "a pattern without a prefix or a literal start could"
        raise InvalidRequest(f"{cause} delete every key of the store: pass everything=True to confirm")


def use_stamp(call: Call[Item], stamp: bytes) -> None:
    """Give the unsent eventual delete `call` the stamp `stamp`, which a scan has fetched in advance.

    This saves the delete a round trip. The stamp is ignored if it is too old. It is also ignored unless it is newer
    than the last version of the key that the client has seen (R50).
    """
    if len(stamp) == STAMP_BYTES and isinstance(call, EventualWrite) and (link := call.link) is not None:
        message = call.message
        version = stamp_unpack(stamp)[0]
        if (
            version > message.token
            and link.clock.time_ms(call.began_s) - version_timestamp_ms(version) < STAMP_AGE_MS_MAX
        ):
            message.stamp = stamp_replaceable(stamp)


async def delete_pages(
    listed: AsyncIterator[Page], delete: Callable[[Page], Awaitable[None]], computing: set[str]
) -> int:
    """Pass the `listed` keys to the callback `delete` in batches, and return the number of keys.

    The next batch is listed while the current one is being deleted. The keys in `computing` are deleted even if they
    are not listed, but do not count then.
    """
    total = 0
    try:
        batch = await _next_batch(listed)
        while batch:
            following = tasks.start(_next_batch(listed))
            try:
                await delete(batch)
                total += len(batch)
                progress_callback.get()(total)
                computing = computing.difference(batch)
                batch = await following
            finally:
                if not following.cancel() and not following.cancelled():
                    following.exception()  # marks it as retrieved; the error of the delete is the one that is raised
        if computing:
            await delete(dict.fromkeys(sorted(computing), b""))
    except KvError as error:
        if total:
            widen_outcome(error, "partial")
        raise
    return total


async def _next_batch(listed: AsyncIterator[Page]) -> Page:
    """Join the next pages into one of at least `BATCH_KEYS` keys, or fewer at the end of the listing."""
    batch: Page = {}
    while len(batch) < BATCH_KEYS and (page := await anext(listed, None)) is not None:
        batch |= page
    return batch
