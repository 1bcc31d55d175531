"""Aborts the clients that are still open when their event loop is closed, or when the program exits (R228).

asyncio has no hook for this, so the loop object's `close` is wrapped, once for each loop. The loop does not run again,
so the clients' locks expire. A transport closes its socket only in the loop's next iteration, so aborting needs
private details of asyncio and of uvloop. Without them, the sockets would still be closed, but with a ResourceWarning.
"""

from __future__ import annotations

import asyncio
import os
import re
import threading
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from kvclient import tasks

_CLOSING_IN_UVLOOP: Final = re.compile("unclosed resource <TCPTransport closed=False reading=False ")
_live_loops: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, bool]] = WeakKeyDictionary()
"""The loops with a wrapped `close`, and whether their clients are aborted at the interpreter's exit.

The garbage collector removes a loop before it calls any `__del__`.
"""


Abort = Callable[[], None]
"""Ends a client while its loop is stopped."""


def register(abort: Abort) -> Callable[[], object]:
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
    loop._kvclient_hooks[key := object()] = os.getpid(), abort
    return partial(loop._kvclient_hooks.pop, key, None)


def end_idle_loops() -> None:
    """End the clients of the loops that the exiting program has left open, unless a loop has unfinished tasks."""
    for loop, is_main in list(_live_loops.items()):
        if is_main and not asyncio.all_tasks(loop):
            _abort(loop)  # the loop stays open, because destructors may still need it


def _close_loop(loop: asyncio.AbstractEventLoop, close: Callable[[], None]) -> None:
    try:
        _abort(loop)
    finally:
        with _uvloop_closing_quietly():
            close()


def _on_original_close(loop: asyncio.AbstractEventLoop, close_self_pipe: Callable[[], None]) -> None:
    """Replace the first step of asyncio's own `close`, which the program may have taken before it was wrapped."""
    try:
        _abort(loop)
    finally:
        close_self_pipe()


def _due_hooks(loop: Any) -> list[Abort]:
    # A `__del__` may close a loop that is garbage, after the collector has closed its sockets and coroutines.
    if loop not in _live_loops or loop.is_running() or loop.is_closed():
        return []
    # A forked child must not close its parent's connections.
    return [hook for process, hook in list(loop._kvclient_hooks.values()) if process == os.getpid()]


def _abort(loop: Any) -> None:
    if not (hooks := _due_hooks(loop)):
        return
    loop._kvclient_hooks.clear()
    for abort in hooks:
        abort()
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
