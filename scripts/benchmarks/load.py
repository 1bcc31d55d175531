"""The load generators of the benchmarks: a closed loop, and an open loop.

In a closed loop, each worker sends its next request when the previous one has ended, which finds the highest rate.
In an open loop, requests start on schedule regardless of earlier ones, so a stall shows in the latency of every request
that was due during it.

This module imports only the standard library, because it also runs beside other releases of kvnode.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from time import perf_counter
from typing import NamedTuple

WARM_UP_S = 1.0

Operation = Callable[[random.Random, str], Awaitable[object]]
"""Makes one request, given the worker's random numbers and a random key."""
Requests = Mapping[str, Callable[[], Awaitable[object]]]
"""For each kind of request, a function that makes one."""
Tolerated = type[Exception] | tuple[type[Exception], ...]


def key_names(count: int) -> Iterable[str]:
    """Return the names of the keys from which a closed loop draws."""
    return (f"key{number:08}" for number in range(count))


async def fill[T](items: Iterable[T], call: Callable[[T], Awaitable[object]], workers: int = 256) -> None:
    """Call `call` once for every item, with `workers` calls in flight."""
    left = iter(items)

    async def worker() -> None:
        for item in left:
            await call(item)

    await asyncio.gather(*(worker() for _ in range(workers)))


@dataclass(slots=True)
class Samples:
    """The result of a closed loop."""

    seconds: float
    latencies_s: list[float] = field(default_factory=list)
    """The durations of the successful operations that started after the warm-up."""
    failed_s: list[float] = field(default_factory=list)
    """The durations of all failed operations, including those of the warm-up."""
    errors: Counter[str] = field(default_factory=Counter)
    metered: float = 0.0
    """The increase of the meter during the measured period."""

    @property
    def per_s(self) -> float:
        """The successful operations per second."""
        return len(self.latencies_s) / self.seconds

    @property
    def metered_us(self) -> float:
        """The microseconds for each successful operation, if the meter counts seconds."""
        return self.metered / max(len(self.latencies_s), 1) * 1e6


async def closed_loop(
    workers: Sequence[Operation],
    seconds: float = math.inf,
    *,
    keys: int = 1,
    tolerated: Tolerated = (),
    warm_up: bool = True,
    until: Callable[[], bool] | None = None,
    meter: Callable[[], float] | None = None,
) -> Samples:
    """Repeat each worker's operation for `WARM_UP_S` plus `seconds`, or until `until` returns true.

    If a stall covers the whole period, one more operation runs after it. A `tolerated` exception counts as a failure,
    and any other is raised. `meter` is read at both ends of the measured period, which must then be finite.
    """
    samples, is_measured = Samples(seconds), False
    start = perf_counter() + WARM_UP_S * warm_up
    stop = start + seconds

    async def work(seed: int, operation: Operation) -> None:
        nonlocal is_measured
        rng, latencies_s = random.Random(seed), samples.latencies_s
        while ((begin := perf_counter()) < stop and not (until and until())) or not is_measured:
            is_measured |= begin >= start
            key = "key%08d" % rng.randrange(keys)  # noqa: UP031 (same formatting cost as floor.py)
            try:
                await operation(rng, key)
            except tolerated as error:
                samples.failed_s.append(perf_counter() - begin)
                samples.errors[_describe(error)] += 1
                continue
            if begin >= start:
                latencies_s.append(perf_counter() - begin)

    async def read(meter: Callable[[], float]) -> None:
        await asyncio.sleep(start - perf_counter())
        before = meter()
        await asyncio.sleep(stop - perf_counter())
        samples.metered = meter() - before

    await asyncio.gather(*itertools.starmap(work, enumerate(workers)), *([read(meter)] if meter else []))
    return samples


def blocking_loop(call: Callable[[random.Random], object], seconds: float, *, warm_up: bool = True) -> list[float]:
    """Run a closed loop of one worker for a blocking client, and return the latencies in seconds."""
    rng, latencies_s = random.Random(0), list[float]()
    start = perf_counter() + WARM_UP_S * warm_up
    while (begin := perf_counter()) < start + seconds or not latencies_s:
        call(rng)
        if begin >= start:
            latencies_s.append(perf_counter() - begin)
    return latencies_s


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"


class Span(NamedTuple):
    """One request of an open loop, from the time at which it was due until its end."""

    began_s: float
    ended_s: float
    kind: str = ""
    error: str = ""
    """The type and the message of the exception, or "" after a success."""
    phase: str = ""
    late_s: float = 0.0
    """How long after `began_s` the request was sent."""

    @property
    def took_s(self) -> float:
        """The latency, including any delay in the sending process."""
        return self.ended_s - self.began_s


class OpenLoop:
    """Sends requests at fixed rates, and records each under the value that `phase` had when it was sent.

    The requests in flight are bounded by the rate times the client's timeout. The sender sleeps for at least `tick_s`
    at a time. With 0 it is more punctual, but on uvloop it polls whenever a request is due within half a millisecond.
    """

    def __init__(self, tolerated: Tolerated = (), tick_s: float = 0.0) -> None:
        self.phase = ""
        self._tolerated, self._tick_s = tolerated, tick_s
        # The garbage collector skips plain tuples of scalars. Its pauses would otherwise show as latency.
        self._spans: list[tuple[float, float, str, str, str, float]] = []

    async def send(
        self, requests: Requests, per_s: float, seconds: float = math.inf, until: Callable[[], bool] = lambda: False
    ) -> None:
        """Start the kinds of request in turn for `seconds`, or until `until` returns true, and wait for all of them."""
        began_s = perf_counter()
        async with asyncio.TaskGroup() as group:
            for number, (kind, request) in enumerate(itertools.cycle(requests.items())):
                due_s = began_s + number / per_s
                while (wait_s := due_s - perf_counter()) > 0:  # noqa: ASYNC110 (a timer may fire early)
                    await asyncio.sleep(max(self._tick_s, wait_s))
                if number >= seconds * per_s or until():
                    break
                group.create_task(self.record(kind, request, due_s))

    @asynccontextmanager
    async def sending(self, requests: Requests, per_s: float) -> AsyncIterator[None]:
        """Send requests for the duration of the block, and then wait for those in flight."""
        is_over = False
        task = asyncio.create_task(self.send(requests, per_s, until=lambda: is_over))
        try:
            yield
        finally:
            is_over = True
            await task

    async def record(self, kind: str, request: Callable[[], Awaitable[object]], due_s: float) -> None:
        """Make one request, and record its span."""
        phase, late_s, error = self.phase, perf_counter() - due_s, ""
        try:
            await request()
        except self._tolerated as failure:
            error = _describe(failure)
        self._spans.append((due_s, perf_counter(), kind, error, phase, late_s))

    def spans(self, phase: str | None = None) -> list[Span]:
        """Return the requests that have ended, of one phase or of all."""
        return [span for span in map(Span._make, self._spans) if phase in (None, span.phase)]

    def latencies_s(self, phase: str, kind: str) -> list[float]:
        """Return the latencies of a phase's successful requests of one kind."""
        return [span.took_s for span in self.spans(phase) if span.kind == kind and not span.error]

    def failed(self, phase: str | None = None) -> int:
        """Return the number of failed requests, of one phase or of all."""
        return sum(bool(span.error) for span in self.spans(phase))
