"""Shared benchmark helpers: quantiles, CPU time, machine details and Markdown output."""

from __future__ import annotations

import os
import platform
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvnode import is_compiled
from kvnode.tools.admin import output
from kvnode.util.quantiles import quantile

if TYPE_CHECKING:  # `bench.py compare` must run without psutil
    import psutil


def quantile_ms(times_s: Iterable[float], part: float) -> float:
    """Return the quantile `part` (0 to 1) of durations given in seconds, in milliseconds; 0 if there are none."""
    return (quantile(sorted(times_s), part) or 0.0) * 1e3


def cpu_s(process: psutil.Process) -> float:
    """Return the user and system CPU seconds that a process has used."""
    times = process.cpu_times()
    return float(times.user + times.system)


def machine() -> dict[str, Any]:
    """Return the details that affect benchmark results: processor, cores, versions, build type and fsync latency."""
    return {
        "processor": _processor(),
        "cpus": os.cpu_count(),
        "python": platform.python_version(),
        "system": platform.platform(),
        "compiled": is_compiled(),
        "sync_ms": _sync_ms(),
    }


def _processor() -> str:
    """Return the processor's model, or its architecture if the system does not name the model."""
    file = Path("/proc/cpuinfo")
    lines = file.read_text("utf-8").splitlines() if file.exists() else []
    return next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), platform.machine())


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
