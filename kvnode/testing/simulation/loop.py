"""A deterministic asyncio event loop on virtual time, shared by all simulated processes and scheduled by a seed.

- Every callback, timer and task belongs to a simulated process, taken from the context in which it was created. At each
  step the loop picks a runnable process at random. Within a process, callbacks run in FIFO order, as asyncio
  guarantees, or with `fifo=False` in random order. Random order is harsher than a real loop and exposes code that
  depends on ordering.
- Time advances by `step_s` with every callback, and jumps to the next timer when no process is runnable. A crash can
  therefore occur between any two callbacks.
- A killed process is not notified and never runs again. Its callbacks are dropped and its coroutines stay suspended
  until `dispose`, so that no `finally` block runs, as with SIGKILL.

Invariant: the same seed gives the same run in every interpreter. This has two consequences:

- No order may depend on memory addresses or string hashes. A task therefore hashes to its sequence number, because task
  groups keep their tasks in sets.
- No object may be finalized at an arbitrary time. During `run`, garbage is therefore collected only at fixed intervals,
  counted in callbacks.

Threads, signals, sockets and subprocesses raise NotImplementedError, as in `asyncio.AbstractEventLoop`.
"""

from __future__ import annotations

import asyncio
import gc
import random
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import contextmanager
from contextvars import Context
from heapq import heappop, heappush
from pathlib import Path
from typing import Any, Protocol, TypeVar

from kvnode.testing.simulation.processes import CURRENT_PROCESS, SimHandle, SimProcess, SimTask

T = TypeVar("T")

EPOCH_S = 1000.0
"""Virtual time at the start of a run. It is not zero, so that no code can rely on small values."""
STEP_S = 2e-6
"""Virtual time per callback, unless `SimLoop.step_s` is changed. A real callback takes about 10 us."""
TASK_PRUNE_INTERVAL = 256
"""A process's finished tasks are discarded whenever its task list reaches a multiple of this length."""
_CHECK_STEPS = 1 << 12
"""Number of callbacks between two checks of the run's limits."""
_COLLECT_STEPS = 1 << 18
"""Number of callbacks between two garbage collections; a multiple of `_CHECK_STEPS`."""
_MASK = (1 << 64) - 1


class Network(Protocol):
    """The part of the simulated network that the event loop and its transports use."""

    cluster: str

    def listen(self, process: SimProcess, factory: Any, address: tuple[str, int], /) -> object:
        """Accept connections at `address` for a simulated process, and return the server."""

    async def connect(self, process: SimProcess, factory: Any, address: tuple[str, int], /) -> object:
        """Connect a simulated process to `address`, and return the transport and the protocol."""


class SimError(Exception):
    """The simulation cannot continue."""


class SimStuck(SimError):
    """The simulation is deadlocked or has exceeded its step or time limit. The message lists the pending tasks."""


class SimUnhandledError(SimError):
    """A simulated process raised an exception that nothing handled. `__cause__` is that exception."""


