"""An event loop and worker threads whose steps interleave in a seeded random order."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

Callback = Callable[[], None]


@dataclass(slots=True)
class Timer:
    """A callback that can be cancelled."""

    callback: Callback | None

    def cancel(self) -> None:
        """Do not run the callback."""
        self.callback = None

    def __call__(self) -> None:
        """Run the callback, unless it was cancelled."""
        if self.callback is not None:
            self.callback()


class SimWorker:
    """A thread with the interface of `Worker`."""

    def __init__(self, report: Callable[[Callback], None]) -> None:
        self.jobs: deque[Callback] = deque()
        self._report = report

    def submit(self, job: Callback, on_done: Callback | None, on_error: Callable[[BaseException], None]) -> None:
        """Queue a job. An exception ends the simulation, because the simulated disk never fails."""

        def run() -> None:
            job()
            if on_done is not None:
                self._report(on_done)

        self.jobs.append(run)


class Scheduler:
    """The parts of an event loop that the log uses, and its two threads."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.ready: deque[Callback] = deque()
        self.timers: deque[Callback] = deque()
        self.syncer, self.flusher = SimWorker(self.call_soon), SimWorker(self.call_soon)
        self._weights = (10, 2, 10, rng.choice((0.1, 1, 10)))

    def call_soon(self, callback: Callback) -> None:
        """Queue a callback."""
        self.ready.append(callback)

    def call_later(self, delay_s: float, callback: Callback) -> Timer:
        """Queue a callback for some later step."""
        self.timers.append(timer := Timer(callback))
        return timer

    def step(self) -> bool:
        """Run the next step of the loop, the timers or a thread. Return False if there is none."""
        queues = (self.ready, self.timers, self.syncer.jobs, self.flusher.jobs)
        weights = [weight * bool(queue) for weight, queue in zip(self._weights, queues, strict=True)]
        if not any(weights):
            return False
        self._rng.choices(queues, weights)[0].popleft()()
        return True
