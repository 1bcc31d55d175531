"""Tests of the simulated event loop: seeded scheduling, killed processes, and runs that cannot finish."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextvars import Context
from random import Random
from typing import Any

import pytest
from simulation.small import inside, run

from kvnode.testing.simulation.loop import EPOCH_S, SimLoop, SimStuck, SimUnhandledError
from kvnode.testing.simulation.processes import SimProcess


class Bench:
    """A simulated event loop with one process."""

    def __init__(self, seed: int = 0, *, fifo: bool = True) -> None:
        # the methods that it does not implement raise
        self.loop = SimLoop(Random(seed), fifo=fifo)  # type: ignore[abstract]
        self.process = self.new_process("main")
        self.close = self.loop.dispose

    def new_process(self, name: str) -> SimProcess:
        return self.loop.new_process(name, Random(name))

    def run(self, main: Coroutine[Any, Any, Any]) -> Any:
        return self.loop.run(self.process, main)


# -- order


def callback_order(seed: int, *, fifo: bool) -> list[int]:
    bench = Bench(seed, fifo=fifo)

    async def main() -> list[int]:
        seen: list[int] = []
        for number in range(20):
            bench.loop.call_soon(seen.append, number)
        await asyncio.sleep(1)
        return seen

    return list(run(bench, main()))


def test_callbacks_of_one_process_run_in_fifo_or_seeded_random_order() -> None:
    assert callback_order(1, fifo=True) == list(range(20)) == sorted(callback_order(1, fifo=False))
    assert callback_order(1, fifo=False) == callback_order(1, fifo=False) != callback_order(2, fifo=False)


@inside(Bench)
async def test_processes_interleave_randomly_even_in_fifo_mode(bench: Bench) -> None:
    seen: list[str] = []
    for name in "ab":
        process = bench.new_process(name)
        for _ in range(10):
            bench.loop.post(process, 0.0, seen.append, name)
    await asyncio.sleep(1)
    assert sorted(seen) == ["a"] * 10 + ["b"] * 10 != seen


# -- processes


@inside(Bench)
async def test_task_stays_in_its_process_when_another_process_wakes_it(bench: Bench) -> None:
    other = bench.new_process("other")
    future = bench.loop.create_future()
    processes: list[SimProcess] = []

    async def wait() -> None:
        await future
        processes.append(bench.loop.current)
        bench.loop.call_soon(lambda: processes.append(bench.loop.current))
        await asyncio.create_task(asyncio.sleep(0))
        processes.append(bench.loop.current)

    task = bench.loop.start_task(other, wait())
    await asyncio.sleep(1)
    future.set_result(None)
    await task
    assert processes == [other] * 3


@inside(Bench)
async def test_killed_process_runs_no_callbacks_or_finally_blocks(bench: Bench) -> None:
    other = bench.new_process("other")
    seen: list[str] = []

    async def hold() -> None:
        try:
            bench.loop.call_later(2, seen.append, "timer")
            await asyncio.sleep(2)
            seen.append("went on")
        except asyncio.CancelledError:
            seen.append("was cancelled")
        finally:
            seen.append("finally")

    async def group() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(hold())
            await hold()

    bench.loop.start_task(other, group())
    await asyncio.sleep(1)
    bench.loop.kill(other)
    await asyncio.sleep(10)
    assert seen == []


def calls_before_a_crash_at(microseconds: int) -> int:
    bench = Bench()
    other, kernel = bench.new_process("other"), bench.loop.kernel
    seen: list[int] = []
    for number in range(20):
        bench.loop.post(other, EPOCH_S + 1, seen.append, number)
    bench.loop.post(kernel, EPOCH_S + 1 + microseconds / 1e6, bench.loop.kill, other)
    run(bench, asyncio.sleep(2))
    return len(seen)


def test_crash_can_occur_between_any_two_callbacks() -> None:
    assert len({calls_before_a_crash_at(microseconds) for microseconds in range(0, 60, 2)}) > 15


# -- the end of a run


def test_deadlock_error_lists_the_pending_tasks() -> None:
    bench = Bench()

    async def main() -> None:
        await bench.loop.create_future()

    with pytest.raises(SimStuck, match=r"deadlock: .*; pending tasks: main: .*main"):
        run(bench, main())


@pytest.mark.parametrize("pause_s", [0, 60])
def test_endless_run_is_stopped(pause_s: float) -> None:
    bench = Bench()
    bench.loop.step_max = 10_000

    async def main() -> None:
        while True:
            await asyncio.sleep(pause_s)

    with pytest.raises(SimStuck, match="still running after"):
        run(bench, main())


def test_unhandled_exception_ends_the_run() -> None:
    bench = Bench()
    bench.loop.post(bench.process, 0.0, lambda: 1 / 0)
    with pytest.raises(SimUnhandledError, match="main: ZeroDivisionError") as caught:
        run(bench, asyncio.sleep(1))
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


def test_an_async_generator_that_is_collected_between_callbacks_is_closed() -> None:
    bench = Bench()
    closed: list[bool] = []

    async def numbers() -> Any:
        try:
            yield 1
        finally:
            closed.append(True)

    async def main() -> None:
        generators = [numbers()]
        await anext(generators[0])
        Context().run(generators.clear)  # the garbage collector runs outside the context of any process
        await asyncio.sleep(1)

    run(bench, main())
    assert closed == [True]
