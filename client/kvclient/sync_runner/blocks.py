"""Enters and leaves the blocks of locks, `keep_alive` and `get_or_compute` for a blocking caller.

None of this is a generator, because garbage collection would leave a generator's block, and so release its lock (R228).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Final

from kvclient.errors import KvError, LockLost
from kvclient.ops.locks.lease import Lease
from kvclient.store import Store
from kvclient.sync_runner.thread import Thread

CLEANUP_S: Final = 2.0
"""How long an interrupted caller waits for its release, or to leave the lock's queue. Its process may end next."""

Find = Callable[[], tuple[Thread, Store]]
"""Returns this process's thread and async store. A reference to it keeps the client open."""


def acquire(find: Find, take: Callable[[Store], Coroutine[Any, Any, Lease]]) -> Lease:
    """Acquire a lock, and return a lease whose `release` blocks."""
    thread, store = find()
    taken: list[Lease] = []

    async def take_and_note() -> None:
        taken.append(await take(store))

    try:
        thread.run(take_and_note(), has_effect=True, cleanup_s=CLEANUP_S)
    except BaseException:
        while taken:  # the caller was interrupted just as it got the lock
            taken.pop().give_back()
        raise
    lease = taken.pop()
    holder = lease._holder

    def run_release(work: Coroutine[Any, Any, None], _keeps_client_open: Find = find) -> None:
        try:
            _leave(thread, work)
        except BaseException:
            holder.give_back()  # the work may have been cancelled before it began
            raise
        holder.check_loss()  # a closed client has not run the work

    lease._run = run_release
    return lease


def end_block(lease: Lease, kind: type[BaseException] | None) -> None:
    """Release a lock at the end of its block. `kind` is the type of the exception that is under way, if any."""
    if kind is None:
        lease._holder.reports_loss = True
        lease._end()
    else:
        # The error would hide the program's own. The collector may also close a generator on the client's thread.
        with suppress(KvError):
            lease._end()


class Block[T]:
    """A blocking form of the async context manager that `make` returns for a store."""

    def __init__(self, find: Find, make: Callable[[Store], AbstractAsyncContextManager[T]]) -> None:
        self._find = find
        self._make = make
        self._entered: list[tuple[Thread, AbstractAsyncContextManager[T]]] = []

    def __enter__(self) -> T:
        thread, store = self._find()
        blocks: list[AbstractAsyncContextManager[T]] = []

        async def enter() -> T:
            result = await (block := self._make(store)).__aenter__()
            blocks.append(block)
            return result

        try:
            result = thread.run(enter(), has_effect=True, cleanup_s=CLEANUP_S)
        except BaseException:
            if blocks:  # the caller was interrupted just as it entered the block
                with suppress(KvError):
                    _leave(thread, _exit(blocks.pop()))
            raise
        self._entered.append((thread, blocks.pop()))
        return result

    def __exit__(self, kind: type[BaseException] | None = None, *_: object) -> None:
        thread, block = self._entered.pop()
        try:
            _leave(thread, _exit(block))
        except KvError:
            if kind is None:  # as in `end_block`
                raise


async def _exit(block: AbstractAsyncContextManager[Any]) -> None:
    await block.__aexit__(None, None, None)


def _leave(thread: Thread, work: Coroutine[Any, Any, None]) -> None:
    """Run a release. It is not an error if the client has been closed, or has stopped with the interpreter."""
    try:
        thread.run(work, has_effect=True, cleanup_s=CLEANUP_S)
    except LockLost:
        raise
    except KvError:
        if not (thread.is_stopped or sys.is_finalizing()) or thread.process != os.getpid():
            raise
