"""Distributed locks, implemented as leases: a key that is created conditionally with a TTL and then renewed (R81).

One background task makes all writes to the key, from acquiring to releasing it. A cancelled caller therefore cannot
leave an untracked write behind, and closing the client waits until the lock is released.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Generator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, Protocol

from kvclient import runtime
from kvclient.errors import EtagMismatch, KvError, LockNotAcquired, NotConnected
from kvclient.item import Item
from kvclient.net.pool import ConnectionPool
from kvclient.options import Ttl

TOKENS: Final = "lock-tokens"
"""The key of the counter that issues fencing tokens for all locks of a store."""

SLEEP_S: Final = 0.1


class LockStore(Protocol):
    """The calls of `Store` that a lock is built on."""

    @property
    def name(self) -> str:
        """The name of the store."""

    async def put(self, key: str, value: Any, *, etag: str | None, create: bool, ttl: Ttl, timeout: float) -> Item:  # noqa: ASYNC109
        """Write `value` if the condition holds; see `Store.put`."""

    async def add(self, key: str, amount: int, *, ttl: Ttl) -> Item:
        """Increment a counter; see `Store.add`."""

    async def delete(self, key: str, *, etag: str | None) -> None:
        """Delete a key if the condition holds; see `Store.delete`."""

    def watch(self, key: str) -> AsyncIterator[Item | None]:
        """Yield the current item and each later one; see `Store.watch`."""


class Loss:
    """Reports whether a lock has been lost; the type of `Lease.lost`.

    It is truthy once the lock is lost, and can be tested from any thread. Awaiting it waits until the lock is lost.
    """

    def __init__(self) -> None:
        self.at_s = 0.0
        """When the lease expires, on the `runtime.now_s` clock."""
        self._is_over = False
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Mark the lock as permanently lost and wake all waiters. The client calls this; do not call it yourself."""
        self._is_over = True
        self._event.set()

    def __bool__(self) -> bool:
        if runtime.now_s() >= self.at_s:  # a stalled process has not been notified yet
            self._is_over = True  # final, even if a renewal in flight succeeds
        return self._is_over

    def __await__(self) -> Generator[Any, None, bool]:
        return self._event.wait().__await__()


