"""Bounded concurrent execution of per-key calls, for `get_many` and `put_many`.

A batch runs on a fixed number of worker tasks. A call that fails with Overloaded is retried after another call of the
same batch finishes, so a batch of any size slows down to what the cluster can handle.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable
from typing import Generic, TypeVar

from kvclient.errors import InvalidRequest, KvError, Overloaded

IN_FLIGHT_MAX = 128

Key = TypeVar("Key", bound=Hashable)
Result = TypeVar("Result")


def unique_keys(keys: Iterable[Key]) -> list[Key]:
    """Return the keys without duplicates. Raises InvalidRequest if `keys` is a single string."""
    if isinstance(keys, str | bytes):
        raise InvalidRequest(f"expected several keys, not {keys!r:.80}: pass a list, or call get()")
    return list(dict.fromkeys(keys))


async def each(
    keys: Iterable[Key], one: Callable[[Key], Awaitable[Result]], in_flight_max: int = IN_FLIGHT_MAX
) -> dict[Key, Result | KvError]:
    """Call `one` for each key, and return each result or KvError in the order of `keys`.

    The keys must be distinct. At most `in_flight_max` calls run at once, and never more than `IN_FLIGHT_MAX`.
    """
    batch = _Batch(list(keys), one)
    async with asyncio.TaskGroup() as group:
        for _ in range(min(in_flight_max, IN_FLIGHT_MAX, len(batch.keys))):
            group.create_task(batch.work())
    return {key: batch.results[key] for key in batch.keys}


class _Batch(Generic[Key, Result]):
    def __init__(self, keys: list[Key], one: Callable[[Key], Awaitable[Result]]) -> None:
        self.keys = keys
        self.results: dict[Key, Result | KvError] = {}
        self._one = one
        self._todo = iter(keys)
        self._workers = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def work(self) -> None:
        """Process keys until none are left."""
        self._workers += 1
        for key in self._todo:
            while not await self._is_done(key):
                await self._progress()
            self._wake()
        self._workers -= 1
        self._wake()

    async def _is_done(self, key: Key) -> bool:
        """Run the call for one key. Return False if it raised Overloaded and can be retried when another call ends."""
        try:
            self.results[key] = await self._one(key)
        except Overloaded as error:
            self.results[key] = error
            return len(self._waiting) + 1 >= self._workers
        except KvError as error:
            self.results[key] = error
        return True

    async def _progress(self) -> None:
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        await waiter

    def _wake(self) -> None:
        while self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
