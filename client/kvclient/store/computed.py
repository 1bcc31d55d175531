"""`get_or_compute`: cache-aside with a lease against stampedes, as in Facebook's memcache.

A missing value is computed under a lock. Within one client, only one caller at a time tries to take that lock. A client
that finds it held watches it, and reads the value again once it is free. It also watches the key, which any writer
may fill. The client does not join the lock's queue, because queued waiters would be woken one by one. The lock needs no
fencing token, because the result is written only if the key has not changed (`ops.updates.fill_lease`).
`delete_prefix` and `pop` find the computations by their locks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from inspect import isawaitable
from typing import Final, NamedTuple, cast

from kvclient import tasks
from kvclient.errors import InvalidRequest, KvError, LockNotAcquired
from kvclient.item import Item, V
from kvclient.ops.locks import lock
from kvclient.ops.locks.holder import Holder
from kvclient.ops.requests.call import StrongKeyWrite
from kvclient.ops.requests.results import new_item
from kvclient.ops.requests.retry import discard
from kvclient.ops.transactions.atomically import note_write
from kvclient.ops.updates.fill_lease import FillLease
from kvclient.ops.watches.watch import KeyWatch
from kvclient.options import Seconds, Ttl, parse_ttl_ms
from kvclient.state.locks import Turn
from kvclient.store.keys import KeyCalls
from kvclient.store.leases import LeaseCalls
from kvclient.wire.lock_keys import computation_key, is_abbreviated
from kvclient.wire.values import NO_VERSION

FAILURES_MAX: Final = 2
"""After this many computations have ended without a value, a waiter computes without the lock (R206).

