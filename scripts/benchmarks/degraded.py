"""Measure what applications notice when one of three nodes is impaired: `bench.py degraded`.

Each impairment gets a new cluster. A short closed loop finds its capacity for an even mix of all kinds of request. An
open loop then sends a third of that rate, first to the healthy cluster and then with one node impaired. A latency
counts from the time at which the request was due, and a failed request counts with the time until it failed.

Meanwhile one client writes a key that another watches, and two clients pass a lock back and forth. The watch delay runs
from the start of a write, and the lock delay from the start of a release. Both are means, and an event that never
arrives counts until the end of the run.

kvnode is measured `--repeat` times, because one stall of the machine can decide the p99 of a run. Failures are added
up, the time until `status` names the node is the longest, and the other figures are medians. etcd is measured once.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import random
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import uvloop

from scripts.benchmarks import degraded_chart, impaired
from scripts.benchmarks.command import Report, options, path, some_of
from scripts.benchmarks.common import machine, progress, quantile_ms
from scripts.benchmarks.impaired import COUNTER_ADD, IMPAIRMENTS, Subject
from scripts.benchmarks.load import OpenLoop, Span, closed_loop
from scripts.benchmarks.other_stores import PEERS, find

HEADERS: Final = (
    "store", "one node", "rate/s", "failed", "unknown adds", "healthy p99 ms", "p99 ms", "p99 ratio", "watch ratio",
    "lock ratio", "named after", "targets",
)  # fmt: skip
SETTLE_S: Final = 2.0
"""Time after the onset from which latencies count."""
STORES: Final = {"kvnode": impaired.kvnode, "etcd": impaired.etcd}
_CAPACITY_S, _WARM_UP_S, _HEALTHY_S, _IMPAIRED_S = 1.5, 1.0, 5.0, 7.0
_WORKERS, _KEYS = 64, 10_000
_EVENT_PAUSE_S: Final = 0.05
_TARGETS: Final = {"failed": 0, "p99_ratio": 2.0, "watch_ratio": 3.0, "lock_ratio": 3.0, "named_after_s": 5.0}
now = time.perf_counter
OPTIONS = options(
    "repeat", impairments=some_of(IMPAIRMENTS), stores=some_of(STORES), picture=path("draw the results as SVG")
)


async def capacity(requests: Mapping[str, Callable[[str], Awaitable[object]]], seconds: float) -> float:
    """Return the rate that a closed loop sustains with an even mix of the requests."""
    calls = itertools.cycle(requests.values())
    workers = [lambda rng, key: next(calls)(key)] * _WORKERS
    return (await closed_loop(workers, seconds, keys=_KEYS, tolerated=Exception)).per_s


class _Run:
    """The open loop, the watch and the lock of one run, with what they have observed."""

    def __init__(self, subject: Subject) -> None:
        self._subject = subject
        self.load = OpenLoop(Exception, tick_s=0.001)
        self.lock_failures: list[Span] = []
        self.changes: list[Span] = []
        self.handovers: list[Span] = []
        self.named: tuple[float, str] | None = None
        self._unseen: dict[int, float] = {}
        self._released_s: float | None = None

    async def send(self, rate: float, until_s: float) -> None:
        """Send requests at `rate` per second, and wait for all of them."""
        rng = random.Random(1)

        def request(call: Callable[[str], Awaitable[object]]) -> Awaitable[object]:
            return call(f"key{rng.randrange(_KEYS):08}")

        requests = {kind: partial(request, call) for kind, call in self._subject.requests.items()}
        await self.load.send(requests, rate, until_s - now())

    async def publish(self, until_s: float) -> None:
        """Write increasing numbers to the watched key."""
        for number in itertools.takewhile(lambda _: now() < until_s, itertools.count(1)):
            self._unseen[number] = now()
            await self.load.record("watched put", partial(self._subject.publish, number), now())
            await asyncio.sleep(_EVENT_PAUSE_S)

    async def watch(self) -> None:
        """Record when each number, or a later one, is seen."""
        while True:
            await self.load.record("watch", self._follow, now())
            await asyncio.sleep(_EVENT_PAUSE_S)

    async def _follow(self) -> None:
        async for seen in self._subject.watch():
            for number in [number for number in self._unseen if number <= seen]:
                self.changes.append(Span(self._unseen.pop(number), now()))

    async def contend(self, client: int, until_s: float) -> None:
        """Take the lock again and again."""
        while now() < until_s:
            began_s = now()
            try:
                async with self._subject.locks[client]():
                    if self._released_s is not None:
                        self.handovers.append(Span(self._released_s, now()))
                    self._released_s = None
                    await asyncio.sleep(_EVENT_PAUSE_S)
                    self._released_s = now()
            except Exception as failure:
                self.lock_failures.append(Span(began_s, now(), "lock", type(failure).__name__))
            await asyncio.sleep(_EVENT_PAUSE_S / 2)  # lets the other client go first if the lock has no queue

    async def diagnose(self, onset_s: float) -> None:
        """Start the status command twice a second, until one of its runs has named the impaired node."""

        async def ask(diagnose: Callable[[], Awaitable[str]]) -> None:
            if (cause := await diagnose()) and self.named is None:
                self.named = now() - onset_s, cause

        async with asyncio.TaskGroup() as group:
            while self._subject.diagnose is not None and self.named is None:
                group.create_task(ask(self._subject.diagnose))
                await asyncio.sleep(0.5)

    def end(self) -> None:
        """Count the changes and the hand-over that are still outstanding."""
        self.changes += [Span(began_s, now()) for began_s in self._unseen.values()]
        self.handovers += [] if self._released_s is None else [Span(self._released_s, now())]


async def _measure_one(subject: Subject) -> dict[str, Any]:
    for call in subject.requests.values():
        await call("first")  # a call that cannot work must stop the benchmark, not count as the store's failure
    rate = await capacity(subject.requests, _CAPACITY_S) / 3
    if not rate:
        raise SystemExit("the healthy cluster completed no request; run the benchmark on a quieter machine")
    run, healthy_s = _Run(subject), now() + _WARM_UP_S
    until_s = healthy_s + _HEALTHY_S + _IMPAIRED_S
    async with asyncio.TaskGroup() as group:
        sending = group.create_task(run.send(rate, until_s))
        others = [group.create_task(work) for work in (run.publish(until_s), run.watch())]
        lockers = [group.create_task(run.contend(client, until_s)) for client in (0, 1)]
        await asyncio.sleep(_WARM_UP_S + _HEALTHY_S)
        onset_s = now()
        async with subject.impaired():
            others.append(group.create_task(run.diagnose(onset_s)))
            await asyncio.sleep(until_s - now())
            run.end()
            changes, handovers = list(run.changes), list(run.handovers)
            await sending
        await asyncio.wait(lockers, timeout=1.0)
        for task in (*others, *lockers):
            task.cancel()
    return {"rate": rate, **_figures(run, changes, handovers, healthy_s, onset_s)}


def _figures(
    run: _Run, changes: Sequence[Span], handovers: Sequence[Span], healthy_s: float, onset_s: float
) -> dict[str, Any]:
    settled_s = onset_s + SETTLE_S
    requests = [span._replace(error=span.error.partition(":")[0]) for span in (*run.load.spans(), *run.lock_failures)]

    def before(spans: Sequence[Span]) -> list[float]:
        return [span.took_s for span in spans if healthy_s <= span.began_s and span.ended_s < onset_s]

    def after(spans: Sequence[Span]) -> list[float]:
        return [span.took_s for span in spans if span.began_s >= settled_s]

    def p99s(spans: Sequence[Span]) -> dict[str, float]:
        return {"healthy_p99_ms": quantile_ms(before(spans), 0.99), "p99_ms": quantile_ms(after(spans), 0.99)}

    failures = [span for span in requests if span.error and span.ended_s >= onset_s]
    # An add that was sent to the impaired node before it was avoided cannot be repeated, so its outcome is unknown.
    unknown = [s for s in failures if (s.kind, s.error) == (COUNTER_ADD, "OutcomeUnknown") and s.began_s < settled_s]
    found: dict[str, Any] = {
        "requests": sum(span.ended_s >= onset_s for span in requests),
        "failed": len(failures) - len(unknown),
        "unknown_adds": len(unknown),
        "errors": dict(Counter(f"{span.kind}: {span.error}" for span in failures)),
        **p99s(requests),
        "kinds": {
            kind: p99s([span for span in requests if span.kind == kind])
            for kind in sorted({span.kind for span in requests})
        },
    }
    # A stall may leave no healthy request. Without that baseline, the run cannot meet its target.
    found["p99_ratio"] = found["p99_ms"] / found["healthy_p99_ms"] if found["healthy_p99_ms"] else float("inf")
    for name, spans in (("watch", changes), ("lock", handovers)):
        late_s = [span.ended_s - max(span.began_s, settled_s) for span in spans if span.ended_s > settled_s]
        usual_ms, late_ms = (1e3 * statistics.fmean(times_s or [_IMPAIRED_S]) for times_s in (before(spans), late_s))
        found |= {f"healthy_{name}_ms": usual_ms, f"{name}_ms": late_ms, f"{name}_ratio": late_ms / usual_ms}
    found["named_after_s"], found["cause"] = run.named or (None, "")
    return found


def _combined(runs: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the figures of several runs. The p99 figures are those of the run with the median ratio."""
    found = dict(sorted(runs, key=lambda run: run["p99_ratio"])[len(runs) // 2])
    found |= {name: sum(run[name] for run in runs) for name in ("requests", "failed", "unknown_adds")}
    found |= {name: statistics.median(run[name] for run in runs) for name in ("watch_ratio", "lock_ratio")}
    found["errors"] = dict(sum((Counter(run["errors"]) for run in runs), Counter[str]()))
    named_s = [run["named_after_s"] for run in runs]
    found["named_after_s"] = None if None in named_s else max(named_s)
    found["p99_ratios"] = [run["p99_ratio"] for run in runs]
    found["missed"] = [name for name, most in _TARGETS.items() if found[name] is None or found[name] > most]
    return found


def _why_skipped(store: str, impairment: str) -> str:
    if store == "etcd" and IMPAIRMENTS[impairment].sync_s and not find("strace"):
        return "Skipping the slow syncs of etcd: strace is not on PATH (apt install strace)."
    return PEERS[store].missing()


async def measure(arguments: argparse.Namespace) -> dict[str, Any]:
    """Run each selected impairment on each selected store, and draw the picture if one is requested."""
    runs: dict[tuple[str, str], list[dict[str, Any]]] = {}
    skipped = set()
    for repetition, store, name in itertools.product(range(arguments.repeat), arguments.stores, arguments.impairments):
        if why := _why_skipped(store, name):
            skipped.add(why)
        if why or (repetition and store != "kvnode"):
            continue
        progress(f"{store}: {IMPAIRMENTS[name].title}")
        with tempfile.TemporaryDirectory(prefix="kvnode-bench-") as directory:
            async with STORES[store](Path(directory), IMPAIRMENTS[name]) as subject:
                gc.collect()
                gc.freeze()  # collections of this process's older objects would show as latency
                runs.setdefault((store, name), []).append(await _measure_one(subject))
    found: dict[str, dict[str, Any]] = {}
    for (store, name), repeated in runs.items():
        found.setdefault(store, {})[name] = {"title": IMPAIRMENTS[name].title, **_combined(repeated)}
    for why in sorted(skipped):
        print(why, file=sys.stderr)
    if arguments.picture and found:
        arguments.picture.write_text(degraded_chart.draw(found, SETTLE_S), encoding="utf-8")
    return {"machine": machine(), "stores": found}


def rows(found: Mapping[str, Any]) -> list[tuple[object, ...]]:
    """Return the table rows for `HEADERS`."""
    return [
        (
            store,
            run["title"],
            f"{run['rate']:,.0f}",
            run["failed"],
            run["unknown_adds"],
            *(f"{run[name]:,.1f}" for name in ("healthy_p99_ms", "p99_ms", "p99_ratio", "watch_ratio", "lock_ratio")),
            "-" if run["named_after_s"] is None else f"{run['named_after_s']:.1f} s: {run['cause']}",
            "-" if store != "kvnode" else f"missed: {', '.join(run['missed'])}" if run["missed"] else "met",
        )
        for store, runs in found["stores"].items()
        for run in runs.values()
    ]


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    found = uvloop.run(measure(arguments))
    return Report(found, HEADERS, rows(found))
