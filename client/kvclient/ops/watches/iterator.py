"""The iterator of an async watch: it has the methods of an async generator, without two of its limits (R80).

An exception or a cancellation ends a generator, so a second loop over it would end at once, and without an error. And a
generator refuses `aclose` while a task waits in it, which is nearly always for a watch.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, TypeVar

from kvclient.tasks import let_others_run

T = TypeVar("T")


class AsyncWatch(AsyncGenerator[T]):
    """Yields the results of the callback `step`, which keeps the watch's progress, until the watch is closed."""

    def __init__(self, step: Callable[[], Awaitable[T]]) -> None:
        self._step: Callable[[], Awaitable[T]] | None = step
        """None once the watch is closed."""
        self._interrupt: Callable[[], None] | None = None
        """Wakes the task that is waiting in `step`, from any thread. None if no task is waiting."""

    def __reduce__(self) -> NoReturn:
        raise TypeError("cannot pickle or copy a watch: start another one")

    async def asend(self, value: None) -> T:
        """Return the next item."""
        try:
            return await self._next()
        except StopAsyncIteration:
            raise
        except Exception:
            await let_others_run()
            raise

    async def _next(self) -> T:
        if self._interrupt is not None:
            raise RuntimeError("this watch is already running in another task")
        scope = asyncio.timeout(None)
        try:
            async with scope:
                # This comes before the check, so that a thread that closes the watch meanwhile finds it.
                self._interrupt = partial(call_on, asyncio.get_running_loop(), partial(_expire, scope))
                if (step := self._step) is not None:
                    item = await step()
                    if self._step is not None:
                        return item
        except TimeoutError:
            if not scope.expired():
                raise
        finally:
            self._interrupt = None
        raise StopAsyncIteration

    async def athrow(self, *error: Any) -> T:
        """End the watch, and raise `error`."""
        await self.aclose()
        return await AsyncGenerator.athrow(self, *error)

    async def aclose(self) -> None:
        """End the watch. A task that is waiting in it leaves its loop."""
        self.end()

    def end(self) -> None:
        """Do what `aclose` does, from any thread or signal handler."""
        self._step = None
        if (interrupt := self._interrupt) is not None:
            interrupt()


def call_on(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    """Call `callback` on the thread of `loop`: at once if this is that thread, and never if the loop is closed."""
    try:
        is_here = asyncio.get_running_loop() is loop
    except RuntimeError:
        is_here = False
    if is_here:
        callback()
    else:
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(callback)


def _expire(scope: asyncio.Timeout) -> None:
    with suppress(RuntimeError):  # the task has left the scope, or was already interrupted
        scope.reschedule(0)