With 1, a single crash or invalidation would cause a stampede.
"""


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
        timeout: Seconds | None = None,
    ) -> Item[V]:
        """Read `key`. If it does not exist, call `function` and store its result.

        If several callers find the key missing at the same time, only one of them runs its function, even if they are
        in different processes. The other callers wait for that result.

        Example:
            async def build_report():
                return {"orders": 42}

            item = await kv.get_or_compute("report:today", build_report, ttl=600)
            print(item.value)  # prints: {'orders': 42}

        Args:
            key: The key, 1 to 1,024 bytes in UTF-8.
            function: An async or plain function without arguments that returns the value, as for `put`. A plain one
                runs on the event loop, so it must not block.
            ttl: Seconds until the computed value expires, or "never". None uses the store's TTL, which is "never"
                unless configured.
            wait: Seconds to wait for the computations of other callers. None waits indefinitely, and 0 not at all.
            lock_ttl: Seconds after which another caller takes over if this one stalls, is cut off or dies. The lock is
                renewed in the background, so `function` may take longer. A caller that has lost it stores nothing.
                While a large result is sent, the lock is extended to `timeout`, but to at most 50 seconds.
            max_age: Accept an item from this client's cache if it is at most this many seconds old. 0 bypasses the
                cache.
            timeout: Seconds allowed for each read or write of `key`. None uses the store's timeout, which is 5 unless
                configured.

        Returns:
            The item that was found or stored. A result that was not stored has an empty `etag`.

        Raises:
            LockNotAcquired: Other callers were computing the value for all of `wait`.
            InvalidRequest: An argument is invalid, the result cannot be stored, or the store holds CRDTs.
            KvError: A request failed, before or after `function` ran. It is safe to repeat the call.

        The caller that computes holds a lock. If its function raises an exception or its process dies, another caller
        takes over. An exception of `function` reaches only its own caller, and nothing is stored. After two
        computations have ended without a stored result, all callers that waited for them compute concurrently.

        If the key exists, the call costs one `get` at the store's consistency level. A computed result is stored
        strongly, and only if the key is still missing. A `delete`, `pop` or `delete_prefix` of the key while `function`
        runs prevents the result from being stored, if it waits for a majority, as it does by default.
        """
        call = Computation(key, function, ttl, wait, lock_ttl, max_age, timeout)
        if (item := await self._look_up(call)) is not None:
            return item
        async with self._item_or_turn(call) as found:
            if isinstance(found, Item):
                return found
            value = function()
            return await self._put_computed(call, found, await value if isawaitable(value) else value)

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

    @tasks.context_manager
    async def _item_or_turn(self, call: Computation) -> AsyncIterator[Item[V] | FillLease]:
        """A context manager that waits until a missing key has a value, or until this caller may compute the value.

        It yields the item if another caller has computed it. Otherwise it yields the `FillLease` that stores the
        result, and holds the lock, if it has taken it, until the block ends.
        """
        holder = call.key if is_abbreviated(call.key) else None  # `delete_prefix` needs the whole key
        request = self._lock_request(computation_key(call.key), call.lock_ttl, call.wait, holder)
        until_s = None if request.wait_s is None else self._loop.time() + request.wait_s
        name = self._defaults.row_name(call.key)
        turns = self._context.locks.computations
        failures = 0
        while True:
            turn = turns.get(name) or Turn()
            async with AsyncExitStack() as held:
                found: Item[V] | FillLease | None
                if failures == FAILURES_MAX:
                    found = await self._begin_computing(held, call, None)
                elif name in turns:
                    found = await self._wait_for_other(call, turn, until_s)
                else:
                    turns[name] = turn
                    held.callback(self._end_turn, call, turn)
                    found = await self._take_turn(held, turn, call, request, until_s)
                if found is not None:
                    yield found
                    return
            failures += turn.saw_computation

    async def _take_turn(
        self, held: AsyncExitStack, turn: Turn, call: Computation, request: lock.LockRequest, until_s: float | None
    ) -> Item[V] | FillLease | None:
        """Take the lock and begin to compute, or wait for its holder and read the key."""
        hold = lock.hold(self._context, self._plain(), request._replace(wait_s=0.0, is_fenced=False))
        try:
            own = await held.enter_async_context(hold)
        except LockNotAcquired as refusal:
            holder = refusal.current
        else:
            turn.saw_computation = True
            return await self._begin_computing(held, call, own)
        item = await self._wait_for_other(call, turn, until_s, self._until_released(request.key, holder))
        if item is None:  # the watch may have been outdated
            current = await self._plain().get(request.key, consistency="strong", max_age=0, timeout=request.timeout_s)
            turn.saw_computation = not _is_same_holder(holder, current)
        return item

    async def _begin_computing(
        self, held: AsyncExitStack, call: Computation, holder: Holder | None
    ) -> Item[V] | FillLease:
        name = self._defaults.row_name(call.key)
        timeout_s = self._defaults.timeout(call.timeout)
        fill_lease = FillLease(self._context, self._seen, name, timeout_s, holder)
        await held.enter_async_context(fill_lease.observed())
        item = await self._read_again(call)  # another caller may have just finished
        if (observer := self._context.hook.observer) is not None:
            fill_lease.record = observer.computation()
        return fill_lease if item is None else item

    def _end_turn(self, call: Computation, turn: Turn) -> None:
        if not turn.ended.is_set():
            del self._context.locks.computations[self._defaults.row_name(call.key)]
            turn.ended.set()
            if turn.watch is not None:
                turn.watch.cancel()

    async def _wait_for_other(
        self, call: Computation, turn: Turn, until_s: float | None, *events: Awaitable[object]
    ) -> Item[V] | None:
        """Wait for the end of `turn` or for one of `events`, and then read the key.

        Raises LockNotAcquired if the key is still missing at `until_s`.
        """
        waits = [tasks.as_future(event) for event in (turn.ended.wait(), *events)]
        try:
            if turn.watch is None and not turn.ended.is_set():
                turn.watch = self._pool.start(self._end_when_written(call, turn))
            left_s = None if until_s is None else until_s - self._loop.time()
            done, _ = await asyncio.wait(waits, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                discard(wait)
        for wait in done:
            wait.result()
        if (item := await self._read_again(call)) is None and not done:
            raise LockNotAcquired(
                f"another caller is still computing {call.key!r:.80} in store {self._name!r}: retry later, or"
                " increase wait"
            )
        return item

    async def _end_when_written(self, call: Computation, turn: Turn) -> None:
        name = self._defaults.row_name(call.key)
        timeout_s = self._defaults.timeout(call.timeout)
        watch = KeyWatch(self._context, self._seen.note, call.key, name, timeout_s, wait_for_cluster=True)
        with suppress(KvError):  # each waiter gets a lasting error from its own read
            async for item in watch.states():
                if item is not None:
                    self._end_turn(call, turn)
                    return

    async def _until_released(self, lock_key: str, holder: Item | None) -> None:
        async for current in self._plain().watch(lock_key):
            if not _is_same_holder(holder, current):
                return

    async def _read_again(self, call: Computation) -> Item[V] | None:
        """Read the key strongly. If it exists, remove the earlier miss from the client's cache."""
        item = await self.get(call.key, consistency="strong", max_age=0, timeout=call.timeout)
        if item is not None:
            self._context.cache.discard(self._defaults.row_name(call.key))
        return item

    async def _put_computed(self, call: Computation, fill_lease: FillLease, value: V) -> Item[V]:
        """Store the computed `value` unless the key has changed. Return the key's item, or else one for `value`."""
        key = call.key
        put = self._defaults.put(
            key,
            value,
            etag=None,
            create=True,
            consistency="strong",
            concurrency=None,
            r=None,
            w=None,
            ttl=call.ttl,
            timeout=call.timeout,
            exactly_once=None,
            operation_id=None,
        )
        create = cast(StrongKeyWrite, put).change
        with self._span("put", key, create=True):
            fill = partial(fill_lease.fill, key, create, put.deadline_s - put.began_s)
            item = await (fill() if fill_lease.record is None else fill_lease.record(create, fill))
        if item is not None:
            self._context.cache.discard(create.name)  # a cached miss may have a purged tombstone's greater version
            note_write(self._context, create.name)
            return self._present(item)
        current = await self._read_again(call)
        return self._present(new_item(key, NO_VERSION, create.content, (0, 0), None)) if current is None else current


def _is_same_holder(one: Item | None, other: Item | None) -> bool:
    """Return whether two states of a lock's key have the same token. A renewal changes only the ETag and the expiry."""
    return one is not None and other is not None and one.raw == other.raw
