"""Ends the client's work on event loops when the program exits.

The clients of the program's idle loops are aborted, and the sync clients leave the queues of locks. No lock is released
(R228). Then the client's background loops are parked. The thread of a parked loop blocks forever.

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
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

from kvclient import runtime, tasks
from kvclient.net.addressing import threads
from kvclient.shutdown import loop_end

LEAVE_S: Final = 2.0
"""The longest time for which the exit waits for the sync clients to leave their queues. Remaining places expire."""
PARK_S: Final = 1.0
"""The longest time for which the exit waits for loops that are blocked, for example by an `update` function."""

ExitWork = Callable[[], Coroutine[Any, Any, None] | None]
"""Returns what a loop should do before it is parked, if anything."""


class _Running(NamedTuple):
    process: int
    lock: Any
    """The loop's thread holds it until it is parked or has ended."""
    exit_work: ExitWork


_loops: Final[dict[asyncio.AbstractEventLoop, _Running]] = {}


@contextmanager
def parked_at_exit(loop: asyncio.AbstractEventLoop, exit_work: ExitWork = lambda: None) -> Iterator[None]:
    """If the program exits during the `with` block, run `exit_work` on `loop` and then park it.

    The block must both run and close the loop.
    """
    running = _held_lock()
    _loops[loop] = _Running(os.getpid(), running, exit_work)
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


def _finish_all() -> None:
    pending = []
    for loop, running in _own_loops().items():
        if (work := running.exit_work()) is not None:
            # This is no `threads.Signal`, whose wait would let gevent resume the program's greenlets.
            working = _held_lock()
            try:
                loop.call_soon_threadsafe(_start, work, working)
            except RuntimeError:  # the loop has just been closed
                work.close()
            else:
                pending.append(working)
    until_s = runtime.monotonic_s() + LEAVE_S
    for working in pending:
        working.acquire(timeout=max(0.0, until_s - runtime.monotonic_s()))


def _start(work: Coroutine[Any, Any, None], working: Any) -> None:
    tasks.start(work).add_done_callback(lambda _: working.release())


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
                _finish_all()
            finally:  # it waits for the nodes, so Ctrl-C may interrupt it
                _park_all()


def register() -> None:
    """Register the exit handler. `kvclient` calls this once, when it is imported."""
    atexit.register(_ExitHandler())
