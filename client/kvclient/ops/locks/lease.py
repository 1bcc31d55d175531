"""Defines `Lease`, the program's side of one acquisition of a lock.

Only the program and its `Lock` refer to a lease. The lock is renewed for as long as they do (R228).
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Any

from kvclient.errors import KvError, NotConnected
from kvclient.ops.locks.holder import Holder
from kvclient.ops.locks.lock_queue import LockStore
from kvclient.ops.locks.ownership import Ownership


class Lease:
    """A held lock, provided by `Store.lock`. Pass it to `transact` or `atomically` to write only while it is held.

    Attributes:
        token: A fencing token, greater than that of every earlier holder. Store it with the data that you write, and
            reject writes with a smaller token there, for example inside `update`.
        lost: Becomes truthy before any other client can acquire the lock. Test it with `if lease.lost`, or wait for the
            loss with `await lease.lost`. The exception is a forward step of most nodes' clocks, which can end the lease
            before the holder is notified.
    """

    def __init__(self, holder: Holder, block: AbstractAsyncContextManager[Holder]) -> None:
        """Use `Store.lock` instead."""
        self.token = holder.token
        self.lost = holder.loss
        self._holder = holder
        self._block: AbstractAsyncContextManager[Holder] | None = block
        """The entered context that holds the lock, or None once the program has released the lease."""
        self._ownership = Ownership(holder.context, self, partial(_let_expire, holder, block))
        self._run: Callable[[Coroutine[Any, Any, None]], None] | None = None
        """For a sync client, runs a release on the background thread. It also keeps that client open."""
        self._reconnect: Callable[[], Awaitable[LockStore]] | None = None
        """For a lazy client, returns the lock's store on the running event loop."""
        self._outer_error: BaseException | None = None
        """The exception that the program was already handling when it acquired the lock."""

    def release(self) -> Any:
        """Release the lock: `await lease.release()`, or without `await` if the lease is from `kvclient.sync`.

        A second call does nothing.

        Raises:
            LockLost: The lock was lost before, and the program has not seen that in `lost`. As at the end of a block,
                this never replaces an exception that is under way, such as one that has led to a `finally` clause.
        """
        self._check_loss_unless(sys.exception())
        return self._end()

    def _check_loss_unless(self, error: BaseException | None) -> None:
        """Let the coming release report a loss, unless `error` has been raised since the lock was acquired."""
        if self._block is not None:
            self._holder.reports_loss = error is None or error is self._outer_error

    def _end(self) -> Any:
        return self._leave() if self._run is None else self._run(self._leave())

    def give_back(self) -> None:
        """Start releasing the lock, without waiting. If the event loop ends too soon after that, the lock expires."""
        self._holder.give_back()

    async def _leave(self) -> None:
        if self._holder.process != os.getpid():
            raise NotConnected(f"{self._holder} was acquired before a fork: release it in the parent process")
        block, self._block = self._block, None
        if block is None:
            return
        self._outer_error = None
        self._ownership.end()
        await block.__aexit__(None, None, None)
        if self._reconnect is not None and self._holder.context.loop.is_closed():
            with suppress(KvError):  # the key will expire instead
                await self._holder.delete_through(await self._reconnect())


def _let_expire(holder: Holder, block: AbstractAsyncContextManager[Holder]) -> None:
    async def leave_when_expired() -> None:
        await asyncio.wait((holder.task,))
        await block.__aexit__(None, None, None)

    holder.let_expire()
    with suppress(NotConnected):  # the program is closing the client, which releases the lock
        holder.context.pool.start(leave_when_expired())
