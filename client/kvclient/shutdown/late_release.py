"""Releases the locks of event loops that ended without closing their clients, on new connections (R228)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from kvclient import runtime
from kvclient.client import DEFAULT_STORE, Kv
from kvclient.errors import EtagMismatch, KvError
from kvclient.net.addressing.credentials import with_field
from kvclient.net.routing.pool import ConnectionPool, Destination
from kvclient.options import Options
from kvclient.shutdown import held_keys
from kvclient.shutdown.held_keys import HeldKey

RELEASE_S: Final = 10.0
"""The longest time for which this delays the exit. Keys that remain then expire."""
WORKERS: Final = 32
"""The number of one client's keys that are released at a time."""

_log = logging.getLogger("kvclient.late_release")


def release_abandoned() -> None:
    """Delete the keys that are still held, on a new event loop. Failures are logged."""
    if abandoned := held_keys.take_abandoned():
        # With a factory, the runner leaves the thread's current loop in place for the program's destructors.
        with asyncio.Runner(debug=False, loop_factory=asyncio.new_event_loop) as runner:
            runner.run(_release_all(abandoned))


async def _release_all(abandoned: dict[Destination, list[HeldKey]]) -> None:
    await asyncio.gather(*(_release_at(destination, keys) for destination, keys in abandoned.items()))


async def _release_at(destination: Destination, keys: list[HeldKey]) -> None:
    credentials = with_field(destination.credentials, "client", runtime.new_client_id())
    try:
        async with asyncio.timeout(RELEASE_S):
            pool = await ConnectionPool.open(destination.seeds, RELEASE_S, credentials, keep_trying=False)
            kv = Kv(pool, Options(consistency="strong", timeout=RELEASE_S), DEFAULT_STORE)  # it closes with the loop
            remaining = iter(keys)
            await asyncio.gather(*(_release_each(kv, remaining) for _ in range(WORKERS)))
    except (KvError, TimeoutError) as error:
        reason = str(error) or f"the cluster did not respond within {RELEASE_S:g} seconds"
        _log.warning("cannot release the locks of a closed event loop, so they may last until they expire: %s", reason)


async def _release_each(kv: Kv, keys: Iterator[HeldKey]) -> None:
    for held in keys:
        held.notify_holder()
        store = kv.store(held.store)
        while (item := await store.get(held.key, max_age=0)) is not None and held.owns(item):
            with suppress(EtagMismatch):  # the holder's last renewal may have arrived only now
                await store.delete(held.key, etag=item.etag)
                break
