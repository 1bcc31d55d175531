"""`get_or_compute`: cache-aside with a lease against stampedes, as in Facebook's memcache.

A missing value is computed under a lock. Within one client, only one caller at a time tries to take that lock. A client
that finds it held watches it, and reads the value again once it is free. The client does not join the lock's queue,
because queued waiters would be woken one by one. The lock needs no fencing token, because the result is written only if
the key is still missing.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from inspect import isawaitable
from typing import NamedTuple

from kvclient.errors import EtagMismatch, InvalidRequest, LockNotAcquired
from kvclient.item import Item, V
from kvclient.ops import lock
from kvclient.options import Seconds, Ttl, parse_ttl_ms
from kvclient.store.keys import KeyCalls
from kvclient.store.leases import LeaseCalls
from kvclient.wire.lock_keys import computation_key


class Computation(NamedTuple):
    """The arguments of one `Store.get_or_compute` call."""

    key: str
    function: object
    ttl: Ttl | None
    wait: Seconds | None
    lock_ttl: Seconds
    max_age: Seconds | None
    timeout: Seconds | None


class ComputeCalls(LeaseCalls[V], KeyCalls[V]):
    """The part of `Store` that computes missing values."""

    async def get_or_compute(
        self,
        key: str,
        function: Callable[[], Awaitable[V] | V],
        *,
        ttl: Ttl | None = None,
        wait: Seconds | None = 60,
        lock_ttl: Seconds = 5,
        max_age: Seconds | None = None,
        timeout: Seconds | None = None,  # noqa: ASYNC109
    ) -> Item[V]:
        """Read `key`. If it does not exist, call `function` and store its result.

        Of the callers that miss at the same time, in any number of processes, one computes under a lock and the others
        wait for its result. If its function raises or its process dies, another caller takes over. An exception of
        `function` reaches only its own caller, and nothing is stored.

        A hit costs one `get` at the store's consistency. The result is stored strongly, and only if the key is still
        missing. Deleting the key does not cancel a computation that has begun.

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            function: An async or plain function without arguments that returns the value, as for `put`. A plain one
                runs on the event loop, so it must not block.
            ttl: Seconds until the computed value expires, or "never". None uses the store's default.
            wait: Seconds to wait for the computations of other callers. None waits indefinitely, and 0 not at all.
            lock_ttl: Seconds after which another caller takes over if this one stalls, is cut off or dies. The lock is
                renewed in the background, so `function` may take longer.
            max_age: Accept an item from this client's cache if it is at most this many seconds old. 0 bypasses the
                cache.
            timeout: Seconds allowed for each read or write of `key`. None uses the store's default.

        Returns:
            The item that was found or stored.

        Raises:
            LockNotAcquired: Other callers were computing the value for all of `wait`.
            InvalidRequest: An argument is invalid, the result cannot be stored, or the store holds CRDTs.
            KvError: A request failed, before or after `function` ran. It is safe to repeat the call.
        """
        call = Computation(key, function, ttl, wait, lock_ttl, max_age, timeout)
        if (item := await self._look_up(call)) is not None:
            return item
        async with self._item_or_turn(call) as item:
            if item is not None:
                return item
            value = function()
            return await self._put_computed(call, await value if isawaitable(value) else value)

    async def _look_up(self, call: Computation) -> Item[V] | None:
        """Validate the arguments of a `get_or_compute` call, and then read its key.

        Validation comes first, so that a wrong argument fails even when the key exists.
        """
        self._defaults.row_name(call.key)
        self._require_values("get_or_compute", call.key)
        self._lock_request(call.key, call.lock_ttl, call.wait, None)
        if call.ttl is not None:
            parse_ttl_ms(call.ttl)
        if not callable(call.function):
            kind = type(call.function).__name__
            raise InvalidRequest(f"get_or_compute takes a function, not a {kind}: pass it without calling it")
        return await self.get(call.key, max_age=call.max_age, timeout=call.timeout)

    @asynccontextmanager
    async def _item_or_turn(self, call: Computation) -> AsyncIterator[Item[V] | None]:
        """A context manager that waits until a missing key has a value, or until this caller may compute the value.

        It yields the item if another caller has computed it. Otherwise it yields None, and holds the lock for the
        computation until the block ends.
        """
        request = self._lock_request(computation_key(call.key), call.lock_ttl, call.wait, None)
        until_s = None if request.wait_s is None else self._loop.time() + request.wait_s
        name, turns = self._defaults.row_name(call.key), self._context.locks.computations
        while (turn := turns.get(name)) is not None:
            await self._wait_for_other(call, turn.wait(), until_s)
            if (item := await self._read_again(call)) is not None:
                yield item
                return
        turn = turns[name] = asyncio.Event()
        async with AsyncExitStack() as held:
            held.callback(turn.set)
            held.callback(turns.pop, name)
            item, is_holder = None, False
            while item is None and not is_holder:
                is_holder = await self._try_lock(held, request)
                if not is_holder:
                    await self._wait_for_other(call, self._until_free(request.key), until_s)
                item = await self._read_again(call)  # a new holder too, because its predecessor may have just finished
            yield item

    async def _try_lock(self, held: AsyncExitStack, request: lock.LockRequest) -> bool:
        hold = lock.hold(self._context, self._plain(), request._replace(wait_s=0.0, is_fenced=False))
        try:
            await held.enter_async_context(hold)
        except LockNotAcquired:
            return False
        return True

    async def _wait_for_other(self, call: Computation, ended: Awaitable[object], until_s: float | None) -> None:
        try:
            async with asyncio.timeout_at(until_s):
                await ended
        except TimeoutError:
            raise LockNotAcquired(
                f"another caller is still computing {call.key!r:.80} in store {self._name!r}: retry later, or"
                " increase wait"
            ) from None

    async def _until_free(self, lock_key: str) -> None:
        async for holder in self._plain().watch(lock_key):
            if holder is None:
                return

    async def _read_again(self, call: Computation) -> Item[V] | None:
        return await self.get(call.key, consistency="strong", max_age=0, timeout=call.timeout)

    async def _put_computed(self, call: Computation, value: V) -> Item[V]:
        """Store the computed `value` if the key is still missing. Return the item that the key then has."""
        try:
            return await self.put(call.key, value, create=True, ttl=call.ttl, timeout=call.timeout)
        except EtagMismatch as mismatch:
            if mismatch.current is None:
                raise
            return mismatch.current
