"""Creates the client's tasks, which only their owners can cancel (R228).

A typical shutdown handler cancels everything in `asyncio.all_tasks()`, as `asyncio.run` does at its end. The `finally`
blocks of the program then still need their connections and locks. The client therefore keeps its tasks out of that
set. Ignoring the cancellation would not do, because the handler also waits for the tasks.

Code that starts such a task must keep a reference to it, and must end it. `loop_end` does so for a client that the
program never closes.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from contextvars import Context, ContextVar
from functools import wraps
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

GRACE_S: Final = 1.0
_AWAITS_MAX: Final = 16
"""More than the number of nested blocks that await something when a task of the client ends."""
_hidden: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, WeakSet[asyncio.Task[Any]]]] = WeakKeyDictionary()
_carried: Final[list[ContextVar[Any]]] = []
"""The context variables of tracing, of recordings and of the simulator."""


def start[T](work: Coroutine[Any, Any, T], group: asyncio.TaskGroup | None = None) -> asyncio.Task[T]:
    """Run `work` in a task that `asyncio.all_tasks` does not list."""
    task = (group or asyncio.get_running_loop()).create_task(work, name="kvclient")
    hide(task)
    return task


def as_future[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Return `work` if it is a future, and otherwise run it as `start` does."""
    future = asyncio.ensure_future(work)
    if future is not work and isinstance(future, asyncio.Task):
        hide(future)
    return future


def hide(task: asyncio.Task[Any]) -> None:
    """Move `task` from asyncio's list of tasks to the client's."""
    if (hidden := _hidden.get(task.get_loop())) is None:
        hidden = _hidden[task.get_loop()] = WeakSet()
    hidden.add(task)
    asyncio._unregister_task(task)  # documented in Python's "Extending asyncio"
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # the program has no way to cancel it


async def finish(until_ended: Callable[[], Awaitable[object]]) -> None:
    """Wait for a release that runs in the background. If the caller is cancelled, wait up to `GRACE_S` more.

    `asyncio.run` cancels the remaining tasks, and closes the loop once they have ended. That would stop the release.
    """
    try:
        await until_ended()
    except asyncio.CancelledError:
        with suppress(TimeoutError):
            async with asyncio.timeout(GRACE_S):
                await until_ended()
        raise


def context_manager[**P, T](function: Callable[P, AsyncIterator[T]]) -> Callable[P, AbstractAsyncContextManager[T]]:
    """Like `asynccontextmanager`, except that only the end of the block ends the generator.

    `loop.shutdown_asyncgens` closes all generators at once. One that is also ended by an enclosing generator would
    raise RuntimeError, and a lock would be released before the cleanup that it protects. Garbage collection must not
    release a lock either.
    """
    return asynccontextmanager(wraps(function)(lambda *args, **options: _Unlisted(function(*args, **options))))


class _Unlisted(AsyncIterator[Any]):
    """An async generator that the event loop neither lists nor closes."""

    def __init__(self, generator: Any) -> None:
        self._generator = generator
        self.athrow = generator.athrow
        self.aclose = generator.aclose

    def __anext__(self) -> Any:
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=None, finalizer=lambda _: None)
        try:
            return anext(self._generator)
        finally:
            sys.set_asyncgen_hooks(*hooks)


def is_simulated() -> bool:
    """Return whether the running loop is the simulator's, which has no real sockets and cannot run by itself."""
    return hasattr(asyncio.get_running_loop(), "connects_by_name")


def carried[T](variable: ContextVar[T]) -> ContextVar[T]:
    """Let `bare_context` keep the value of `variable`, which must not refer to the program's objects. Return it."""
    _carried.append(variable)
    return variable


def bare_context() -> Context:
    """Return a context without the program's variables, for a task or callback that can outlast the current call.

    A web framework has its request in a context variable, and the request may refer to a lock, as Flask's `g` does.
    A copy of that context would keep the lock from being dropped, so it would be renewed forever (R228).
    """
    context = Context()
    for variable in _carried:
        if (value := variable.get(None)) is not None:
            context.run(variable.set, value)
    return context


async def let_others_run() -> None:
    """Suspend once, before raising an error that has needed no wait, such as that of a closed client.

    A loop that retries would otherwise freeze the event loop (R80).
    """
    await asyncio.sleep(0)


class _Unwind(BaseException):
    """Ends a task's coroutine. A `TaskGroup` would absorb CancelledError, and GeneratorExit forbids it to await."""


def unwind_all(loop: asyncio.AbstractEventLoop) -> None:
    """End the client's tasks on `loop` without running it. Their cleanup runs, but whatever it awaits fails at once.

    A task that is connecting thus closes its socket, of which the garbage collector would warn.
    """
    for task in list(_hidden.pop(loop, ())):
        if task.cancel():
            # If a destructor runs the loop again, the task fails, because its coroutine has ended.
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
            work: Any = task.get_coro()
            with suppress(_Unwind, BaseExceptionGroup, Exception):  # the cleanup may need a running loop
                for _ in range(_AWAITS_MAX):
                    work.throw(_Unwind())
