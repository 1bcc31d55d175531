"""Runs the async client for `kvclient.sync` on an event loop in a background thread, one per process.

- Timeouts are enforced on the loop, so the caller keeps waiting as long as the loop is responsive. It gives up only if
  the loop is blocked or gone for `HELD_S` after the call's timeout.
- After `os.fork`, the child has the parent's client but not its thread, so it starts its own thread and connections on
  its first call, to any node that the parent knew. It leaves the inherited sockets, operation ids and shared poller
  untouched, because the parent still uses them.
- Closing a client fails the calls in flight. An unreferenced client closes itself, and no client keeps the process
  alive.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import copy
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from kvclient.client import Connecting, Kv
from kvclient.errors import ConfigError, DeadlineExceeded, InvalidRequest, NotConnected, OutcomeUnknown

DEFAULT_WAIT_S: Final = 5.0
HELD_S: Final = 1.0
CLOSE_S: Final = 5.0

T = TypeVar("T")


class Thread:
    """A background thread with an event loop and a connected async client."""

    def __init__(self, connecting: Connecting) -> None:
        _check_threads()
        self._process = os.getpid()
        self._loop = _new_loop()
        self._lock = threading.Lock()
        self._is_stopped = False
        self._thread = threading.Thread(target=self._serve, name="kvclient", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:  # too many threads, or the interpreter is shutting down
            self._loop.close()
            raise NotConnected(f"cannot start the client's background thread: {error}") from error

        async def connected() -> Kv:
            return await connecting

        self.kv: Kv
        try:
            self.kv = self.run(connected())
        except BaseException:
            self.stop()
            raise

    def run(self, work: Coroutine[Any, Any, T], timeout: object = None, *, has_effect: bool = False) -> T:
        """Run `work` on the loop and return its result. Interrupting the caller cancels the work.

        `timeout` is the time within which `work` should end by itself. If the loop is unresponsive after that, this
        raises OutcomeUnknown if `has_effect` is set, and DeadlineExceeded otherwise.
        """
        try:
            self._check_caller()
            with self._lock:
                if self._is_stopped:
                    raise NotConnected("the client is closed: connect again")
                future = asyncio.run_coroutine_threadsafe(work, self._loop)
        except BaseException:
            work.close()
            raise
        try:
            return self._wait(future, timeout, has_effect=has_effect)
        except concurrent.futures.CancelledError as error:
            raise OutcomeUnknown("the client was closed during the call, which may or may not be applied") from error
        except BaseException:
            future.cancel()
            raise

    def call(self, function: Callable[[], T]) -> T:
        """Run a plain function on the loop's thread and return its result."""

        async def called() -> T:
            return function()

        return self.run(called())

    def stop(self) -> None:
        """Close the client, and wait up to `CLOSE_S` for pending calls and the thread to end. Idempotent."""
        if sys.is_finalizing():
            return  # the thread no longer runs, and the operating system closes the connections
        self._check_caller()
        self.leave()
        self._thread.join(CLOSE_S)

    def leave(self) -> None:
        """Signal the thread to close the client and exit, without waiting for it."""
        if sys.is_finalizing() or self._process != os.getpid():
            return  # the thread is not running, or belongs to the parent process
        with self._lock:
            was_stopped, self._is_stopped = self._is_stopped, True
        if not was_stopped:
            asyncio.run_coroutine_threadsafe(self._end(), self._loop)

    def _check_caller(self) -> None:
        if threading.get_ident() == self._thread.ident:
            raise InvalidRequest(
                "a function passed to update() or as merge= called the client, which would deadlock: "
                "read what it needs before the call"
            )
        if self._process != os.getpid():
            raise NotConnected("this operation started before a fork and belongs to the parent process: restart it")
        if sys.is_finalizing():
            raise NotConnected("the interpreter is shutting down and the client's thread has stopped: call it earlier")

    def _wait(self, future: concurrent.futures.Future[T], timeout: object, *, has_effect: bool) -> T:
        wait_s = timeout if isinstance(timeout, int | float) and 0 < timeout < threading.TIMEOUT_MAX else DEFAULT_WAIT_S
        while True:
            try:
                return future.result(wait_s + HELD_S)
            except TimeoutError:
                if future.done():  # the work itself raised TimeoutError, or has just finished
                    return future.result()
            responsive = threading.Event()
            self._loop.call_soon_threadsafe(responsive.set)
            if not responsive.wait(HELD_S) and not future.done():
                text = "the client's background thread is not responding: a function passed to update() must not block"
                raise OutcomeUnknown(text) if has_effect else DeadlineExceeded(text)
            wait_s = 0

    async def _end(self) -> None:
        if hasattr(self, "kv"):
            await self.kv.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        if others:  # the client is closed, so these tasks are about to fail
            _, late = await asyncio.wait(others, timeout=1)
            for task in late:
                task.cancel()
        await self._loop.shutdown_asyncgens()
        self._loop.stop()

    def _serve(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            self._loop.close()


class Shared:
    """State shared by a sync client and its stores: one background thread per process, started on demand."""

    def __init__(self, connecting: Connecting) -> None:
        self._connecting = connecting
        self._threads: dict[int, Thread] = {}
        """The background thread of each process, by process id.

        A forked child keeps its parent's entry, so that garbage collection never closes the parent's resources.
        """
        self._locks: dict[int, threading.Lock] = {}
        """One lock per process id. A forked child cannot use its parent's, which may have been held at the fork."""
        self._is_closed = False

    def here(self) -> Thread:
        """Return this process's thread, starting it if necessary. Raises NotConnected if that fails or
        after `close`.
        """
        process = os.getpid()
        thread = self._threads.get(process)
        return thread if thread is not None else self._begin(process)

    def _begin(self, process: int) -> Thread:
        with self._locks.setdefault(process, threading.Lock()):
            if process not in self._threads:
                if self._is_closed:
                    raise NotConnected("the client is closed: connect again")
                thread = self._threads[process] = Thread(self._connecting_here())
                weakref.finalize(self, thread.leave).atexit = False
            return self._threads[process]

    def _connecting_here(self) -> Connecting:
        """Return how to connect in this process: a forked child also tries the nodes that its parent knew."""
        if not self._threads:
            return self._connecting
        table = next(reversed(self._threads.values())).kv._cluster.table
        seeds = self._connecting._seeds
        connecting = copy.copy(self._connecting)
        addresses = tuple(dict.fromkeys((*table.addresses, *seeds.addresses)))
        connecting._seeds = seeds._replace(addresses=addresses, cluster=table.cluster)
        return connecting

    def close(self) -> None:
        """Close the client in this process."""
        self._is_closed = True
        thread = self._threads.get(os.getpid())
        if thread is not None:
            thread.stop()


def _check_threads() -> None:
    """Raise ConfigError if threads are patched to be greenlets, where an event loop would block all the others."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if (gevent and any(map(gevent.is_module_patched, ("threading", "select")))) or (
        eventlet and any(map(eventlet.is_monkey_patched, ("thread", "select")))
    ):
        raise ConfigError(
            "kvclient.sync needs real threads, but gevent or eventlet has patched them: patch with thread=False and "
            "select=False (calls then block the other greenlets), or use another worker type"
        )


def _new_loop() -> asyncio.AbstractEventLoop:
    with contextlib.suppress(ImportError):  # uvloop is faster, but optional
        import uvloop

        return uvloop.new_event_loop()
    return asyncio.new_event_loop()
