"""Overload a cluster with each kind of call, through the client (`bench.py overload --calls`).

For each kind, the number of callers grows until the rate stops growing. A burst of ten times the saturating number
follows. The callers use the default timeout, and repeat their call at once, whatever its outcome. A rate includes the
time that the last calls need to end. After the burst, another client reads and writes some of the burst's keys.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import count
from typing import NamedTuple

from kvclient import Kv, KvError, Put
from kvclient.transaction import OPERATIONS_MAX
from scripts.benchmarks.cluster import BenchCluster

TIMEOUT_S = 5.0
CLIENTS = 8
CALLERS = (1, 4, 16, 64, 256)
SATURATED = 0.8
"""The saturating number of callers is the least that reaches this part of the best rate."""
PART_MIN = 0.5
RECOVERY_S_MAX = 5.0
HEADERS = ("callers", "best calls/s", "part of best", "done", "not applied", "other", "recovery s")
_GIVE_UP_S = 60.0
_ROWS = 500
_VALUE = b"v" * 100

Call = Callable[[Kv, int], Awaitable[object]]
"""One call with a unique number. Calls write new keys, so that a few callers get no advantage from caches."""
_numbers = count(1)


def _keys(number: int, keys: int) -> list[str]:
    return [f"{number}/{key}" for key in range(keys)]


async def _transact(keys: int, kv: Kv, number: int) -> None:
    await kv.transact(dict.fromkeys(_keys(number, keys), Put(_VALUE)))


async def _put_many(kv: Kv, number: int) -> None:
    await kv.put_many(dict.fromkeys(_keys(number, _ROWS), _VALUE), consistency="strong", raise_errors=True)


async def _scan(kv: Kv, number: int) -> None:
    async for _ in kv.scan("0/", complete=True):
        pass


async def _fill_and_delete(kv: Kv, number: int) -> None:
    await kv.put_many(dict.fromkeys(_keys(number, _ROWS), _VALUE), raise_errors=True)
    await kv.delete_prefix(f"{number}/")


async def _lock(kv: Kv, number: int) -> None:
    async with kv.lock(f"lock/{number % 4}", ttl=TIMEOUT_S, wait=TIMEOUT_S):
        pass


KINDS: dict[str, Call] = {
    "transact-2": partial(_transact, 2),
    "transact-50": partial(_transact, 50),
    "transact-600": partial(_transact, 600),
    "hot-transact": lambda kv, number: _transact(10, kv, 0),
    "put-many": _put_many,
    "get-many": lambda kv, number: kv.get_many(_keys(0, _ROWS), consistency="strong", raise_errors=True),
    "scan": _scan,
    "delete-prefix": _fill_and_delete,
    "large-values": lambda kv, number: kv.put(f"{number}/1", _VALUE * 10_000, consistency="strong"),
    "hot-key": lambda kv, number: kv.incr("hot"),
    "locks": _lock,
}


class Burst(NamedTuple):
    """The result of one kind of call."""

    callers: int
    best_per_s: float
    part_done: float
    """The rate during the burst, as a part of the best rate."""
    outcomes: dict[str, int]
    recovery_s: float
    """The time from the end of the last call until small calls have succeeded."""

    @property
    def is_met(self) -> bool:
        """Whether the cluster kept enough of its rate, and recovered in time."""
        return self.part_done >= PART_MIN and self.recovery_s <= RECOVERY_S_MAX

    def cells(self) -> tuple[object, ...]:
        """Return the figures under `HEADERS`. The other outcomes are unknown ones, and batches applied in part."""
        done, refused = self.outcomes.get("done", 0), self.outcomes.get("not applied", 0)
        counts = done, refused, sum(self.outcomes.values()) - done - refused
        return self.callers, f"{self.best_per_s:,.1f}", f"{self.part_done:.2f}", *counts, f"{self.recovery_s:.2f}"


async def repeat_calls(clients: list[Kv], call: Call, callers: int, seconds: float) -> tuple[float, Counter[str]]:
    """Return the successful calls per second, and the number of calls with each outcome."""
    outcomes: Counter[str] = Counter()
    began_s = time.perf_counter()

    async def repeat(caller: int) -> None:
        while time.perf_counter() - began_s < seconds:
            try:
                await call(clients[caller % len(clients)], next(_numbers))
                outcomes["done"] += 1
            except KvError as error:
                outcomes[error.outcome] += 1

    await asyncio.gather(*map(repeat, range(callers)))
    return outcomes["done"] / (time.perf_counter() - began_s), outcomes


async def _recovery_s(kv: Kv) -> float:
    began_s, last = time.perf_counter(), next(_numbers) - 1
    while time.perf_counter() - began_s < _GIVE_UP_S:
        with suppress(KvError):
            await kv.get("0/1", consistency="strong")
            await kv.put(f"{last}/1", _VALUE, consistency="strong")
            await _transact(2, kv, last - 1)
            break
        await asyncio.sleep(0.05)
    return time.perf_counter() - began_s


async def measure(cluster: BenchCluster, call: Call, seconds: float, times: int, callers: int | None) -> Burst:
    """Run a burst of `seconds` with `callers`, by default `times` as many as saturate the cluster."""
    async with AsyncExitStack() as stack:
        observer, *clients = [await stack.enter_async_context(cluster.connect(TIMEOUT_S)) for _ in range(1 + CLIENTS)]
        await _put_many(observer, 0)
        rates: dict[int, float] = {}
        for some in CALLERS:
            before = max(rates.values(), default=0.0)
            rates[some], _ = await repeat_calls(clients, call, some, seconds / 6)
            if SATURATED * rates[some] <= before:
                break
        best = max(rates.values())
        callers = callers or times * min(some for some, rate in rates.items() if rate >= SATURATED * best)
        rate, outcomes = await repeat_calls(clients, call, callers, seconds)
        return Burst(callers, best, rate / best if best else 0.0, dict(outcomes), await _recovery_s(observer))


async def largest_transaction_s(cluster: BenchCluster) -> float:
    """Return how long a transaction with the most keys takes on an idle cluster."""
    async with cluster.connect() as kv:
        began_s = time.perf_counter()
        await _transact(OPERATIONS_MAX, kv, 0)
        return time.perf_counter() - began_s
