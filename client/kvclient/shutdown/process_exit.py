"""Ends the client's work on event loops when the program exits.

The clients of the program's idle loops are closed, and the locks that its closed loops still hold are released (R228).
The sync clients release the main thread's locks. Then the client's background loops are parked. The thread of a parked
loop blocks forever.

uvloop enters Python from C for each event. If a daemon thread does so after the interpreter is gone, the process dies
with a segmentation fault. A thread that is blocked on a lock is safe.

An ordinary exit handler would park the loops too early, because the program's own handlers may run later and use a
client. After CPython has called all handlers, it drops its references to them, oldest first, and then stops daemon
threads. The loops are therefore parked by a handler's destructor. A program that removes the handlers with
`atexit._clear` loses this protection.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

from kvclient import runtime
from kvclient.net.addressing import threads
from kvclient.shutdown import late_release, loop_end

RELEASE_S: Final = 2.0
"""The longest time for which the exit waits for the sync clients to release their locks. Those that remain expire."""
PARK_S: Final = 1.0
"""The longest time for which the exit waits for loops that are blocked, for example by an `update` function."""

Release = Callable[[Callable[[], None]], None]
"""Starts to release the main thread's locks on a loop. Its argument is called at the end, on any thread."""


class _Running(NamedTuple):
    process: int
    lock: Any
    """The loop's thread holds it until it is parked or has ended."""
    release: Release


_loops: Final[dict[asyncio.AbstractEventLoop, _Running]] = {}


@contextmanager
def parked_at_exit(loop: asyncio.AbstractEventLoop, release: Release = lambda on_end: on_end()) -> Iterator[None]:
    """If the program exits during the `with` block, call `release` and then park `loop`.

    The block must both run and close the loop.
    """
    running = _held_lock()
    _loops[loop] = _Running(os.getpid(), running, release)
    try:
        yield
    finally:
        del _loops[loop]
        running.release()


def _held_lock() -> Any:
    lock = threads.native("_thread", "allocate_lock")()
    lock.acquire()
    return lock


def _park(running: Any) -> None:
    never_released = _held_lock()
    running.release()
    never_released.acquire()


def _own_loops() -> dict[asyncio.AbstractEventLoop, _Running]:
    """Return the background loops of this process. A forked child also lists its parent's."""
    return {loop: running for loop, running in _loops.copy().items() if running.process == os.getpid()}


def _release_all() -> None:
    # After Ctrl-C, Python exits without waiting for its threads, which may be working under the main thread's locks.
    # `is_alive` would not do, because an interrupted `join` can mark a running thread as stopped.
    if any(not thread.daemon and thread is not threading.main_thread() for thread in threading.enumerate()):
        return
    # These are not `threads.Signal`s, whose wait would let gevent resume greenlets while their locks are released.
    pending = [(running, _held_lock()) for running in _own_loops().values()]
    for running, releasing in pending:
        running.release(releasing.release)
    until_s = runtime.monotonic_s() + RELEASE_S
    for _, releasing in pending:
        releasing.acquire(timeout=max(0.0, until_s - runtime.monotonic_s()))


def _park_all() -> None:
    own = {loop: running.lock for loop, running in _own_loops().items()}
    for loop, running in own.items():
        with suppress(RuntimeError):  # the loop has just been closed
            loop.call_soon_threadsafe(_park, running)
    until_s = runtime.monotonic_s() + PARK_S
    for running in own.values():
        running.acquire(timeout=max(0.0, until_s - runtime.monotonic_s()))


class _ExitHandler:
    """An exit handler whose destructor ends or parks all loops. Only `atexit` may hold a reference to it."""

    def __call__(self) -> None:
        # Add a newer reference, so that this object outlives the other handlers, whose destructors may use a client.
        atexit.register(lambda _: None, self)

    def __del__(self) -> None:
        # At a real exit there is no calling frame. A program that runs or clears its handlers itself may continue.
        if sys._getframe().f_back is None:
            try:
                loop_end.end_idle_loops()
                late_release.release_abandoned()
                _release_all()
            finally:  # it waits for the nodes and runs the program's callbacks, so Ctrl-C may interrupt it
                _park_all()


atexit.register(_ExitHandler())
