"""Locks: a key that one client at a time has written, with an expiry that it keeps putting off (R81).

Decides: when a lock is held and when it is lost, and that it is given back whatever becomes of the caller.  Leaves to
others: who is faster (a first-write decides), and who waits how (`watching`).

One task of the client does all that changes the key, from taking it to giving it back.  So a call that is cancelled
leaves no write of which nobody knows, and the client does not close before it is given back.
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
"""The key that counts the tokens of all locks of a store."""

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
    """Whether a lock is lost: true or false, in any thread; and `await` it to be told."""

    def __init__(self) -> None:
        self.at_s = 0.0
        """By `clock.now_s`."""
        self._is_over = False
        self._is_told = asyncio.Event()

    def tell(self) -> None:
        """Tell those who wait; it stays lost."""
        self._is_over = True
        self._is_told.set()

    def __bool__(self) -> bool:
        if runtime.now_s() >= self.at_s:  # a process that stood still was told nothing
            self._is_over = True  # whatever a renewal under way may still bring
        return self._is_over

    def __await__(self) -> Generator[Any, None, bool]:
        return self._is_told.wait().__await__()


class Lease:
    """A lock that is held.  Take it from `kv.lock(key)`.

    `token` is greater than that of every holder before, for ever: store it with what you write, and refuse a smaller
    one there (`update`).  `lost` is true before anybody else can hold the lock: `if lease.lost`, `await lease.lost`.
    """

    def __init__(self, store: LockStore, key: str, value: Any, ttl_s: float, timeout_s: float, spare_s: float) -> None:
        self.token = 0
        self.lost = Loss()
        self._store, self._key, self._value = store, key, value
        self._ttl_s, self._timeout_s, self._spare_s = ttl_s, timeout_s, spare_s
        self._slept_s = runtime.slept_s()
        self._etag: str | None = None
        self._returned = asyncio.Event()
        self.taken: asyncio.Future[KvError | None] = asyncio.get_running_loop().create_future()
        """Done with None once the lock is held, else with the reason."""

    def give_back(self) -> None:
        """Let the task that keeps the lock end."""
        self._returned.set()

    async def keep(self) -> None:
        """Take the lock, renew it until it is lost or returned, and give it back."""
        error: KvError = NotConnected("the client is closed: connect again")
        try:
            await self._write(self._timeout_s)
            self.token = (await self._store.add(TOKENS, 1, ttl="never")).value
            await self._write(self._timeout_s)  # whoever has lost the key in between never uses his token
            self.taken.set_result(None)
            await self._renew()
        except KvError as failure:
            error = failure
        finally:
            is_held = not self.lost
            self.lost.tell()
            if is_held:
                with suppress(KvError):  # then it expires
                    await self._delete()
            if not self.taken.done():
                self.taken.set_result(error)

    async def _write(self, timeout_s: float) -> None:
        """Write the key over what this lease has written before.  What that gains counts from before it was sent."""
        began_s, is_first, ttl_s = runtime.now_s(), self._etag is None, self._ttl_s + self._spare_s
        value = self._mark()
        item = await self._store.put(self._key, value, create=is_first, etag=self._etag, ttl=ttl_s, timeout=timeout_s)
        self._etag, self.lost.at_s = item.etag, began_s + self._ttl_s

    async def _delete(self) -> None:
        try:
            await self._store.delete(self._key, etag=self._etag)
        except EtagMismatch as mismatch:
            if self._adopts(mismatch):
                await self._store.delete(self._key, etag=self._etag)

    def _mark(self) -> dict[str, Any]:
        return {"token": self.token, "holder": self._value}

    def _adopts(self, mismatch: EtagMismatch) -> bool:
        """Go on over what stands there if an earlier write of this lease made it, whose answer was lost."""
        current = mismatch.current
        if not self.token or current is None or current.value != self._mark():
            return False
        self._etag = current.etag
        return True

    async def _renew(self) -> None:
        """Renew the lock at a third of its time, and soon again after a refusal; return when it is returned or lost.

        Once the machine has slept it does not know the cluster's time, by which the key expires, and renews no more.
        """
        pause_s = self._ttl_s / 3
        while not self.lost:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._returned.wait(), min(pause_s, self.lost.at_s - runtime.now_s()))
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
            except KvError:  # not applied, or unknown: then the next one meets it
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
    """Hold a lock while the context lasts."""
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
            raise error  # what never expires is no lock
        await _until_free(store, key, error, until_s)


async def _until_free(store: LockStore, key: str, taken: EtagMismatch, until_s: float | None) -> None:
    """Wait until nobody holds a lock.  Raises LockNotAcquired."""
    try:
        async with asyncio.timeout_at(until_s):
            async for item in store.watch(key):
                if item is None:
                    return
    except TimeoutError:
        held = "somebody" if taken.current is None else str(taken.current.text)
        text = f"the lock {key!r:.80} in store {store.name!r} is held by {held:.200}: try again later, or wait longer"
        raise LockNotAcquired(text, taken.current) from taken
