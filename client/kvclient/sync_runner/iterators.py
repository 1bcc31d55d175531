"""The blocking iterator of a watch, of a key or of a prefix (R80)."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, NoReturn, TypeVar

from kvclient.ops.watches.iterator import AsyncWatch
from kvclient.ops.watches.watch_prefix import KeyChange, PrefixWatch, end_watch, move_changes
from kvclient.sync_runner.thread import Thread

T = TypeVar("T")


class _Source(NamedTuple):
    """The async watch behind a blocking one."""

    thread: Thread
    fill: Callable[[deque[Any]], Awaitable[None]]
    """Waits for the next items, and appends them to its argument. It returns without any once the watch has ended."""
    end: Callable[[], None]
    store: object
    """The blocking store. An unreferenced client would close itself."""


class Watch(Generator[T]):
    """A watch with the methods of a generator. Unlike a generator, it continues after an exception."""

    def __init__(self, source: _Source) -> None:
        self._source: _Source | None = source
        """None once the watch is closed."""
        self._ready: deque[T] = deque()
        """The items that have arrived. Unlike a call's result, it keeps an item if a signal interrupts the caller."""

    def __reduce__(self) -> NoReturn:
        raise TypeError("cannot pickle or copy a watch: start another one")

    def send(self, value: None) -> T:
        """Return the next item."""
        while (source := self._source) is not None:
            if self._ready:
                return self._ready.popleft()
            source.thread.run(self._fill(source))
        raise StopIteration

    async def _fill(self, source: _Source) -> None:
        if not self._ready:  # an interrupted call may have filled it after the caller looked
            await source.fill(self._ready)

    def throw(self, *error: Any) -> T:
        """End the watch, and raise `error`."""
        self.close()
        return Generator.throw(self, *error)

    def close(self) -> None:
        """End the watch. A thread that is waiting in it leaves its loop.

        This neither waits nor takes a lock, because a signal handler may have interrupted that very thread.
        """
        source = self._source
        self._source = None
        if source is not None and source.thread.process == os.getpid():  # a forked child leaves its parent's loop alone
            source.end()


def key_watch[T](thread: Thread, watch: AsyncWatch[T], store: object) -> Watch[T]:
    """Return the blocking form of `watch`, which lives on `thread` and belongs to the blocking `store`."""

    async def fill(ready: deque[T]) -> None:
        with suppress(StopAsyncIteration):
            ready.append(await anext(watch))

    return Watch(_Source(thread, fill, watch.end, store))


def prefix_watch(thread: Thread, watch: PrefixWatch, store: object) -> Watch[KeyChange]:
    """Return the blocking form of `watch`, which lives on `thread` and belongs to the blocking `store`."""
    return Watch(_Source(thread, partial(move_changes, watch), partial(end_watch, watch), store))
