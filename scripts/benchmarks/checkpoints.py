"""Benchmark the pauses of the event loop while the storage engine takes rows at full speed and writes checkpoints."""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import random
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, NoReturn

import uvloop

from kvclient.wire.values import body_pack, name_hash
from kvnode.config import Config, Limits
from kvnode.core.model.record import EMPTY_KEY_STATE, KeyState, Record
from kvnode.core.model.row_key import partition_prefix
from kvnode.core.model.version import ballot_make, version_strong
from kvnode.server.process.process import SWITCH_INTERVAL_S
from kvnode.server.storage import backends
from kvnode.server.storage.database import Backend
from kvnode.server.storage.disk import DiskEngine
from scripts.benchmarks.command import Report, number, options
from scripts.benchmarks.common import machine

VALUE_BYTES = 100
LARGE_VALUE_BYTES = 10_000
GROUP_ROWS = 64
TICK_S = 0.001
OPTIONS = options(
    "storage-engine",
    keys=number(1_000_000, "number of small values", 20),
    rounds=number(1, "rounds; the longest pause of all is reported"),
)


@dataclass(slots=True)
class Pauses:
    """The longest time between two runs of a timer that is due every millisecond."""

    wall_ms: float = 0.0
    cpu_ms: float = 0.0
    """The event loop's own CPU time, which other load on the machine does not affect."""

    async def watch(self) -> None:
        """Measure until cancelled."""
        while True:
            wall_s, cpu_s = time.perf_counter(), time.thread_time()
            await asyncio.sleep(TICK_S)
            self.wall_ms = max(self.wall_ms, (time.perf_counter() - wall_s) * 1e3)
            self.cpu_ms = max(self.cpu_ms, (time.thread_time() - cpu_s) * 1e3)


def _fail(error: BaseException) -> NoReturn:
    print(error, file=sys.stderr)
    os._exit(1)


def _rows(keys: int, value_bytes: int) -> Iterator[tuple[bytes, KeyState]]:
    """Yield committed rows with random values."""
    rng, ballot = random.Random(0), ballot_make(1, 1, 1, 1)
    for at in range(keys):
        name = b"default\0key%08d" % at
        record = Record(body_pack(version_strong(ballot, 0), 0, 0, rng.randbytes(1 + value_bytes)), b"")
        key = partition_prefix(name_hash(name) % Config.partitions) + name
        yield key, EMPTY_KEY_STATE._replace(committed_ballot=ballot, committed=record)


async def _write(folder: Path, backend: Backend, rows: Iterator[tuple[bytes, KeyState]], pauses: Pauses) -> None:
    """Write rows to a new engine in synced groups, as fast as it takes them."""
    engine = DiskEngine.open(folder, Limits(), _fail, asyncio.get_running_loop(), backend=backend)
    watching = asyncio.create_task(pauses.watch())
    while group := list(islice(rows, GROUP_ROWS)):
        written = asyncio.Event()
        for key, state in group:
            engine.put(key, state, sync=True, callback=written.set)
        await written.wait()
    watching.cancel()
    await engine.close()


async def measure(keys: int, rounds: int, engine: str = "auto") -> dict[str, Any]:
    """Measure with small values, and with a twentieth as many large ones."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.freeze()  # as a node does
    pauses_ms = {}
    for size, count in ((VALUE_BYTES, keys), (LARGE_VALUE_BYTES, keys // 20)):
        found = Pauses()
        for _ in range(rounds):
            with tempfile.TemporaryDirectory(prefix="kvnode-bench-") as folder:
                await _write(Path(folder), backends.load(backends.choose(engine)), _rows(count, size), found)
        pauses_ms[size] = {"wall": found.wall_ms, "cpu": found.cpu_ms}
    return {"machine": machine(), "pauses_ms": pauses_ms}


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    stats = uvloop.run(measure(arguments.keys, arguments.rounds, arguments.storage_engine))
    rows = [
        (f"Longest pause with {size:,}-byte values", f"{found['wall']:.1f} ms; at most {found['cpu']:.1f} ms of CPU")
        for size, found in stats["pauses_ms"].items()
    ]
    return Report(stats, ("measure", "result"), rows)
