"""Distributed locks, implemented as leases: a key that is created conditionally with a TTL and then renewed (R81).

One background task makes all writes to the key, from acquiring to releasing it. A cancelled caller therefore cannot
leave an untracked write behind, and closing the client waits until the lock is released. `lock_queue` orders
the calls that have to wait.
"""

from __future__ import annotations

import asyncio
import logging
import warnings
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import suppress
from math import inf
from typing import Any, Final, NamedTuple

import msgspec

from kvclient import content as contents
from kvclient import runtime, tasks
from kvclient.errors import (
    DeadlineExceeded,
    EtagMismatch,
    KvError,
    LockNotAcquired,
    advise_without_id,
    client_closed,
)
from kvclient.item import Item
from kvclient.net.routing.pool import task_failure
from kvclient.ops.locks.lock_queue import RETRY_PAUSE_S, LockQueue, LockStore, Waiter, is_transient
from kvclient.ops.requests.context import ClientContext
from kvclient.shutdown import held_keys
from kvclient.state.locks import RenewalTimer
from kvclient.state.stalls import Stalls
from kvclient.wire.lock_keys import TOKENS as TOKENS  # noqa: PLC0414

SLEEP_S: Final = 0.1
HOLDER_READ_S: Final = 1.0
"""Time allowed for reading who holds the lock, after `wait` has passed."""

_log = logging.getLogger("kvclient.ops.lock")


class _Record(msgspec.Struct, forbid_unknown_fields=True):
    token: int
    holder: msgspec.Raw


def is_lock(item: Item) -> bool:
    """Return whether `item` has the form of a held lock: an expiry, and the value that a `Lease` writes."""
    if item.expires_at is None or not item.is_json:
        return False
    try:
        msgspec.json.decode(item.raw, type=_Record)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return False
    return True


def _describe_holder(item: Item) -> str:
    """Return the holder's `value` and fencing token, from an `item` for which `is_lock` is true."""
    record = msgspec.json.decode(item.raw, type=_Record)
    value = bytes(record.holder).decode(errors="replace")
    holder = "another caller" if value == "null" else f"{value:.200}"
    return f"{holder} (fencing token {record.token})" if record.token else holder  # a new holder has none yet


