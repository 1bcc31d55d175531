"""Defines `Lock`, the object with which a program acquires and releases a distributed lock.

The module `ops.locks.lock` implements the locking protocol.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import wraps
from typing import Any, Final, Generic, TypeVar, cast

from kvclient.errors import InvalidRequest
from kvclient.ops.locks.decorators import AsyncDecorator
from kvclient.ops.locks.lock import Lease

T = TypeVar("T")
Method = TypeVar("Method", bound=Callable[..., Any])

_REDIS_OPTIONS: Final = {
    "blocking": "use `wait=0` to try once, and catch LockNotAcquired; without `wait`, the call waits for the lock",
    "blocking_timeout": "use `wait=seconds`",
    "timeout": "use `ttl=seconds` for the lock's expiry, and `wait=seconds` to limit the wait",
}


def hints_at_options(lock: Method) -> Method:
    """Decorate `Store.lock`, so that its TypeError for an option of Redis's locks names the equivalent."""
    lock.__qualname__ = "Store.lock"  # for Python's own TypeErrors; `name_methods_after` sees only the wrapper

    @wraps(lock)
    def checked(*arguments: Any, **options: Any) -> Any:
        for name, remedy in _REDIS_OPTIONS.items():
            if name in options:
                raise TypeError(f"Store.lock() got an unexpected keyword argument {name!r}: {remedy}")
        return lock(*arguments, **options)

    return cast(Method, checked)


class Holds(Generic[T]):
    """The unreleased acquisitions of one `Lock` object, each with the task or thread that made it.

    There can be several, because a new holder can acquire the lock while an earlier one has lost its lease but has not
    yet called `release`.
    """

    def __init__(self, key: str) -> None:
        self._key = key
        self._holds: list[tuple[object, T]] = []

    def add(self, owner: object, hold: T) -> None:
        """Record an acquisition."""
        self._holds.append((owner, hold))

    def pop(self, owner: object) -> T:
        """Remove and return the latest lock acquisition by the task or thread `owner`.

        If `owner` has no acquisition, take another owner's, provided that exactly one acquisition exists. Raises
        InvalidRequest if neither case applies.
        """
        holds = list(self._holds)
        candidates = [each for each in holds if each[0] is owner][-1:] or holds
        if len(candidates) != 1:
            raise InvalidRequest(f"cannot release the lock {self._key!r:.80}: call acquire() on the same object first")
        self._holds.remove(candidates[0])
        return candidates[0][1]


class Lock(AsyncDecorator):
    """A distributed lock, from `Store.lock`. Use it in `async with`, or call `acquire` and `release`.

    Keep a reference to this object while you hold the lock. It can be used again after a release.

    As a decorator, it holds the lock during each call of an `async def`. It refuses a generator with `InvalidRequest`.
    """

    def __init__(self, key: str, hold: Callable[[], AbstractAsyncContextManager[Lease]]) -> None:
        self._hold = hold
        self._holds: Holds[AbstractAsyncContextManager[Lease]] = Holds(key)

    async def acquire(self) -> Lease:
        """Wait for the lock for as long as `wait` allows, and renew it in the background until `release`.

        Returns:
            The lease, with the fencing token.

        Raises:
            LockNotAcquired: Another client held the lock for all of `wait`.
            KvError: As for `Store.lock`.
        """
        hold = self._hold()
        lease = await hold.__aenter__()
        self._holds.add(asyncio.current_task(), hold)
        return lease

    async def release(self) -> None:
        """Release the lock. It is not an error if the lease has been lost in the meantime.

        Raises:
            InvalidRequest: The lock was not acquired through this object, or has already been released.
        """
        await self._holds.pop(asyncio.current_task()).__aexit__(None, None, None)

    async def __aenter__(self) -> Lease:
        return await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        await self.release()