class Lease:
    """A held lock, provided by `Store.lock`.

    Attributes:
        token: A fencing token, greater than that of every earlier holder. Store it with the data that you write, and
            reject writes with a smaller token there, for example inside `update`.
        lost: Becomes truthy before any other client can acquire the lock. Test it with `if lease.lost`, or wait for the
            loss with `await lease.lost`.
    """

    def __init__(self, store: LockStore, key: str, value: Any, ttl_s: float, timeout_s: float, spare_s: float) -> None:
        self.token = 0
        self.lost = Loss()
        self._store, self._key, self._value = store, key, value
        self._ttl_s, self._timeout_s, self._spare_s = ttl_s, timeout_s, spare_s
        self._slept_s = runtime.slept_s()
        self._etag: str | None = None
        self._released = asyncio.Event()
        self.taken: asyncio.Future[KvError | None] = asyncio.get_running_loop().create_future()
        """Internal: resolves to None when the lock is acquired, or to the error that prevented it."""

    def give_back(self) -> None:
        """Start releasing the lock, without waiting. Leaving the `Store.lock` block does this for you."""
        self._released.set()

    async def keep(self) -> None:
        """Acquire the lock, renew it until it is lost or released, and then delete its key.

        The client runs this as a background task; do not call it yourself.
        """
        error: KvError = NotConnected("the client is closed: connect again")
        try:
            await self._write(self._timeout_s)
            self.token = (await self._store.add(TOKENS, 1, ttl="never")).value
            await self._write(self._timeout_s)  # fails if the key was lost in between, so a stale token is never used
            self.taken.set_result(None)
            await self._renew()
        except KvError as failure:
            error = failure
        finally:
            is_held = not self.lost
            self.lost.notify()
            if is_held:
                with suppress(KvError):  # the key will expire instead
                    await self._delete()
            if not self.taken.done():
                self.taken.set_result(error)

    async def _write(self, timeout_s: float) -> None:
        """Create or renew the key with a conditional write. The lease is measured from before the request is sent."""
        began_s, is_first, ttl_s = runtime.now_s(), self._etag is None, self._ttl_s + self._spare_s
        value = self._record()
        item = await self._store.put(self._key, value, create=is_first, etag=self._etag, ttl=ttl_s, timeout=timeout_s)
        self._etag, self.lost.at_s = item.etag, began_s + self._ttl_s

    async def _delete(self) -> None:
        try:
            await self._store.delete(self._key, etag=self._etag)
        except EtagMismatch as mismatch:
            if self._adopts(mismatch):
                await self._store.delete(self._key, etag=self._etag)

    def _record(self) -> dict[str, Any]:
        return {"token": self.token, "holder": self._value}

    def _adopts(self, mismatch: EtagMismatch) -> bool:
        """If the current item is from an earlier write of this lease whose reply was lost, adopt its ETag.

        Return whether it was adopted.
        """
        current = mismatch.current
        if not self.token or current is None or current.value != self._record():
            return False
        self._etag = current.etag
        return True

    async def _renew(self) -> None:
        """Renew the lease every third of its TTL, and sooner after a failure, until it is released or lost.

        Renewal stops after a system suspend, because the client then no longer knows the cluster time at which the key
        expires.
        """
        pause_s = self._ttl_s / 3
        while not self.lost:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._released.wait(), min(pause_s, self.lost.at_s - runtime.now_s()))
                return
            if runtime.slept_s() - self._slept_s > SLEEP_S:
                return
            try:
                await self._write(max(0.001, min(self.lost.at_s - runtime.now_s(), self._timeout_s)))
                pause_s = self._ttl_s / 3
            except EtagMismatch as mismatch:
                pause_s = 0.0
                if not self._adopts(mismatch):
                    self.lost.at_s = 0.0
            except KvError:  # not applied, or unknown, in which case the next attempt finds out
                pause_s = self._ttl_s / 30


@asynccontextmanager
async def hold(
    cluster: ConnectionPool,
    store: LockStore,
    key: str,
    value: Any,
    ttl_s: float,
    timeout_s: float,
    wait_s: float | None,
) -> AsyncIterator[Lease]:
    """Acquire a lock, waiting up to `wait_s` (None: indefinitely), and hold it for the duration of the context."""
    until_s = None if wait_s is None else cluster.loop.time() + wait_s
    while True:
        lease = Lease(store, key, value, ttl_s, timeout_s, 2 * cluster.table.max_offset_s)
        keeper = cluster.start(lease.keep())
        cluster.leases[keeper] = lease.give_back
        keeper.add_done_callback(cluster.leases.pop)
        try:
            await asyncio.wait((lease.taken,))
            error = lease.taken.result()
            if error is None:
                yield lease
                return
        finally:
            lease.give_back()
            await asyncio.wait((keeper,))
        if not isinstance(error, EtagMismatch) or (error.current is not None and error.current.expires_at is None):
            raise error  # includes a key without an expiry, which is not a lock
        await _until_free(store, key, error, until_s)


async def _until_free(store: LockStore, key: str, taken: EtagMismatch, until_s: float | None) -> None:
    """Watch the lock's key until it is absent. Raises LockNotAcquired at loop time `until_s`."""
    try:
        async with asyncio.timeout_at(until_s):
            async for item in store.watch(key):
                if item is None:
                    return
    except TimeoutError:
        held = "another client" if taken.current is None else str(taken.current.text)
        text = f"the lock {key!r:.80} in store {store.name!r} is held by {held:.200}: retry later, or increase wait"
        raise LockNotAcquired(text, taken.current) from taken