class Loss:
    """Reports whether a lock has been lost; the type of `Lease.lost`.

    It is truthy once the lock is lost, and can be tested from any thread. Awaiting it waits until the lock is lost.
    It prints as `True` or `False`.
    """

    def __init__(self) -> None:
        self.at_s = 0.0
        """When the lease expires, on the `runtime.now_s` clock."""
        self._is_over = False
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Internal: mark the lock as permanently lost and wake all waiters."""
        self._is_over = True
        self._event.set()

    @property
    def remaining_s(self) -> float:
        """Seconds until the lease expires unless it is renewed; negative once it has expired."""
        return self.at_s - runtime.now_s()

    def __bool__(self) -> bool:
        if runtime.now_s() >= self.at_s:  # a stalled process has not been notified yet
            self._is_over = True  # final, even if a renewal in flight succeeds
        return self._is_over

    def __str__(self) -> str:
        return str(bool(self))

    def __repr__(self) -> str:
        return f"<Loss: {self}>"

    def __await__(self) -> Generator[Any, None, bool]:
        return self._event.wait().__await__()


class Lease:
    """A held lock, provided by `Store.lock`. Pass it to `transact` or `atomically` to write only while it is held.

    Attributes:
        token: A fencing token, greater than that of every earlier holder. Store it with the data that you write, and
            reject writes with a smaller token there, for example inside `update`.
        lost: Becomes truthy before any other client can acquire the lock. Test it with `if lease.lost`, or wait for the
            loss with `await lease.lost`. The exception is a forward step of most nodes' clocks, which can end the lease
            before the holder is notified.
    """

    def __init__(
        self, store: LockStore, key: str, value: Any, ttl_s: float, timeout_s: float, spare_s: float, stalls: Stalls
    ) -> None:
        self.token = 0
        self.lost = Loss()
        self._store = store
        self._key = key
        self._value = value
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._spare_s = spare_s
        self._slept_s = runtime.slept_s()
        self._etag: str | None = None
        self._sent: deque[Any] = deque(maxlen=held_keys.UNCONFIRMED_MAX)
        """Copies of the values that the key may have. There are several if the program mutates its `value`."""
        self._held = held_keys.HeldKey(store.name, key, before_delete=self._expire)
        self._stalls = stalls
        self._timer = RenewalTimer(stalls)
        self._observer: Callable[[], None] = lambda: None
        """Called after each renewal, and before the key is released, for `kvnode.History`."""
        self.taken: asyncio.Future[KvError | None] = asyncio.get_running_loop().create_future()
        """Internal: a future that resolves to None when the lock is acquired, or to the error if acquiring it fails."""

    def give_back(self) -> None:
        """Start releasing the lock, without waiting. Leaving the `Store.lock` block does this for you."""
        self._timer.stop()

    async def keep(self) -> None:
        """Internal: acquire the lock, renew it until it is lost or released, and then delete its key.

        The client runs this as a background task.
        """
        error: KvError = client_closed()
        try:
            await self._write(self._timeout_s)
            if not self.token:
                self.token = (await self._store.add(TOKENS, 1, ttl="never")).value
                await self._write(self._timeout_s)  # fails if the key was lost in between, so no stale token is used
            self.taken.set_result(None)
            await self._renew()
            if self.lost:
                self._stalls.report(self._describe_loss())
        except KvError as failure:
            error = failure
        except Exception as unexpected:
            error = task_failure(unexpected)
            raise
        finally:
            loop = self.taken.get_loop()
            if asyncio._get_running_loop() is loop and not loop.is_closed():  # else it is being garbage collected
                await self._end(error)

    async def _end(self, error: KvError) -> None:
        is_held = self.lost.remaining_s > 0
        self.lost.notify()
        self._observer()
        if is_held:
            with suppress(KvError):  # the key will expire instead
                await self._delete()
        if not self.taken.done():
            self.taken.set_result(error)

    def _expire(self) -> None:
        """End the lease after its loop has ended. Other threads may still test `lost`."""
        self.lost.at_s = 0.0
        self._observer()

    def _describe_loss(self) -> str:
        return f"the lock {self._key!r:.80} in store {self._store.name!r} was lost (ttl={self._ttl_s:g})"

    async def _write(self, timeout_s: float) -> None:
        """Create or renew the lock's key with a conditional write, and set the time at which the lease expires.

        The TTL is counted from before the request is sent, so the lease never outlasts the key.
        """
        began_s = runtime.now_s()
        is_first = self._etag is None
        ttl_s = self._ttl_s + self._spare_s
        value = {"token": self.token, "holder": self._value}
        if self.token and (not self._sent or value != self._sent[-1]):
            self._sent.append(contents.decode(contents.encode(value)))
        self._held.note_sent(contents.encode(value) if self.token else None, ttl_s)
        item = await self._store.put(
            self._key, value, create=is_first, etag=self._etag, consistency="strong", ttl=ttl_s, timeout=timeout_s
        )
        self._etag = item.etag
        self.lost.at_s = began_s + self._ttl_s
        self._held.note_applied(item.etag)

    async def _delete(self) -> None:
        try:
            await self._store.delete(self._key, etag=self._etag, consistency="strong")
        except EtagMismatch as mismatch:
            if self._adopts(mismatch):
                await self._store.delete(self._key, etag=self._etag, consistency="strong")

    def _owns(self, item: Item) -> bool:
        """Return whether this lease wrote `item`. The token alone does not show that, because restores can reuse it."""
        return bool(self.token) and item.value in self._sent

    def _lose(self) -> None:
        """End the lease, because a transaction has found its key gone or taken. Call this on any event loop."""
        if self.lost:
            return
        self.lost.at_s = 0.0
        # Tasks that await the loss would otherwise sleep until the next renewal.
        if (loop := self.taken.get_loop()) is asyncio.get_running_loop():
            self.give_back()
        else:
            loop.call_soon_threadsafe(self.give_back)

    def _adopts(self, mismatch: EtagMismatch) -> bool:
        """Return whether this lease's own earlier write caused `mismatch`, and if so, adopt the key's current ETag.

        That happens when a write was applied but its reply was lost.
        """
        current = mismatch.current
        if current is None or not self._owns(current):
            return False
        self._etag = current.etag
        return True

    async def _renew(self) -> None:
        """Renew the lease every third of its TTL, and sooner after a failure, until it is released or lost.

        If the machine has been suspended, the client no longer knows when the key expires on the cluster. It then stops
        renewing and reports the lock as lost at once. The key remains until the holder releases the lock or the lease
        expires.
        """
        pause_s = self._ttl_s / 3
        while not self.lost:
            if await self._timer.is_stopped_within(min(pause_s, self.lost.remaining_s)):
                return
            if runtime.slept_s() - self._slept_s > SLEEP_S:
                _log.warning("%s, because this machine was suspended", self._describe_loss())
                self.lost.notify()
                self._observer()
                while not self._timer.is_stopped and self.lost.remaining_s > 0:
                    await self._timer.is_stopped_within(self.lost.remaining_s)
                return
            try:
                await self._write(max(0.001, min(self.lost.at_s - runtime.now_s(), self._timeout_s)))
                self._observer()
                pause_s = self._ttl_s / 3
            except EtagMismatch as mismatch:
                pause_s = 0.0
                if not self._adopts(mismatch):
                    self.lost.at_s = 0.0
            except KvError:  # not applied, or unknown, in which case the next attempt finds out
                pause_s = self._ttl_s / 30


class LockRequest(NamedTuple):
    """The validated arguments of one `Store.lock` call."""

    key: str
    value: Any
    ttl_s: float
    timeout_s: float
    wait_s: float | None
    """Seconds to wait for the lock. None waits indefinitely. 0 tries once, and bypasses the queue."""
    owner: object = None
    """The thread on whose behalf the lock is requested. None means the task that enters the context."""
    is_fenced: bool = True
    """Whether the lease gets an increasing fencing token.

    If False, the token is random and needs no stored counter. This saves two writes, and is safe in a store that evicts
    keys.
    """


@tasks.context_manager
async def hold(context: ClientContext, store: LockStore, request: LockRequest) -> AsyncIterator[Lease]:
    """Acquire a lock, and hold it for the duration of the context."""
    claim = store.name, request.key, request.owner or asyncio.current_task()
    if request.wait_s is None and not context.locks.held.get(claim, True) and not context.locks.has_warned:
        context.locks.has_warned = True  # not an error, because the caller may have handed the lock to a worker
        warnings.warn(
            f"this {'task' if request.owner is None else 'thread'} waits for the lock {request.key!r:.80} in store"
            f" {store.name!r}, which it already holds; locks are not reentrant, so this is a deadlock unless another"
            " task or thread releases the lock: pass the lease on, or set `wait`",
            stacklevel=1,  # a sync client's caller is on another thread
        )
    attempts = _Attempts(context, store, request)
    try:
        lease = await attempts.acquire()
        context.locks.held[claim] = lease.lost
        yield lease
    finally:
        if attempts.lease is not None and context.locks.held.get(claim) is attempts.lease.lost:
            del context.locks.held[claim]
        await attempts.end()


class _Attempts:
    """The attempts of one call to acquire a lock, and its place in the lock's queue."""

    def __init__(self, context: ClientContext, store: LockStore, request: LockRequest) -> None:
        self._context = context
        self._store = store
        self._request = request
        self._until_s = None if request.wait_s is None else context.loop.time() + request.wait_s
        half_time_s = inf if request.wait_s is None else context.loop.time() + request.wait_s / 2
        self._waiter = Waiter(request.ttl_s, half_time_s)
        self._queue = None if request.wait_s == 0 else LockQueue.enter(context, store, request.key, self._waiter)
        self._keeper: asyncio.Task[None] | None = None
        self.lease: Lease | None = None
        """The lease of the latest attempt."""

    async def acquire(self) -> Lease:
        """Acquire the lock, and return its lease. During an outage, keep trying until the deadline."""
        if self._queue is None:
            return await self._last_attempt()
        is_first = True
        may_be_held = False
        while True:
            try:
                if not (is_first and await self._queue.is_empty(self._waiter)):
                    async with asyncio.timeout_at(self._until_s):
                        await self._queue.wait_for_turn(self._waiter)
                        if may_be_held:
                            await self._until_free()
                return await self._attempt()
            except TimeoutError:
                break
            except EtagMismatch as mismatch:
                self._check_is_lock(mismatch)
                may_be_held = True
            except KvError as error:
                is_late = self._until_s is not None and self._context.loop.time() >= self._until_s
                if is_late or self._context.pool.is_closed or not is_transient(error):
                    raise
                await asyncio.sleep(RETRY_PAUSE_S * (0.5 + runtime.fraction()))
            is_first = False
        return await self._after_deadline(self._queue)

    async def _after_deadline(self, queue: LockQueue) -> Lease:
        """Leave the lock's queue after the caller's `wait` has expired, and make one last attempt to take the lock.

        The attempt is made only if the lock is free and has no other waiters. Without it, a call with a short `wait`
        could spend all its time discovering that earlier waiters are dead.

        Raises LockNotAcquired if the lock cannot be taken, or the error of a read if the cluster is unavailable.
        """
        queue.pass_on_place(self._waiter)
        self._leave()
        holder = None
        is_free = False
        with suppress(DeadlineExceeded, TimeoutError):
            timeout_s = min(HOLDER_READ_S, self._request.timeout_s)
            holder = await self._store.get(self._request.key, consistency="strong", max_age=0, timeout=timeout_s)
            async with asyncio.timeout(timeout_s):
                is_free = holder is None and await queue.is_abandoned()
        if not is_free:
            raise self._not_acquired(holder)
        return await self._last_attempt()

    async def _last_attempt(self) -> Lease:
        try:
            return await self._attempt()
        except EtagMismatch as mismatch:
            self._check_is_lock(mismatch)
            raise self._not_acquired(mismatch.current) from mismatch

    async def end(self) -> None:
        """Release the lock if it is held, and then leave the queue."""
        if self.lease is None or self._keeper is None or self._keeper.done():
            self._leave()
            return
        self._keeper.add_done_callback(lambda _: self._leave())  # also if the caller is cancelled again
        self.lease.give_back()
        await asyncio.wait((self._keeper,))

    async def _attempt(self) -> Lease:
        """Try once to acquire the lock. Raises EtagMismatch if it is held."""
        context = self._context
        key, value, ttl_s, timeout_s, *_ = self._request
        spare_s = 2 * context.router.table.max_offset_s
        lease = self.lease = Lease(self._store, key, value, ttl_s, timeout_s, spare_s, context.pool.stalls)
        if not self._request.is_fenced:
            lease.token = 1 + int.from_bytes(runtime.random_bytes(6))
        keeper = self._keeper = context.pool.start(lease.keep())
        context.locks.track(keeper, lease._timer)
        held_keys.track(context.pool, keeper, lease._held)
        await asyncio.wait((lease.taken,))
        if (error := lease.taken.result()) is not None:
            raise advise_without_id(error, "ask for the lock again")
        keeper.add_done_callback(lambda _: self._leave())  # a holder that has lost the lock must not block the queue
        return lease

    def _leave(self) -> None:
        if self._queue is not None:
            self._queue.leave(self._waiter)

    async def _until_free(self) -> None:
        """Watch the lock's key until it is absent, or holds something that is not a lock."""
        async for item in self._store.watch(self._request.key):
            if item is None or item.expires_at is None:
                return

    def _not_acquired(self, current: Item | None) -> LockNotAcquired:
        if current is not None and not is_lock(current):
            return LockNotAcquired(self._holds_data(), current)
        holder = "another client" if current is None else _describe_holder(current)
        lock = f"the lock {self._request.key!r:.80} in store {self._store.name!r}"
        return LockNotAcquired(f"{lock} is held by {holder}: retry later, or increase wait", current)

    def _check_is_lock(self, mismatch: EtagMismatch) -> None:
        """Raise EtagMismatch if the existing key has no TTL. Such a key is ordinary data, and is never freed."""
        if mismatch.current is not None and mismatch.current.expires_at is None:
            raise EtagMismatch(self._holds_data(), mismatch.current, mismatch.key) from None

    def _holds_data(self) -> str:
        key = self._request.key
        return (
            f"the key {key!r:.80} in store {self._store.name!r} holds data, and a lock needs a key of its own: lock"
            f" another key, such as {'locks/' + key!r:.80}"
        )
