"""The locks that one client holds or waits for."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary


class Locks:
    """Tracks one client's leases, lock queues and in-process key locks. Use it only on the event loop's thread."""

    def __init__(self) -> None:
        self.leases: dict[asyncio.Task[None], Callable[[], None]] = {}
        """Maps each background task that maintains a lease to a callback that releases the lease.

        These tasks must finish before the connections close.
        """
        self.queues: dict[tuple[str, str], Any] = {}
        """The `LockQueue` of each lock that this client waits for or holds, by store and key."""
        self.held: dict[tuple[str, str, object], object] = {}
        """Maps (store, key, holding task or thread) to the `Lease.lost` signal of each lock that this client holds."""
        self.keys: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()
        """Maps each key that caused a transaction conflict to an in-process lock.

        This client's transactions on that key take the lock, so that they run one at a time.
        """
        self.computations: dict[bytes, asyncio.Event] = {}
        """The keys for which a `get_or_compute` call is in progress, each with an event that is set when it ends."""
        self.has_warned = False
        """True once the client has warned that a caller is waiting for a lock that it already holds."""

    async def release_all(self) -> None:
        """Release all leases, and wait until their tasks have finished."""
        if self.leases:
            for release in self.leases.values():
                release()
            await asyncio.wait(self.leases)
