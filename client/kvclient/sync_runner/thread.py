"""The background thread of a sync client, and how a call reaches its event loop.

- The coroutine of a single-key call starts on the calling thread, which does its own socket I/O. It moves to the loop
  only if it has to wait for something other than a prompt reply (decision 0012).
- Timeouts are enforced on the loop, so the caller keeps waiting as long as the loop is responsive. It gives up only if
  the loop stays blocked or stopped for `UNRESPONSIVE_S` seconds after the call's timeout.
- Closing a client fails the calls in flight. No client keeps the process alive.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import sys
import threading
from _thread import RLock
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar

from kvclient import runtime, tasks
from kvclient.client import Connecting, Kv
from kvclient.errors import DeadlineExceeded, InvalidRequest, KvError, NotConnected, OutcomeUnknown, client_closed
from kvclient.first_connection import FirstConnection, limit_s
from kvclient.net.addressing import threads
from kvclient.net.routing.outage import Outage
from kvclient.shutdown.process_exit import parked_at_exit
from kvclient.sync_runner import event_loop
from kvclient.sync_runner.job import CLOSED_DURING_CALL, Job

DEFAULT_WAIT_S: Final = 5.0
UNRESPONSIVE_S: Final = 1.0
CLOSE_S: Final = 5.0
_UNRESPONSIVE: Final = "the client's background thread is not responding: a function passed to update() must not block"
_JOIN_PAUSE_S: Final = 0.005

T = TypeVar("T")


class Thread:
    """A background thread with an event loop and an async client, which connects on demand."""

    def __init__(self, connecting: Connecting) -> None:
        event_loop.check_threads()
        self.process = os.getpid()
        self._key_timeout_s = min(limit_s(connecting._options.timeout), DEFAULT_WAIT_S)
        """The default timeout of a call on one key."""
        self._lock = RLock()
        self._new_lock = threads.native("_thread", "allocate_lock")
        self._current_thread: Callable[[], int] = threads.native("_thread", "get_ident")
        self.is_stopped = self._has_ended = False
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop
        self._loop_thread = 0
        self._start()

        async def open_client(outage: Outage, wait_s: float) -> Kv:
            kv = await connecting._open(outage, wait_s)
            kv._context.allow_threads()
            return kv

        self.connection = FirstConnection(open_client, connecting._fail_fast_after_s)

    @property
    def kv(self) -> Kv:
        """The async client, once it has connected."""
        assert self.connection.client is not None
        return self.connection.client

    def run_here(self, work: Coroutine[Any, Any, T], timeout: object = None, *, has_effect: bool = False) -> T:
        """Run `work` on the calling thread, move it to the event loop if it suspends, and return its result.

        Until it suspends, `work` may touch only thread-safe state. It must send requests through `call.send`, and
        must await `ConnectionPool.enter_loop` before it uses anything else of asyncio.
        """
        if self.is_stopped or self._current_thread() == self._loop_thread or sys.is_finalizing():
            return self.run(work)  # raises the reason
        context = contextvars.copy_context()  # both parts share it, so that a span can end where it began
        try:
            context.run(work.send, None)
        except StopIteration as finished:
            result: T = finished.value
            return result
        try:
            job = self._submit(work, context)
        except NotConnected as error:
            if has_effect:
                raise OutcomeUnknown(CLOSED_DURING_CALL, retryable=False) from error
            raise
        return self._wait(job, timeout or self._key_timeout_s, has_effect=has_effect)

    def run(
        self, work: Coroutine[Any, Any, T], timeout: object = None, *, has_effect: bool = False, cleanup_s: float = 0.0
    ) -> T:
        """Run `work` on the loop and return its result.

        Interrupting the caller cancels the work. The caller then waits up to `cleanup_s` for the work to end.

        `timeout` is the time within which `work` should end by itself. If the loop is unresponsive after that, this
        raises OutcomeUnknown if `has_effect` is set, and DeadlineExceeded otherwise.
        """
        return self._wait(
            self._submit(work, self.recorded_context()), timeout, has_effect=has_effect, cleanup_s=cleanup_s
        )

    def recorded_context(self) -> contextvars.Context | None:
        """Return the context for a call that moves to another thread, or None if the client is not recorded."""
        kv = self.connection.client
        observer = None if kv is None else kv._context.hook.observer
        return None if observer is None else observer.copy_context()

    def call(self, function: Callable[[], T]) -> T:
        """Run a plain function on the loop's thread and return its result."""

        async def called() -> T:
            return function()

        return self.run(called())

    def _exit_work(self) -> Coroutine[Any, Any, None] | None:
        """Return what the exit waits for: a daemon thread may be in a lock's queue, which would stall later waiters."""
        kv = self.connection.client
        return _leave_queues(kv) if kv is not None and kv._context.locks.leases else None

    def stop(self) -> None:
        """Close the client, and wait up to `CLOSE_S` for pending calls and the thread to end. Idempotent."""
        if sys.is_finalizing():
            return  # the thread no longer runs, and the operating system closes the connections
        self._check_caller()
        self.leave()
        if self._thread is not None:
            self._thread.join(CLOSE_S)
            return
        until_s = runtime.monotonic_s() + CLOSE_S
        while not self._has_ended and runtime.monotonic_s() < until_s:
            threads.Signal(self._new_lock).wait(_JOIN_PAUSE_S)

    def leave(self) -> None:
        """Signal the thread to close the client and exit, without waiting for it."""
        if sys.is_finalizing() or self.process != os.getpid():
            return  # the thread is not running, or belongs to the parent process
        with self._lock:
            was_stopped, self.is_stopped = self.is_stopped, True
        if not was_stopped:
            self._loop.call_soon_threadsafe(lambda: self._start_ending(self._end()))

    def abandon(self) -> None:
        """Like `leave`, for a client that is garbage. It first lets its locks expire, which closing would release."""

        async def leave_later(kv: Kv) -> None:
            await kv._context.locks.until_ended()
            self.leave()

        kv = self.connection.client
        if kv is None or not kv._context.locks.leases:
            self.leave()
        elif not sys.is_finalizing() and self.process == os.getpid():
            self._post(lambda: self._start_ending(leave_later(kv)))

    def _start_ending(self, ending: Coroutine[Any, Any, None]) -> None:
        self._ending = self._loop.create_task(ending)

    def _start(self) -> None:
        """Start an operating system thread, and wait until it has created its loop. Raises NotConnected."""
        started = threads.Signal(self._new_lock)
        errors = list[Exception]()
        try:
            if threads.is_cooperative():
                threads.native("_thread", "start_new_thread")(self._serve, (started, errors))
            else:
                self._thread = threading.Thread(
                    target=self._serve, args=(started, errors), name="kvclient", daemon=True
                )
                self._thread.start()
        except RuntimeError as error:  # too many threads, or the interpreter is shutting down
            errors.append(error)
        else:
            while not started.wait(UNRESPONSIVE_S):
                pass
        if errors:
            raise NotConnected(f"cannot start the client's background thread: {errors[0]}") from errors[0]

    def _submit(self, work: Coroutine[Any, Any, T], context: contextvars.Context | None) -> Job[T]:
        try:
            self._check_caller()
            job = Job(work, context, threads.Signal(self._new_lock))
            with self._lock:
                if self.is_stopped:
                    raise client_closed()
                self._loop.call_soon_threadsafe(job.start)
        except KvError:
            (context or contextvars.copy_context()).run(work.close)
            raise
        return job

    def _check_caller(self) -> None:
        if self._current_thread() == self._loop_thread and self.process == os.getpid():
            raise InvalidRequest(
                "a function passed to update() or as merge= called the client, which would deadlock: "
                "read what it needs before the call"
            )
        if self.process != os.getpid():
            error = NotConnected("this operation started before a fork and belongs to the parent process: restart it")
            error.retryable = False  # a loop over an inherited watch would never end
            raise error
        if sys.is_finalizing():
            raise NotConnected("the interpreter is shutting down and the client's thread has stopped: call it earlier")

    def _wait(self, job: Job[T], timeout: object, *, has_effect: bool, cleanup_s: float = 0.0) -> T:
        wait_s = timeout if isinstance(timeout, int | float) and 0 < timeout < threading.TIMEOUT_MAX else DEFAULT_WAIT_S
        try:
            while not job.ended.wait(wait_s) and not self._has_ended:
                responsive = threads.Signal(self._new_lock)
                self._post(responsive.set)
                if not responsive.wait(UNRESPONSIVE_S) and not job.ended.is_set and not self._has_ended:
                    raise OutcomeUnknown(_UNRESPONSIVE) if has_effect else DeadlineExceeded(_UNRESPONSIVE)
                wait_s = UNRESPONSIVE_S
        except BaseException:
            self._post(job.cancel)
            if cleanup_s:
                job.ended.wait(cleanup_s)
            raise
        return job.result()

    def _post(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(callback)

    async def _end(self) -> None:
        await self.connection.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        if others:  # the client is closed, so these tasks are about to fail
            _, late = await asyncio.wait(others, timeout=1)
            for task in late:
                task.cancel()
        await self._loop.shutdown_asyncgens()
        self._loop.stop()

    def _serve(self, started: threads.Signal, errors: list[Exception]) -> None:
        try:
            # It is created here, because gevent ties a loop's sockets to the thread that creates them.
            self._loop = event_loop.new_loop()
            self._loop_thread = self._current_thread()
        except (OSError, RuntimeError) as error:  # too many open files, or the interpreter is shutting down
            errors.append(error)
            return
        finally:
            started.set()
        asyncio.set_event_loop(self._loop)
        with parked_at_exit(self._loop, self._exit_work):
            try:
                self._loop.run_forever()
            finally:
                self._loop.close()
                self._loop_thread, self._has_ended = 0, True  # the system may give the id to another thread


async def _leave_queues(kv: Kv) -> None:
    # Without any node, each request would wait for its whole timeout, in case a node returns.
    waits = [tasks.start(kv._context.locks.leave_queues()), tasks.start(kv._pool.until_unreachable())]
    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
