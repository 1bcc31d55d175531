"""Shared benchmark helpers: preloading keys, closed-loop workers, quantiles, machine details and Markdown output."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import platform
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvnode import is_compiled
from kvnode.tools.admin import output
from scripts.harness.quantiles import quantile

if TYPE_CHECKING:  # compare.py imports this module and must run without psutil
    import psutil  # type: ignore[import-untyped]

WARM_UP_S = 1.0
_WORKERS = 256
"""Number of concurrent puts in `fill`."""


def quantile_ms(times_s: Iterable[float], part: float) -> float:
    """Return the quantile `part` (0 to 1) of durations given in seconds, in milliseconds; 0 if there are none."""
    return (quantile(sorted(times_s), part) or 0.0) * 1e3


def cpu_s(process: psutil.Process) -> float:
    """Return the user and system CPU seconds that a process has used."""
    times = process.cpu_times()
    return float(times.user + times.system)


async def fill(keys: Iterable[str], put: Callable[[str], Awaitable[object]]) -> None:
    """Call `put` once for every key, using concurrent workers."""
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
    """Run `operation` on random keys in a closed loop of `workers`, for `WARM_UP_S` plus `seconds`.

    Returns the latencies in seconds of the operations that started after the warm-up, and the number of operations that
    raised a `tolerated` exception. If a stall covers the whole period, one more operation runs after it.
    """
    latencies_s: list[float] = []
    errors, is_measured = 0, False
    start = time.perf_counter() + WARM_UP_S
    stop = start + seconds

    async def worker(seed: int) -> None:
        nonlocal errors, is_measured
        rng = random.Random(seed)
        while (begin := time.perf_counter()) < stop or not is_measured:
            is_measured |= begin >= start
            key = "key%08d" % rng.randrange(keys)  # noqa: UP031 (same formatting cost as floor.py)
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
    """Return the details that affect benchmark results: core count, versions, build type and fsync latency."""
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


def progress(message: str) -> None:
    """Print a progress message to stderr if stderr is a terminal."""
    if output.is_terminal(sys.stderr):
        print(message, file=sys.stderr)


def load_json(file: str) -> Any:
    """Load a file written with `--json`. For use as the `type` of an argparse option."""
    try:
        return json.loads(Path(file).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"{file} is not valid --json output: {error}") from None


def markdown(headers: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table."""
    return "\n".join(f"| {' | '.join(line)} |" for line in (headers, ["---"] * len(headers), *rows))


def write_into(page: Path, script: str, text: str) -> None:
    """Replace the text between the marker comments for `script` in a Markdown page."""
    begin, end = f"<!-- scripts/{script} --page writes this: -->", "<!-- until here -->"
    above, begun, rest = page.read_text(encoding="utf-8").partition(begin)
    _, ended, below = rest.partition(end)
    if not begun or not ended:
        raise SystemExit(f"{page} has no markers for the table; add the line '{begin}' followed by the line '{end}'")
    page.write_text(f"{above}{begin}\n\n{text}\n\n{end}{below}", encoding="utf-8")
