"""One attempt to hold a lock: a key that is created conditionally with a TTL and then renewed (R81).

One background task makes all writes to the key, from acquiring to releasing it. A cancelled caller therefore cannot
leave an untracked write behind, and closing the client waits until the lock is released.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from kvclient import content as contents
from kvclient import runtime
from kvclient.errors import EtagMismatch, KvError, LockLost, client_closed
from kvclient.item import Item
from kvclient.net.routing.pool import task_failure
from kvclient.ops.locks.lock_queue import LockStore
from kvclient.ops.locks.loss import Loss
from kvclient.ops.requests.context import ClientContext
from kvclient.state.locks import RenewalTimer
from kvclient.wire.lock_keys import TOKENS

SLEEP_S: Final = 0.1
UNCONFIRMED_MAX: Final = 32
"""More than the number of renewals that can fail in a row before a key expires."""

_log = logging.getLogger(__name__)


class Holder:
    """Acquires, renews and deletes the key of a lock. The program sees it through a `Lease`."""

    def __init__(
        self, context: ClientContext, store: LockStore, key: str, value: Any, ttl_s: float, timeout_s: float, token: int
    ) -> None:
        """Start to acquire the lock. If `token` is 0, a fencing token is drawn."""
        self.context = context
        self.store = store
        self.key = key
        self.token = token
        self.loss = Loss()
        self.etag: str | None = None
        self.observer: Callable[[], None] = lambda: None
        """Called after each renewal, and before the key is released, for `kvnode.History`."""
        self.reports_loss = False
        """Whether the release ends the work under the lock without an exception, and so must not hide a loss."""
        self._value = value
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._spare_s = 2 * context.router.table.max_offset_s
        self._slept_s = runtime.slept_s()
        self.process = os.getpid()
        self._sent: deque[Any] = deque(maxlen=UNCONFIRMED_MAX)
        """Copies of the values that the key may have. There are several if the program mutates its `value`."""
        self._is_released = False
        """Whether the program has released the lock while it still held it."""
        self._timer = RenewalTimer(context.pool.stalls)
        self._extended: asyncio.Future[None] | None = None
        """Resolves when a renewal that began after `extend` has succeeded."""
        self.taken: asyncio.Future[KvError | None] = context.loop.create_future()
        """Resolves to None when the lock is acquired, or to the error if acquiring it fails."""
        self.task = context.pool.start(self._keep())
        context.locks.track(self.task, self._timer, self.give_back)

    def __str__(self) -> str:
        return f"the lock {self.key!r:.80} in store {self.store.name!r}"

    @property
    def is_in_use(self) -> bool:
        """Whether the lock is held, and the program can still release it."""
        return not self._timer.is_dropped and not self.loss._is_over

    def give_back(self) -> None:
        """Start releasing the lock, without waiting. Any thread may call this. In a forked child, it does nothing."""
        if self.process != os.getpid():
            return
        if self.taken.done() and not self._timer.is_stopped and not self.loss._is_over:
            self._is_released = True
        loop = self.context.loop
        if loop is asyncio._get_running_loop():
            self._timer.stop()
        else:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._timer.stop)

    def let_expire(self) -> None:
        """Renew the lock for the last time, because the program has dropped the objects that could release it."""
        if not self._timer.is_stopped and not self.loss._is_over:
            _log.warning(
                "the program no longer refers to %s or to its lease, so the lock expires in %g s: use it in a `with`"
                " statement, or keep the lease and call release()",
                self,
                self._ttl_s,
            )
            self._timer.drop()

    def lose(self) -> None:
        """End the lease, because a transaction has found its key gone or taken. Any thread may call this."""
        if not self.loss._is_over:
            self._note_conflict()
            self.give_back()  # tasks that await the loss would otherwise sleep until the next renewal

    def check_loss(self) -> None:
        """Raise LockLost if the work has ended under a lock that was lost, and the program does not know of that."""
        is_due, self.reports_loss = self.reports_loss, False  # a later `release` raises nothing
        if is_due and self.loss._is_over and not self._is_released and not self.loss._is_known:
            self.loss._is_known = True
            raise LockLost(
                f"{self._describe_loss()} before its release, so another holder may have run at the same time: check"
                " what the program has changed under it, and fence its writes with lease="
            )

    def left_s(self) -> float:
        """Return the time for which the lock is still held, unless it is renewed."""
        return 0.0 if self.loss._is_over else self.loss.remaining_s

    async def extend(self, ttl_s: float) -> None:
        """Raise the TTL to at least `ttl_s`, and renew the lock now. Return once it is renewed or lost."""
        self._ttl_s = max(self._ttl_s, ttl_s)
        self._extended = self.context.loop.create_future()
        self._timer.wake()
        await asyncio.wait((self._extended, self.task), timeout=ttl_s, return_when=asyncio.FIRST_COMPLETED)

    async def delete_through(self, store: LockStore) -> None:
        """Release the lock through another client, because the event loop that acquired it has been closed."""
        self.store = store
        await self._release()

    async def _keep(self) -> None:
        """Acquire the lock, renew it until it is lost or released, and then delete its key."""
        error: KvError = client_closed()
        try:
            await self._write(self._timeout_s)
            if not self.token:
                self.token = (await self.store.add(TOKENS, 1, ttl="never")).value
                await self._write(self._timeout_s)  # fails if the key was lost in between, so no stale token is used
            self.taken.set_result(None)
            await self._renew()
            if self.loss._is_over and not self._timer.is_dropped:
                self.context.pool.stalls.report(self._describe_loss())
        except KvError as failure:
            error = failure
        except Exception as unexpected:
            error = task_failure(unexpected)
            raise
        finally:
            loop = self.context.loop
            if asyncio._get_running_loop() is loop and not loop.is_closed():  # the end of a loop releases nothing
                await self._release()
                if not self.taken.done():
                    self.taken.set_result(error)

    async def _release(self) -> None:
        is_held = self.loss.remaining_s > 0
        self.loss._end()
        if not self.context.loop.is_closed():
            self.loss.notify()
        self.observer()
        if is_held:
            with suppress(KvError):  # the key will expire instead
                await self._delete()

    def _note_conflict(self) -> None:
        """End the lease, because its key is gone or has another holder."""
        if self.loss.remaining_s > 0:  # otherwise the key may have expired only after the block had ended
            self._is_released = False
        self.loss._end()
        self.loss.at_s = 0.0

    def _describe_loss(self) -> str:
        return f"{self} was lost (ttl={self._ttl_s:g})"

    async def _write(self, timeout_s: float) -> None:
        """Create or renew the lock's key with a conditional write, and set the time at which the lease expires.

        The TTL is counted from before the request is sent, so the lease never outlasts the key.
        """
        began_s = runtime.now_s()
        is_first = self.etag is None
        lease_s = self._ttl_s  # `extend` may raise it while this write is in flight
        extended = self._extended
        ttl_s = lease_s + self._spare_s
        value = {"token": self.token, "holder": self._value}
        if self.token and (not self._sent or value != self._sent[-1]):
            self._sent.append(contents.decode(contents.encode(value)))
        item = await self.store.put(
            self.key, value, create=is_first, etag=self.etag, consistency="strong", ttl=ttl_s, timeout=timeout_s
        )
        self.etag = item.etag
        self.loss.at_s = began_s + lease_s
        if extended is not None and not extended.done():
            extended.set_result(None)

    async def _delete(self) -> None:
        try:
            await self.store.delete(self.key, etag=self.etag, consistency="strong")
        except EtagMismatch as mismatch:
            if self._adopts(mismatch):
                await self.store.delete(self.key, etag=self.etag, consistency="strong")
            else:
                self._note_conflict()

    def owns(self, item: Item) -> bool:
        """Return whether this lease wrote `item`. The token alone does not show that, because restores can reuse it."""
        return bool(self.token) and item.value in self._sent

    def _adopts(self, mismatch: EtagMismatch) -> bool:
        """Return whether this lease's own earlier write caused `mismatch`, and if so, adopt the key's current ETag.

        That happens when a write was applied but its reply was lost.
        """
        current = mismatch.current
        if current is None or not self.owns(current):
            return False
        self.etag = current.etag
        return True

    async def _renew(self) -> None:
        """Renew the lease every third of its TTL, and sooner after a failure, until it is released or lost.

        If the machine has been suspended, the client no longer knows when the key expires on the cluster. It then stops
        renewing and reports the lock as lost at once. The key remains until the holder releases the lock or the lease
        expires.
        """
        pause_s = self._ttl_s / 3
        while not self.loss._is_over:
            if await self._timer.is_stopped_within(min(pause_s, self.loss.remaining_s)):
                return
            if runtime.slept_s() - self._slept_s > SLEEP_S:
                _log.warning("%s, because this machine was suspended", self._describe_loss())
                self.loss.notify()
                self.observer()
                await self._until_expired()
                return
            is_last = self._timer.is_dropped
            try:
                await self._write(max(0.001, min(self.loss.remaining_s, self._timeout_s)))
            except EtagMismatch as mismatch:
                pause_s = 0.0
                if not self._adopts(mismatch):
                    self._note_conflict()
            except KvError:  # not applied, or unknown, in which case the next attempt finds out
                pause_s = self._ttl_s / 30
            else:
                self.observer()
                if is_last:
                    await self._until_expired()
                    return
                pause_s = self._ttl_s / 3

    async def _until_expired(self) -> None:
        """Wait without renewing the lease. A release, or closing the client, still deletes the key."""
        while not self._timer.is_stopped and self.loss.remaining_s > 0:
            await self._timer.is_stopped_within(self.loss.remaining_s)
