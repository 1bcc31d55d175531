"""Lists the keys that this process holds, so that the exit can delete those whose event loop has ended (R228).

A client normally releases its locks inside `loop.close()`. It cannot if the program took that method before the client
wrapped it, as in `atexit.register(loop.close)`. The client may be garbage by the exit, so the list holds plain data,
and keeps no client or loop alive. The keys of an ended loop are forgotten once they have expired.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable
from typing import Final
from weakref import WeakMethod, ref

from kvclient import runtime, tasks
from kvclient.item import Item, item_content
from kvclient.net.routing.pool import ConnectionPool, Destination

UNCONFIRMED_MAX: Final = 32
"""More than the number of renewals that can fail in a row before a key expires."""


class HeldKey:
    """A key that a background task renews and finally deletes: a lock, a place in its queue, or a heartbeat."""

    def __init__(self, store: str, key: str, before_delete: Callable[[], None] | None = None) -> None:
        self.store = store
        self.key = key
        self._before_delete = None if before_delete is None else WeakMethod(before_delete)
        self._etag: str | None = None
        self._unconfirmed: deque[bytes] = deque(maxlen=UNCONFIRMED_MAX)
        self._expires_s = 0.0

    def note_sent(self, content: bytes | None, ttl_s: float) -> None:
        """Record that a write begins. `content` is None if it would not show who wrote it."""
        self._expires_s = runtime.now_s() + ttl_s
        if content is not None and content not in self._unconfirmed:
            self._unconfirmed.append(content)

    def note_applied(self, etag: str | None) -> None:
        """Record that the latest write has succeeded."""
        self._etag = etag
        self._unconfirmed.clear()

    @property
    def has_expired(self) -> bool:
        """Whether the TTL of the latest write has passed."""
        return runtime.now_s() >= self._expires_s

    def owns(self, item: Item) -> bool:
        """Return whether the holder wrote `item`. Its loop may have ended before the reply to a renewal arrived."""
        return item.etag == self._etag or item_content(item) in self._unconfirmed

    def notify_holder(self) -> None:
        """Tell the holder, if it still exists, that the key is about to be deleted."""
        if self._before_delete is not None and (notify := self._before_delete()) is not None:
            notify()


_held: Final[dict[ref[asyncio.AbstractEventLoop], dict[HeldKey, Destination]]] = {}
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_held.clear)  # a child must not release its parent's locks


def track(pool: ConnectionPool, task: asyncio.Task[None], held: HeldKey) -> None:
    """List `held` until `task`, which maintains it, has ended."""
    if tasks.is_simulated():
        return
    if ref(pool.loop) not in _held:
        for loop in _ended_loops():
            if all(each.has_expired for each in _held.get(loop, ())):
                _held.pop(loop, None)
    keys = _held.setdefault(ref(pool.loop), {})
    keys[held] = pool.destination
    task.add_done_callback(lambda _: keys.pop(held))


def take_abandoned() -> dict[Destination, list[HeldKey]]:
    """Remove and return the unexpired keys of the loops that have been closed or garbage collected."""
    abandoned: dict[Destination, list[HeldKey]] = {}
    for loop in _ended_loops():
        for held, destination in _held.pop(loop, {}).items():
            if not held.has_expired:
                abandoned.setdefault(destination, []).append(held)
    return abandoned


def _ended_loops() -> list[ref[asyncio.AbstractEventLoop]]:
    return [reference for reference in _held.copy() if (loop := reference()) is None or loop.is_closed()]
