"""Keeps `kvnode watch` running while the cluster is unavailable."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from kvclient import InternalError, Item, KeyChange, KvError, PrefixWatch, Store
from kvnode.tools.admin import output

PAUSE_S: Final = 0.5


async def watch_through_outages(store: Store, key: str) -> AsyncIterator[Item | None]:
    """Like `Store.watch`, but report an outage on stderr and resume after it, without repeating the last state."""
    last: list[Item | None] = []  # empty at first, because None is a state too
    is_interrupted = False
    while True:
        try:
            async for item in store.watch(key):
                if is_interrupted:
                    output.notice("the watch has resumed")
                    is_interrupted = False
                if last != [item]:
                    last = [item]
                    yield item
        except KvError as error:
            await _pause(error, is_reported=is_interrupted)
            is_interrupted = True


async def changes_through_outages(changes: PrefixWatch) -> AsyncIterator[KeyChange]:
    """Iterate over a prefix watch, but report an outage on stderr and continue after it."""
    is_interrupted = False
    while True:
        try:
            change = await anext(changes)
        except KvError as error:
            await _pause(error, is_reported=is_interrupted)
            is_interrupted = True
        else:
            is_interrupted = False
            yield change


async def _pause(error: KvError, *, is_reported: bool) -> None:
    """Wait before retrying a watch that failed with `error`, or raise `error` if it is permanent.

    The error is printed first, unless `is_reported` says that the user already knows about this outage.
    """
    if not (error.retryable or isinstance(error, InternalError)):
        raise error
    if not is_reported:
        output.notice(f"the watch is interrupted and keeps retrying: {error}")
    await asyncio.sleep(PAUSE_S)
