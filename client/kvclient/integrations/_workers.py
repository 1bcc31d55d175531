"""The pool of threads that runs the backends' async calls.

The event loop's default pool is so small that calls would queue behind others that are timing out. No other
`ThreadPoolExecutor` would do either: once the main thread has returned, that class accepts no work and cannot even be
imported, although the program may go on in other threads.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextvars import copy_context
from functools import cache, partial
from typing import Any, Final, TypeVar

from kvclient import recording, sync

THREADS_MAX: Final = 256
"""The number of async calls that run at once. Further calls wait for a thread."""

T = TypeVar("T")


async def to_thread[**P, T](kv: sync.Store, function: Callable[P, T], /, *arguments: P.args, **options: P.kwargs) -> T:
    """Run a blocking function that uses the client `kv` in the backends' pool of threads."""
    thread = kv._shared.connected()
    context = recording.context_before_connecting() if thread is None else thread.recorded_context()
    run = (copy_context() if context is None else context).run
    work = partial(function, *arguments, **options)
    return await asyncio.wrap_future(_workers(os.getpid()).submit(lambda: run(work)))


class _Workers:
    """Daemon threads, which start on demand."""

    def __init__(self) -> None:
        self._jobs: queue.Queue[tuple[Future[Any], Callable[[], Any]]] = queue.Queue()
        self.unfinished: set[Future[Any]] = set()
        self._lock = threading.Lock()
        self._threads = 0

    def submit(self, work: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            if self._threads <= len(self.unfinished) and self._threads < THREADS_MAX:
                threading.Thread(target=self._serve, name="kvclient-backend", daemon=True).start()
                self._threads += 1
            self.unfinished.add(future)
            future.add_done_callback(self.unfinished.discard)
            self._jobs.put((future, work))
        return future

    def _serve(self) -> None:
        while True:
            _run(*self._jobs.get())


def _run[T](future: Future[T], work: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:  # including SystemExit, which belongs to the caller
            future.set_exception(error)


@cache
def _workers(process: int) -> _Workers:
    """Return the pool of a process. A forked child does not have its parent's threads."""
    return _Workers()


@atexit.register
def _finish_calls() -> None:
    """Wait for the calls in progress. The exit would stop their daemon threads, perhaps between two writes."""
    wait(_workers(os.getpid()).unfinished.copy())
