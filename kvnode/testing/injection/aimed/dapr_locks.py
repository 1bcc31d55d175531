"""Follows the locks that a sweep's program holds through the gateway, so that a write can lose one.

Nothing renews a Dapr lock, so it expires under a holder that is slow. A sweep does not wait for that: it deletes the
lock's key while it holds the write back. The gateway cannot tell its callers apart, so it takes the write for that of
the holder of the newest lock.
"""

from __future__ import annotations

import time
from contextlib import suppress
from math import inf
from typing import Final

from kvclient import Item, KvError, Store
from kvclient.internal import item_expires_ms

LOCKS: Final = ("POST /v1.0-alpha1/lock", "gRPC TryLockAlpha1")
UNLOCKS: Final = ("POST /v1.0-alpha1/unlock", "gRPC UnlockAlpha1")


class DaprLocks:
    """The locks of one run, from the oldest to the newest."""

    def __init__(self) -> None:
        self._locks: dict[tuple[str, str], tuple[Store, Item]] = {}

    def note(self, request: str, store: Store, method: str, key: str, result: object) -> None:
        """Follow a successful call that the gateway has made for `request`."""
        if request.startswith(LOCKS) and method == "put" and isinstance(result, Item):
            self._locks.pop((store.name, key), None)
            self._locks[store.name, key] = store, result
        elif request.startswith(LOCKS + UNLOCKS) and method == "delete":
            self._locks.pop((store.name, key), None)

    def are_held(self) -> bool:
        """Return whether the program holds any lock."""
        return self.left_s() < inf

    def left_s(self) -> float:
        """Return the time until the next lock expires by itself, and forget those that have."""
        now_s = time.time()
        left_s = {name: item_expires_ms(item) / 1000 - now_s for name, (_, item) in self._locks.items()}
        self._locks = {name: lock for name, lock in self._locks.items() if left_s[name] > 0}
        return min((left_s[name] for name in self._locks), default=inf)

    async def end_newest(self) -> None:
        """End the newest lock as if it had expired."""
        with suppress(KeyError, KvError):  # it has just ended by itself
            store, item = self._locks.popitem()[1]
            await store.delete(item.key, etag=item.etag, consistency="strong")