class SimLoop(asyncio.AbstractEventLoop):
    """The event loop that runs all simulated processes on virtual time."""

    connects_by_name = True
    """Makes the client's `resolver` skip its lookups, because the simulated network addresses hosts by name."""

    def __init__(self, rng: random.Random, *, fifo: bool = False) -> None:
        self.fifo = fifo
        self.now_s = EPOCH_S
        self.step_s = STEP_S
        self.steps = 0
        self.step_max = 20_000_000
        """The number of callbacks after which the run fails with SimStuck. It is checked periodically."""
        self.end_s = EPOCH_S + 86_400.0
        """The virtual time after which the run fails with SimStuck. It is checked periodically."""
        self.trace = 0
        self.network: Network
        self.processes: list[SimProcess] = []
        self.failure: SimError | None = None
        self._rng = rng
        self._runnable: list[SimProcess] = []
        self._timers: list[tuple[float, int, SimHandle]] = []
        self._timer_count = self._task_count = 0
        self._is_over = self._is_disposed = False
        self.current = self.kernel = self.new_process("kernel", rng)

    # -- processes

    def new_process(
        self, name: str, rng: random.Random, on_error: Callable[[SimProcess, BaseException], None] | None = None
    ) -> SimProcess:
        """Create a simulated process. Without `on_error`, an unhandled exception in it ends the run."""
        process = SimProcess(name, len(self.processes), rng, on_error or self.fail)
        self.processes.append(process)
        return process

    def kill(self, process: SimProcess) -> None:
        """Kill a process without notifying it, like SIGKILL. It may be in the middle of a callback."""
        process.is_dead = True
        process.ready.clear()
        self._remove_runnable(process)

    def pause(self, process: SimProcess) -> None:
        """Suspend a process, like SIGSTOP. Callbacks that become due wait until it resumes."""
        process.is_paused = True
        self._remove_runnable(process)

    def resume(self, process: SimProcess) -> None:
        """Resume a paused process, like SIGCONT."""
        process.is_paused = False
        if process.ready and not process.is_dead and not process.is_runnable:
            process.is_runnable = True
            self._runnable.append(process)

    def _remove_runnable(self, process: SimProcess) -> None:
        if process.is_runnable:
            process.is_runnable = False
            self._runnable.remove(process)

    def fail(self, process: SimProcess, error: BaseException) -> None:
        """End the run because `process` raised an unhandled exception. Only the first failure is kept."""
        if self.failure is None:
            self.failure = SimUnhandledError(f"unhandled exception in {process.name}: {error!r}")
            self.failure.__cause__ = error
        self._is_over = True

    # -- callbacks

    def post(self, process: SimProcess, when_s: float, callback: Callable[..., object], *args: Any) -> SimHandle:
        """Schedule `callback` to run in `process` at virtual time `when_s`, or as soon as possible if
        that has passed.
        """
        handle = SimHandle(callback, args, process.context, process)
        if when_s <= self.now_s:
            self._enqueue(handle)
        else:
            self._timer_count = count = self._timer_count + 1
            heappush(self._timers, (when_s, count, handle))
        return handle

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> SimHandle:
        if context is None:
            process = self.current
            handle = SimHandle(callback, args, process.context, process)
        else:
            handle = SimHandle(callback, args, context, context[CURRENT_PROCESS])
        self._enqueue(handle)
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> SimHandle:
        return self.call_at(self.now_s + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> SimHandle:
        process = self.current if context is None else context[CURRENT_PROCESS]
        handle = SimHandle(callback, args, context or process.context, process)
        self._timer_count = count = self._timer_count + 1
        heappush(self._timers, (when, count, handle))
        return handle

    def _enqueue(self, handle: SimHandle) -> None:
        process = handle.process
        if process.is_dead or self._is_disposed:
            return
        process.ready.append(handle)
        if not process.is_runnable and not process.is_paused:
            process.is_runnable = True
            self._runnable.append(process)

    # -- tasks and futures

    def create_task(
        self, coro: Coroutine[Any, Any, T], *, context: Context | None = None, **options: Any
    ) -> SimTask[T]:
        process = self.current if context is None else context[CURRENT_PROCESS]
        return self._new_task(process, coro, context=context, **options)

    def start_task(self, process: SimProcess, coroutine: Coroutine[Any, Any, T], name: str | None = None) -> SimTask[T]:
        """Start a task in `process`, regardless of which process is currently running."""
        return self._new_task(process, coroutine, name=name, context=process.context.copy())

    def _new_task(self, process: SimProcess, coroutine: Coroutine[Any, Any, T], **options: Any) -> SimTask[T]:
        self._task_count = number = self._task_count + 1
        task = SimTask(coroutine, number, loop=self, **options)
        tasks = process.tasks
        tasks.append(task)
        if not len(tasks) % TASK_PRUNE_INTERVAL:
            process.tasks = [task for task in tasks if not task.done()]
        return task

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    # -- running

    def run(self, process: SimProcess, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the loop until `coroutine`, started as a task of `process`, finishes, and return its result.

        Raises:
            SimStuck: The run is deadlocked or has exceeded its limits.
            SimUnhandledError: A process raised an exception that nothing handled.
        """
        __tracebackhide__ = True  # hide this frame from pytest tracebacks
        self._is_over = False
        task = self.start_task(process, coroutine, "main")
        task.add_done_callback(self._finish, context=self.kernel.context)
        with self._running():
            self._run_callbacks()
        for each in self.processes:
            self._report_unretrieved_exceptions(each)
        if self.failure is not None:
            raise self.failure
        return task.result()

    def before_kill(self, process: SimProcess) -> None:
        """Before `process` is killed, report the exceptions of its tasks that nothing has retrieved.

        Nothing is reported if the process has a callback ready to run, because that callback might retrieve them.
        """
        if not process.ready:
            self._report_unretrieved_exceptions(process)

    def _report_unretrieved_exceptions(self, process: SimProcess) -> None:
        """Report each task whose exception was never retrieved.

        asyncio would report it when the task is garbage-collected, but the process keeps its tasks referenced.
        """
        for task in () if process.is_dead else process.tasks:
            if task.get_name() != "main" and task.done() and task._log_traceback:
                error = task.exception()
                assert error is not None
                self._on_exception(process, error)

    def _finish(self, _: object) -> None:
        self._is_over = True

    @contextmanager
    def _running(self) -> Generator[None]:
        """Make this the thread's running loop, and disable automatic garbage collection (see
        `_run_periodic_checks`).
        """
        hooks = sys.get_asyncgen_hooks()
        was_collecting = gc.isenabled()
        asyncio._set_running_loop(self)
        sys.set_asyncgen_hooks(finalizer=self._close_generator)
        gc.disable()
        try:
            yield
        finally:
            self.current = self.kernel
            asyncio._set_running_loop(None)
            sys.set_asyncgen_hooks(*hooks)
            if was_collecting:
                gc.enable()

    def _close_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        if not self._is_disposed:
            # The garbage collector also runs between callbacks, where the context belongs to no process.
            self.start_task(CURRENT_PROCESS.get(self.kernel), generator.aclose())

    def _run_callbacks(self) -> None:
        """Run callbacks until the run is over. This is the simulator's hot loop, so its helpers are inlined."""
        timers = self._timers
        runnable = self._runnable
        fifo = self.fifo
        draw = self._rng.random
        step_s = self.step_s
        while not self._is_over:
            if not runnable:
                handle = self._advance_to_next_timer()
                process = handle.process
                if process.is_dead or process.is_paused or (timers and timers[0][0] <= self.now_s):
                    self._enqueue(handle)
                    continue
            elif timers and timers[0][0] <= self.now_s:
                self._enqueue(heappop(timers)[2])
                continue
            else:
                process = runnable[int(draw() * len(runnable))] if len(runnable) > 1 else runnable[0]
                ready = process.ready
                if not fifo and len(ready) > 1:
                    ready.rotate(-int(draw() * len(ready)))
                handle = ready.popleft()
                if not ready:
                    process.is_runnable = False
                    runnable.remove(process)
                if handle.is_cancelled:
                    continue
            self.now_s += step_s
            self.steps += 1
            if not self.steps % _CHECK_STEPS:
                self._run_periodic_checks()
            self.trace = hash((self.trace, process.number, self.now_s))
            self.current = process
            try:
                handle.context.run(handle.callback, *handle.args)
            except Exception as error:
                self._on_exception(process, error)

    def _advance_to_next_timer(self) -> SimHandle:
        """Advance virtual time to the next timer and return that timer. Raises SimStuck if there is none."""
        timers = self._timers
        while timers:
            when_s, _, handle = heappop(timers)
            if handle.is_cancelled:
                continue
            if when_s > self.now_s:
                self.now_s = when_s
                if when_s > self.end_s:
                    self._check_limits()
            return handle
        raise SimStuck(f"deadlock: no callback or timer is scheduled; pending tasks: {self.pending()}")

    def _run_periodic_checks(self) -> None:
        """Check the run's limits, and collect garbage at deterministic step counts."""
        if not self.steps % _COLLECT_STEPS:
            gc.collect()
        self._check_limits()

    def _check_limits(self) -> None:
        if self.steps > self.step_max or self.now_s > self.end_s:
            passed_s = self.now_s - EPOCH_S
            raise SimStuck(
                f"still running after {self.steps} steps and {passed_s:.1f} s; pending tasks: {self.pending()}"
            )

    def pending(self) -> str:
        """Return a readable list of up to 40 pending tasks and where each one is waiting."""
        tasks = [
            (process, task)
            for process in self.processes
            if not process.is_dead
            for task in process.tasks
            if not task.done()
        ]
        return "\n".join(
            f"{process.name}: {task.get_name()}: {_format_await_chain(task.get_coro())}" for process, task in tasks[:40]
        )

    def note(self, number: int) -> None:
        """Mix `number`, the hash of an event, into the running hash that shows whether two runs were identical."""
        self.trace = hash((self.trace, number))

    @property
    def digest(self) -> str:
        """A hash of every callback so far, its time, and all bytes transferred. Equal seeds give equal digests."""
        return f"{self.trace & _MASK:016x}"

    def dispose(self) -> None:
        """Close all suspended coroutines after the run. Callbacks that their `finally` blocks schedule are dropped."""
        self._is_disposed = True
        self._runnable.clear()
        self._timers.clear()
        for process in self.processes:
            process.is_dead = True
            for task in process.tasks:
                if not task.done():
                    task._log_destroy_pending = False  # type: ignore[attr-defined]
                    _close(task.get_coro())
            process.tasks.clear()
            process.ready.clear()

    # -- the rest of the `asyncio.AbstractEventLoop` interface

    def time(self) -> float:
        return self.now_s

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return asyncio._get_running_loop() is self

    def is_closed(self) -> bool:
        return self._is_disposed

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self._on_exception(self.current, context.get("exception") or SimError(str(context.get("message"))))

    def _on_exception(self, process: SimProcess, error: BaseException) -> None:
        if not process.is_dead and not self._is_disposed:
            process.on_error(process, error)

    def run_in_executor(self, *_: Any) -> Any:  # type: ignore[override]
        raise NotImplementedError("threads cannot be simulated deterministically; call the function directly")

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **_: Any) -> Any:
        return await self.network.connect(self.current, protocol_factory, (host, port))

    async def create_server(self, protocol_factory: Any, host: Any = None, port: Any = None, **_: Any) -> Any:
        return self.network.listen(self.current, protocol_factory, (host, port))


def _close(coroutine: Any) -> None:
    """Close a coroutine, retrying because its `finally` blocks may await things that will never complete."""
    for _ in range(100):
        try:
            coroutine.close()
            return
        except BaseException:
            continue


def _format_await_chain(coroutine: Any) -> str:
    """Return a suspended coroutine's chain of awaits, outermost first. `Task.get_stack` gives only the
    outermost frame.
    """
    calls = []
    while frame := getattr(coroutine, "cr_frame", None):
        calls.append(f"{frame.f_code.co_name} ({Path(frame.f_code.co_filename).name}:{frame.f_lineno})")
        coroutine = coroutine.cr_await
    return " > ".join(calls) or "in compiled code"
