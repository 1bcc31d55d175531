"""Creates the client's tasks, which only their owners can cancel (R228).

A typical shutdown handler cancels everything in `asyncio.all_tasks()`, as `asyncio.run` does at its end. The `finally`
blocks of the program then still need their connections and locks. The client therefore keeps its tasks out of that
set. Ignoring the cancellation would not do, because the handler also waits for the tasks.

Code that starts such a task must keep a reference to it, and must end it. `at_loop_end` does so for a client that the
program never closes.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial, wraps
from typing import Any, Final, ParamSpec, TypeVar, cast
from weakref import WeakKeyDictionary

_CLEANUP_S: Final = 1.0
"""How long a client stays open for the tasks that are still pending when their loop is closed."""
_live_loops: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, bool]] = WeakKeyDictionary()
"""The loops with a wrapped `close`, and whether each may run at the interpreter's exit.

The garbage collector removes a loop before it calls any `__del__`.
"""

P = ParamSpec("P")
T = TypeVar("T")
Hook = Callable[[], Coroutine[Any, Any, None]]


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
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # the program has no way to cancel it


def context_manager(function: Callable[P, AsyncIterator[T]]) -> Callable[P, AbstractAsyncContextManager[T]]:
    """Like `asynccontextmanager`, except that `loop.shutdown_asyncgens` does not close the generator.

    It closes all generators at once. One that is also ended by an enclosing generator would raise RuntimeError, and a
    lock would be released before the cleanup that it protects.
    """
    return asynccontextmanager(wraps(function)(lambda *args, **options: _Unlisted(function(*args, **options))))


class _Unlisted(AsyncIterator[Any]):
    """An async generator that the event loop does not list. The loop still closes it if it is garbage collected."""

    def __init__(self, generator: Any) -> None:
        self._generator, self.athrow, self.aclose = generator, generator.athrow, generator.aclose

    def __anext__(self) -> Any:
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=None)
        try:
            return anext(self._generator)
        finally:
            sys.set_asyncgen_hooks(*hooks)


def at_loop_end(close: Hook) -> Callable[[], object]:
    """Await `close()` just before the running loop is closed. Return a function that cancels this.

    asyncio has no hook for it, so the loop object's `close` is wrapped, once for each loop.
    """
    loop: Any = asyncio.get_running_loop()
    if not hasattr(loop, "_kvclient_hooks"):
        loop._kvclient_hooks = {}
        loop.close = partial(_close_loop, loop, loop._kvclient_hooks, loop.close)
    # Another thread may still use its loop at the exit. A simulated loop, which has no hooks, cannot run by itself.
    is_main = threading.get_ident() == threading.main_thread().ident
    _live_loops[loop] = is_main and sys.get_asyncgen_hooks().firstiter is not None
    loop._kvclient_hooks[key := object()] = os.getpid(), close
    return partial(loop._kvclient_hooks.pop, key, None)


def end_idle_loops() -> None:
    """Run the hooks of the loops that the exiting program has left open. Loops with unfinished tasks are left alone."""
    for loop, may_run in list(_live_loops.items()):
        if may_run and not asyncio.all_tasks(loop):
            _close_loop(loop, cast(Any, loop)._kvclient_hooks, lambda: None)  # destructors may still need the loop


def _close_loop(loop: asyncio.AbstractEventLoop, hooks: dict[Any, tuple[int, Hook]], close: Callable[[], Any]) -> None:
    # A forked child must not release its parent's locks.
    own = [hook for process, hook in list(hooks.values()) if process == os.getpid()]
    # A `__del__` may close a loop that is garbage, after the collector has closed its sockets and coroutines.
    can_run = loop in _live_loops and not (loop.is_running() or loop.is_closed())
    try:
        if own and can_run and asyncio._get_running_loop() is None:
            _run_hooks(loop, own)
        elif own and can_run:  # a thread can run only one loop at a time
            thread = threading.Thread(target=_run_hooks, args=(loop, own), name="kvclient")
            thread.start()
            thread.join()
    finally:
        close()


def _run_hooks(loop: asyncio.AbstractEventLoop, hooks: list[Hook]) -> None:
    # The program has abandoned these tasks, so they must not resume their work when the loop runs again.
    cancelled = [task for task in asyncio.all_tasks(loop) if task.cancel()]

    async def close_clients() -> None:
        if cancelled:
            await asyncio.wait(cancelled, timeout=_CLEANUP_S)
        await asyncio.gather(*(start(hook()) for hook in hooks))

    _hide(closing := loop.create_task(close_clients()))
    closing.add_done_callback(lambda _: loop.stop())
    while not closing.done():  # a `stop` of the program may still be pending
        loop.run_forever()
