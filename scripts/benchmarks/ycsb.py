"""The core workloads of YCSB (Cooper et al., SoCC 2010) for `compare.py --ycsb`, with a check of every result.

As in YCSB, a record has 1,000 bytes, and requests follow a Zipf distribution that is scattered over the keys. Unlike in
YCSB, a record is one value instead of ten fields, and a read-modify-write is atomic.

A value starts with its key and the serial number of its write. A read is *stale* if it returns a write that had been
acknowledged before another write began, which in turn was acknowledged before the read began.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import statistics
import string
import time
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from scripts.benchmarks.load import closed_loop, fill
from scripts.benchmarks.ycsb_tables import Table

RECORD_BYTES = 1000
_KEY_BYTES = 20
_HEAD_BYTES = _KEY_BYTES + 10
_SCAN_MAX = 100
_BATCH = 100
_SKEW = 0.99
_RANKS = 10**10
"""YCSB draws from this many ranks, whatever the number of records, so the hottest key gets about 4% of the requests."""
_WARM_UP_PART = 0.15
_IDLE_PERCENT = 20


class WrongResult(Exception):
    """A store returned a result that its guarantees exclude."""


def zipf_rank(rng: random.Random, count: int) -> int:
    """Draw a rank below `count`, by inverting the integral of the Zipf density."""
    power = 1 - _SKEW
    start = 0.55  # with this lower bound, the first rank has the same weight as in the discrete distribution
    position: float = rng.uniform(start**power, (count + 0.5) ** power) ** (1 / power)
    return min(round(position), count) - 1


def _key(number: int) -> str:
    return "user" + blake2b(b"%d" % number, digest_size=8).hexdigest()


class Driver:
    """Runs the workloads on one table. Each operation raises WrongResult if its result is wrong."""

    def __init__(self, table: Table, records: int) -> None:
        self._table = table
        self._by_age = [_key(number) for number in range(records)]
        self._loaded = sorted(key.encode() for key in self._by_age)
        self._inserted: set[bytes] = set()
        self._rng = random.Random(0)  # unlike the workers' generators, it does not repeat in the next round
        self._filler = bytes(self._rng.choices((string.ascii_letters + string.digits).encode(), k=1 << 19))
        self._serials = itertools.count(1)
        self._acknowledged_at = {0: 0}
        self._newest: dict[str, int] = {}
        self._modified: set[bytes] = set()

    async def load(self) -> None:
        """Insert the initial records."""
        batches = (self._by_age[at : at + _BATCH] for at in range(0, len(self._by_age), _BATCH))
        await fill(batches, lambda keys: self._table.insert({key: self._value(key, 0) for key in keys}), workers=4)

    async def measure(self, names: Sequence[str], workers: int, seconds: float) -> dict[str, float]:
        """Run each of the named workloads after a short warm-up, and return their calls per second."""
        return {name: await self._rate(WORKLOADS[name], workers, seconds) for name in names}

    async def measure_latencies(self, seconds: float) -> dict[str, float]:
        """Return the median milliseconds of each operation in `LATENCIES`, for a single caller."""
        return {name: await self._latency_ms(operation, seconds) for name, operation in LATENCIES.items()}

    async def _latency_ms(self, operation: Callable[[Driver], Awaitable[None]], seconds: float) -> float:
        # A few slow calls at the start do not move a median, so it needs no warm-up.
        samples = await closed_loop([lambda rng, key: operation(self)], seconds, warm_up=False)
        return statistics.median(samples.latencies_s) * 1e3

    async def _rate(self, workload: Workload, workers: int, seconds: float) -> float:
        def call(rng: random.Random, key: str) -> Awaitable[None]:
            return (workload.write if self._rng.random() < workload.write_part else workload.read)(self)

        await closed_loop([call] * workers, _WARM_UP_PART * seconds, warm_up=False)
        began_s = time.perf_counter()
        samples = await closed_loop([call] * workers, seconds, warm_up=False)
        return len(samples.latencies_s) / (time.perf_counter() - began_s)

    async def read(self) -> None:
        """Read a record."""
        await self._read(self._draw())

    async def read_recent(self) -> None:
        """Read a record, preferring the latest inserts."""
        await self._read(self._by_age[-1 - zipf_rank(self._rng, len(self._by_age))])

    async def update(self) -> None:
        """Replace a record."""
        key, serial = self._draw(), next(self._serials)
        await self._table.put(key, self._value(key, serial))
        self._on_acknowledged(key, serial)

    async def insert(self) -> None:
        """Add a record."""
        key = _key(len(self._loaded) + len(self._inserted))
        self._inserted.add(key.encode())
        await self._table.insert({key: self._value(key, 0)})
        self._by_age.append(key)

    async def modify(self) -> None:
        """Read and replace a record atomically."""
        key, serial = self._draw(), next(self._serials)
        replaced = (await self._table.exchange(key, self._value(key, serial)))[:_HEAD_BYTES]
        if replaced in self._modified:
            raise WrongResult(f"an update of {key} was lost: two calls replaced the same value")
        self._modified.add(replaced)
        self._on_acknowledged(key, serial)

    async def scan(self) -> None:
        """Read up to `_SCAN_MAX` consecutive records. None of the initial records among them may be missing."""
        start, count = self._draw(), self._rng.randint(1, _SCAN_MAX)
        at = bisect_left(self._loaded, start.encode())
        expected = self._loaded[at : at + count]
        values = await self._table.scan(start, count, expected[-1] + b"\0")
        keys = [value[:_KEY_BYTES] for value in values]
        if keys != sorted(self._inserted.intersection(keys).union(expected))[:count] or keys[0] != expected[0]:
            raise WrongResult(f"a scan of {count} records from {start} returned the wrong keys")
        if set(map(len, values)) != {RECORD_BYTES}:
            raise WrongResult(f"a scan from {start} returned a damaged value")

    async def _read(self, key: str) -> None:
        newest = self._newest.get(key, 0)
        value = await self._table.get(key)
        if value is not None and (len(value) != RECORD_BYTES or value[:_KEY_BYTES] != key.encode()):
            raise WrongResult(f"a read of {key} returned a damaged value")
        is_stale = value is None or self._acknowledged_at.get(int(value[_KEY_BYTES:_HEAD_BYTES]), newest) < newest
        if is_stale and not self._table.may_be_stale:
            raise WrongResult(f"a read of {key} was stale")

    def _draw(self) -> str:
        return self._by_age[zipf_rank(self._rng, _RANKS) % len(self._loaded)]

    def _value(self, key: str, serial: int) -> bytes:
        at = self._rng.getrandbits(18)
        return f"{key}{serial:010}".encode() + self._filler[at : at + RECORD_BYTES - _HEAD_BYTES]

    def _on_acknowledged(self, key: str, serial: int) -> None:
        self._acknowledged_at[serial] = next(self._serials)
        self._newest[key] = max(serial, self._newest.get(key, 0))


class Workload(NamedTuple):
    """A mix of two operations, in which the fraction `write_part` are writes."""

    title: str
    read: Callable[[Driver], Awaitable[None]]
    write: Callable[[Driver], Awaitable[None]]
    write_part: float


WORKLOADS = {
    "A": Workload("50% writes", Driver.read, Driver.update, 0.5),
    "B": Workload("5% writes", Driver.read, Driver.update, 0.05),
    "C": Workload("reads", Driver.read, Driver.update, 0.0),
    "D": Workload("recent keys", Driver.read_recent, Driver.insert, 0.05),
    "E": Workload("scans", Driver.scan, Driver.insert, 0.05),
    "F": Workload("read-modify-write", Driver.read, Driver.modify, 0.5),
}
LATENCIES = {"get_ms": Driver.read, "put_ms": Driver.update}


def warm_page_cache(directory: Path) -> None:
    """Read a store's files, except its logs. Some virtual machines drop the cached pages of an idle store."""
    buffer = bytearray(1 << 20)
    for path in directory.rglob("*"):
        if path.is_file() and path.suffix not in (".wal", ".aof") and path.parent.name != "pg_wal":
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                while file.readinto(buffer):
                    pass


async def until_idle(seconds_max: float) -> None:
    """Wait until the stores' background work has ended, or for `seconds_max`."""
    import psutil  # the other comparisons must run without it

    until_s = time.monotonic() + seconds_max
    while await asyncio.to_thread(psutil.cpu_percent, 0.25) > _IDLE_PERCENT and time.monotonic() < until_s:
        pass
