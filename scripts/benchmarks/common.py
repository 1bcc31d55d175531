"""What the scripts that measure share: keys that are put before, a closed loop of workers, quantiles, the machine."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import platform
import random
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import psutil  # type: ignore[import-untyped]

from kvnode import is_compiled

WARM_UP_S = 1.0
_WORKERS = 256
"""Puts on their way at once."""


def quantile(values: Sequence[float], part: float) -> float | None:
    """Return a quantile of sorted values; None if there are none."""
    return values[min(len(values) - 1, int(part * len(values)))] if values else None


def quantile_ms(times_s: Iterable[float], part: float) -> float:
    """Return a quantile of times, in milliseconds; 0 if there are none."""
    return (quantile(sorted(times_s), part) or 0.0) * 1e3


def cpu_s(process: psutil.Process) -> float:
    """Return the processor time that a process has used."""
    times = process.cpu_times()
    return float(times.user + times.system)


async def fill(keys: Iterable[str], put: Callable[[str], Awaitable[object]]) -> None:
    """Put every key once, many at once."""
    left = iter(keys)

    async def worker() -> None:
        for key in left:
            await put(key)

    await asyncio.gather(*(worker() for _ in range(_WORKERS)))


async def closed_loop(
    operation: Callable[[random.Random, str], Awaitable[object]],
    workers: int,
    keys: int,
    seconds: float,
    tolerated: type[Exception] | tuple[()] = (),
) -> tuple[list[float], int]:
    """Let so many workers do one operation after the other, each on a random key, for WARM_UP_S and `seconds`.

    Returns how many seconds each took that began after warming up, and how many failed with what is tolerated.
    """
    latencies_s: list[float] = []
    errors = 0
    start = time.perf_counter() + WARM_UP_S
    stop = start + seconds

    async def worker(seed: int) -> None:
        nonlocal errors
        rng = random.Random(seed)
        while (begin := time.perf_counter()) < stop:
            key = "key%08d" % rng.randrange(keys)  # noqa: UP031 as the floor does
            try:
                await operation(rng, key)
            except tolerated:
                errors += 1
                continue
            if begin >= start:
                latencies_s.append(time.perf_counter() - begin)

    await asyncio.gather(*(worker(seed) for seed in range(workers)))
    return latencies_s, errors


def machine() -> dict[str, Any]:
    """Return what figures depend on: cores, versions, and how long this disk takes to sync a few bytes."""
    return {
        "cpus": os.cpu_count(),
        "python": platform.python_version(),
        "system": platform.platform(),
        "compiled": is_compiled(),
        "sync_ms": _sync_ms(),
    }


def _sync_ms() -> float:
    times_s = []
    with tempfile.TemporaryFile() as file:
        for _ in range(100):
            file.write(b"v" * 100)
            file.flush()
            begin = time.perf_counter()
            os.fsync(file.fileno())
            times_s.append(time.perf_counter() - begin)
    return statistics.median(times_s) * 1e3


def printed(file: str) -> Any:
    """Return what `--json` has printed into a file: the type of an option of argparse."""
    try:
        return json.loads(Path(file).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"{file} is not what --json prints: {error}") from None


def markdown(headers: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table for a page."""
    return "\n".join(f"| {' | '.join(line)} |" for line in (headers, ["---"] * len(headers), *rows))


def write_into(page: Path, script: str, text: str) -> None:
    """Replace what is between this script's marks on a page."""
    begin, end = f"<!-- scripts/{script} --page writes this: -->", "<!-- until here -->"
    above, begun, rest = page.read_text(encoding="utf-8").partition(begin)
    _, ended, below = rest.partition(end)
    if not begun or not ended:
        raise SystemExit(f"{page} has no place for the figures: a line '{begin}', and below it a line '{end}'")
    page.write_text(f"{above}{begin}\n\n{text}\n\n{end}{below}", encoding="utf-8")
