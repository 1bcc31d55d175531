"""Creates the client's tasks, which only their owners can cancel (R228).

A typical shutdown handler cancels everything in `asyncio.all_tasks()`, as `asyncio.run` does at its end. The `finally`
blocks of the program then still need their connections and locks. The client therefore keeps its tasks out of that
set. Ignoring the cancellation would not do, because the handler also waits for the tasks.

Code that starts such a task must keep a reference to it, and must end it. `AtLoopEnd` does so for a client that the
program never closes.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar

GENERATORS_S: Final = 30.0
"""The longest time for which a client stays open for the program's async generators when the loop shuts down."""

T = TypeVar("T")


def start(work: Coroutine[Any, Any, T], group: asyncio.TaskGroup | None = None) -> asyncio.Task[T]:
    """Run `work` in a task that `asyncio.all_tasks` does not list."""
    task = (group or asyncio.get_running_loop()).create_task(work, name="kvclient")
    _hide(task)
    return task


def as_future(work: Awaitable[T]) -> asyncio.Future[T]:
    """Return `work` if it is a future, and otherwise run it as `start` does."""
    future = asyncio.ensure_future(work)
    if future is not work and isinstance(future, asyncio.Task):
        _hide(future)
    return future


def _hide(task: asyncio.Task[Any]) -> None:
    asyncio._unregister_task(task)  # documented in Python's "Extending asyncio"
    _allow_dropping(task)


def _allow_dropping(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging `task` if the program closes the loop without having had a chance to cancel it."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]


class AtLoopEnd:
    """Awaits `close()` when the running loop is shut down, unless `cancel` is called first.

    asyncio has no hook for this. `asyncio.run` and its equivalents cancel all tasks, and then close all async
    generators. A program may take either step alone and continue, so this waits for both: the cancellation of an
    ordinary task starts a generator, and closing that generator calls `close`.
    """

    def __init__(self, close: Callable[[], Awaitable[None]]) -> None:
        self._close = close
        self._task: asyncio.Task[object] | None = None
        self._generator: AsyncGenerator[None, None] | None = None
        if sys.get_asyncgen_hooks().firstiter is not None:  # the simulator's loop never closes generators
            self._task = asyncio.create_task(asyncio.Event().wait(), name="kvclient")
            self._task.add_done_callback(self._on_cancelled)
            _allow_dropping(self._task)

    def cancel(self) -> None:
        """Stop waiting for the end of the loop."""
        task, self._task = self._task, None
        generator, self._generator = self._generator, None
        if task is not None:
            task.cancel()
        if generator is not None:
            _advance(generator)

    def _on_cancelled(self, _: object) -> None:
        if self._task is not None:  # otherwise `cancel` did it, and not the program
            self._generator = self._until_closed()
            _advance(self._generator)

    async def _until_closed(self) -> AsyncGenerator[None, None]:
        try:
            yield
        except GeneratorExit:
            self._generator = None
            await _wait_for_other_generators()
            await self._close()


def _advance(generator: AsyncGenerator[None, None]) -> None:
    """Run `generator` to its next `yield` or to its end. It must await nothing on the way."""
    with suppress(StopIteration, StopAsyncIteration):
        generator.asend(None).send(None)


async def _wait_for_other_generators() -> None:
    """Wait for the async generators that the loop is closing, because their `finally` blocks may use a client."""
    await asyncio.sleep(0)  # asyncio lists an eager task anew when it first suspends, which would undo `_hide`
    if (own := asyncio.current_task()) is not None:
        _hide(own)  # otherwise clients would wait for themselves and for each other
    await asyncio.sleep(0)  # lets the other clients get this far
    closing = [task for task in asyncio.all_tasks() if type(task.get_coro()).__name__ == "async_generator_athrow"]
    if closing:
        await asyncio.wait(closing, timeout=GENERATORS_S)
