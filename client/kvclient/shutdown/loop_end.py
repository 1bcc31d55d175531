"""Closes the clients that are still open when their event loop is closed, or when the program exits (R228).

asyncio has no hook for this, so the loop object's `close` is wrapped, once for each loop.

Running the loop again would also run the timers and tasks that the program has abandoned. That happens only if a client
has something to release. Otherwise the clients are aborted. A transport closes its socket only in the loop's next
iteration, so aborting needs private details of asyncio and of uvloop. Without them, the sockets would still be
closed, but with a ResourceWarning.
"""

from __future__ import annotations

import asyncio
import os
import re
import threading
import warnings
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from kvclient import tasks

_CLEANUP_S: Final = 1.0
"""How long a client stays open for the tasks that are still pending when their loop is closed."""
_CLOSING_IN_UVLOOP: Final = re.compile("unclosed resource <TCPTransport closed=False reading=False ")
_live_loops: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, bool]] = WeakKeyDictionary()
"""The loops with a wrapped `close`, and whether each may run at the interpreter's exit.

The garbage collector removes a loop before it calls any `__del__`.
"""


class Hook(NamedTuple):
    """The two ways to end a client: `close` runs on the loop, and `abort` is called while the loop is stopped."""

    close: Callable[[], Coroutine[Any, Any, None]]
    abort: Callable[[], None]
    needs_loop: Callable[[], bool] = lambda: False


def register(hook: Hook) -> Callable[[], object]:
    """End a client just before the running loop is closed. Return a function that cancels this."""
    loop: Any = asyncio.get_running_loop()
    if not hasattr(loop, "_kvclient_hooks"):
        loop._kvclient_hooks = {}
        loop.close = partial(_close_loop, loop, loop.close)
        if hasattr(loop, "_close_self_pipe"):
            loop._close_self_pipe = partial(_on_original_close, loop, loop._close_self_pipe)
    # Another thread may still use its loop at the exit.
    is_main = threading.get_ident() == threading.main_thread().ident
    _live_loops[loop] = is_main and not tasks.is_simulated()
    loop._kvclient_hooks[key := object()] = os.getpid(), hook
    return partial(loop._kvclient_hooks.pop, key, None)


def end_idle_loops() -> None:
    """End the clients of the loops that the exiting program has left open, unless a loop has unfinished tasks."""
    for loop, may_run in list(_live_loops.items()):
        if may_run and not asyncio.all_tasks(loop):
            _end_clients(loop, _due_hooks(loop))  # the loop stays open, because destructors may still need it


def _close_loop(loop: asyncio.AbstractEventLoop, close: Callable[[], None]) -> None:
    try:
        if hooks := _due_hooks(loop):
            _end_clients(loop, hooks)
    finally:
        with _uvloop_closing_quietly():
            close()


def _on_original_close(loop: asyncio.AbstractEventLoop, close_self_pipe: Callable[[], None]) -> None:
    """Replace the first step of asyncio's own `close`, which the program may have taken before it was wrapped.

    Such a loop never runs again. The module `late_release` releases its locks.
    """
    try:
        _abort(loop, _due_hooks(loop))
    finally:
        close_self_pipe()


def _due_hooks(loop: Any) -> list[Hook]:
    # A `__del__` may close a loop that is garbage, after the collector has closed its sockets and coroutines.
    if loop not in _live_loops or loop.is_running() or loop.is_closed():
        return []
    # A forked child must not release its parent's locks.
    return [hook for process, hook in list(loop._kvclient_hooks.values()) if process == os.getpid()]


def _end_clients(loop: asyncio.AbstractEventLoop, hooks: list[Hook]) -> None:
    if not any(hook.needs_loop() for hook in hooks):
        _abort(loop, hooks)
    elif asyncio._get_running_loop() is None:
        _run_hooks(loop, hooks)
    else:  # a thread can run only one loop at a time
        thread = threading.Thread(target=_run_hooks, args=(loop, hooks), name="kvclient")
        thread.start()
        thread.join()


def _abort(loop: Any, hooks: list[Hook]) -> None:
    if not hooks:
        return
    loop._kvclient_hooks.clear()
    for hook in hooks:
        hook.abort()
    tasks.unwind_all(loop)
    for handle in list(getattr(loop, "_ready", ())):
        if _closes_own_socket(handle._callback):
            handle._run()
            handle.cancel()


def _closes_own_socket(callback: Any) -> bool:
    """Return whether `callback` is the last step in closing an asyncio transport of the client."""
    if getattr(callback, "__qualname__", "").endswith("Transport._call_connection_lost"):
        return type(callback.__self__.get_protocol()).__module__.startswith("kvclient.")
    return False


@contextmanager
def _uvloop_closing_quietly() -> Iterator[None]:
    """Keep uvloop from warning of the aborted transports, whose sockets it closes together with the loop."""
    # `warnings.catch_warnings` would undo what other threads do to the filters meanwhile.
    filters: Any = warnings.filters
    entry = "ignore", _CLOSING_IN_UVLOOP, ResourceWarning, None, 0
    filters.insert(0, entry)
    try:
        yield
    finally:
        with suppress(ValueError):  # another thread has reset the filters
            filters.remove(entry)


def _run_hooks(loop: asyncio.AbstractEventLoop, hooks: list[Hook]) -> None:
    # The program has abandoned these tasks, so they must not resume their work when the loop runs again.
    cancelled = [task for task in asyncio.all_tasks(loop) if task.cancel()]

    async def close_clients() -> None:
        if cancelled:
            await asyncio.wait(cancelled, timeout=_CLEANUP_S)
        await asyncio.gather(*(tasks.start(hook.close()) for hook in hooks))

    tasks.hide(closing := loop.create_task(close_clients()))
    closing.add_done_callback(lambda _: loop.stop())
    while not closing.done():  # a `stop` of the program may still be pending
        loop.run_forever()
