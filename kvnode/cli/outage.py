"""Keeps `kvnode watch` running while the cluster is unavailable."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from kvclient import Item, Store
from kvclient.errors import InternalError, KvError
from kvnode.admin import output

PAUSE_S: Final = 0.5


async def watch_through_outages(store: Store, key: str) -> AsyncIterator[Item | None]:
    """Like `Store.watch`, but report an outage on stderr and resume after it, without repeating the last state."""
    last: list[Item | None] = []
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
            if not (error.retryable or isinstance(error, InternalError)):
                raise
            if not is_interrupted:
                output.notice(f"the watch is interrupted and keeps retrying: {error}")
                is_interrupted = True
            await asyncio.sleep(PAUSE_S)
