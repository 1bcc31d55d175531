"""The background thread of a sync client, and how a call reaches its event loop.

- The coroutine of a single-key call starts on the calling thread, which does its own socket I/O. It moves to the loop
  only if it has to wait for something other than a prompt reply (decision 0012).
- Timeouts are enforced on the loop, so the caller keeps waiting as long as the loop is responsive. It gives up only if
  the loop stays blocked or stopped for `HELD_S` seconds after the call's timeout.
- Closing a client fails the calls in flight. No client keeps the process alive. At the exit, the locks that the main
  thread still holds are released (R228).
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import sys
import threading
from _thread import RLock
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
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
HELD_S: Final = 1.0
CLOSE_S: Final = 5.0
_HELD: Final = "the client's background thread is not responding: a function passed to update() must not block"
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
        self._is_stopped = self._has_ended = False
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop
        self._loop_thread = 0
        self._blocks: dict[AbstractAsyncContextManager[Any], bool] = {}
        """The context managers that `hold` has entered, and for each whether the main thread did so.

        A caller and the exit may both want to leave the same block. The one that removes the entry leaves the block.
        """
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
        if self._is_stopped or self._current_thread() == self._loop_thread or sys.is_finalizing():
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

    def run(self, work: Coroutine[Any, Any, T], timeout: object = None, *, has_effect: bool = False) -> T:
        """Run `work` on the loop and return its result. Interrupting the caller cancels the work.

        `timeout` is the time within which `work` should end by itself. If the loop is unresponsive after that, this
        raises OutcomeUnknown if `has_effect` is set, and DeadlineExceeded otherwise.
        """
        return self._wait(self._submit(work, self.recorded_context()), timeout, has_effect=has_effect)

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

    @contextmanager
    def hold(self, block: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Enter and leave an async context manager on the loop."""
        entered = self.run(_enter(block), has_effect=True)
        self._blocks[block] = threading.current_thread() is threading.main_thread()
        try:
            yield entered
        except GeneratorExit:
            # The holder is garbage, so an error would only be printed. The client may have been closed, belong to
            # the parent process, or have stopped with the interpreter.
            with suppress(KvError):
                self._leave_block(block)
            raise
        finally:
            self._leave_block(block)

    def _leave_block(self, block: AbstractAsyncContextManager[Any]) -> None:
        if self._blocks.pop(block, None) is not None:
            self.run(_leave(block), has_effect=True)

    def _release_at_exit(self, on_end: Callable[[], None]) -> None:
        """Start to leave the main thread's blocks. A daemon thread may still be working inside its own."""
        of_main = [block for block, is_main in self._blocks.copy().items() if is_main]
        if blocks := [block for block in of_main if self._blocks.pop(block, None) is not None]:
            with suppress(NotConnected):  # another thread is closing the client, which releases them
                self._submit(self._leave_while_reachable(blocks, on_end), None)
                return
        on_end()

    async def _leave_while_reachable(
        self, blocks: list[AbstractAsyncContextManager[Any]], on_end: Callable[[], None]
    ) -> None:
        # Without any node, each release would wait for its whole timeout, in case a node returns.
        waits = [tasks.start(self._leave_blocks(blocks)), tasks.start(self.kv._pool.until_unreachable())]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            on_end()

    async def _leave_blocks(self, blocks: list[AbstractAsyncContextManager[Any]]) -> None:
        queues = list(self.kv._context.locks.queues.values())
        await asyncio.gather(*map(_leave, blocks), return_exceptions=True)
        for queue in queues:  # otherwise the next waiter would wait until this client's place has expired
            await queue.until_left()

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
            was_stopped, self._is_stopped = self._is_stopped, True
        if not was_stopped:
            self._loop.call_soon_threadsafe(self._begin_end)

    def _begin_end(self) -> None:
        self._ending = self._loop.create_task(self._end())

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
            while not started.wait(HELD_S):
                pass
        if errors:
            raise NotConnected(f"cannot start the client's background thread: {errors[0]}") from errors[0]

    def _submit(self, work: Coroutine[Any, Any, T], context: contextvars.Context | None) -> Job[T]:
        try:
            self._check_caller()
            job = Job(work, context, threads.Signal(self._new_lock))
            with self._lock:
                if self._is_stopped:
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

    def _wait(self, job: Job[T], timeout: object, *, has_effect: bool) -> T:
        wait_s = timeout if isinstance(timeout, int | float) and 0 < timeout < threading.TIMEOUT_MAX else DEFAULT_WAIT_S
        try:
            while not job.ended.wait(wait_s) and not self._has_ended:
                responsive = threads.Signal(self._new_lock)
                self._post(responsive.set)
                if not responsive.wait(HELD_S) and not job.ended.is_set and not self._has_ended:
                    raise OutcomeUnknown(_HELD) if has_effect else DeadlineExceeded(_HELD)
                wait_s = HELD_S
        except BaseException:
            self._post(job.cancel)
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
        with parked_at_exit(self._loop, self._release_at_exit):
            try:
                self._loop.run_forever()
            finally:
                self._loop.close()
                self._loop_thread, self._has_ended = 0, True  # the system may give the id to another thread


async def _enter(block: AbstractAsyncContextManager[T]) -> T:
    return await block.__aenter__()


async def _leave(block: AbstractAsyncContextManager[Any]) -> None:
    await block.__aexit__(None, None, None)
