"""Measure a node's peak memory under bursts of writes and reads, for each value size, also with one node down.

Each case starts three nodes with the default settings. Callers on eight clients write new keys strongly, then with
default puts, and then read them strongly, each for `--seconds`. As in `overload --calls`, they repeat their call at
once, whatever its outcome. The peak is the largest resident set size that Linux has recorded for any node. The run
fails if it exceeds the figure that the manual gives.
"""

from __future__ import annotations

import argparse
import random
import re
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import uvloop

from kvclient import Kv
from kvnode.server.process.memory_limit import PEAK_BYTES
from scripts.benchmarks import bursts
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, UsageError, number, options, some_of
from scripts.benchmarks.common import machine

SIZES = {"100B": (100, 16_384), "60kB": (60_000, 16_384), "1MB": (1_000_000, 640), "8MB": (8_000_000, 80)}
"""The bytes of a value, and the number of callers."""
OPTIONS = options(
    seconds=number(20.0, "seconds per burst", least=0.5),
    sizes=some_of(SIZES),
    states=some_of(("healthy", "one-down")),
    callers=number(None, "callers in a burst (default: 80 to 16,384, depending on the size)"),
)


def _peak_mib(cluster: BenchCluster) -> int:
    texts = [Path(f"/proc/{process.pid}/status").read_text("utf-8") for process in cluster.processes().values()]
    return max(int(kib) for text in texts for kib in re.findall(r"VmHWM:\s*(\d+)", text)) // 1024


async def measure(cluster: BenchCluster, value_bytes: int, callers: int, seconds: float) -> dict[str, Any]:
    """Return the outcomes of each burst, and the peak up to its end."""
    value, written = random.randbytes(value_bytes), ["0"]

    async def put(kv: Kv, serial: int) -> None:
        await kv.put(str(serial), value, consistency="strong")
        written.append(str(serial))

    calls: dict[str, bursts.Call] = {
        "strong puts": put,
        "default puts": lambda kv, serial: kv.put(str(serial), value),
        "strong gets": lambda kv, serial: kv.get(written[serial % len(written)], consistency="strong"),
    }
    results = {}
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(cluster.connect(bursts.TIMEOUT_S)) for _ in range(bursts.CLIENTS)]
        await clients[0].put(written[0], value, consistency="strong", timeout=60)
        for name, call in calls.items():
            _, outcomes = await bursts.repeat_calls(clients, call, callers, seconds)
            results[name] = {"peak_mib": _peak_mib(cluster), "done": outcomes["done"], "calls": outcomes.total()}
    return results


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    if not sys.platform.startswith("linux"):
        raise UsageError("peak-memory reads /proc, so it needs Linux")
    cases = []
    for size in arguments.sizes:
        value_bytes, callers = SIZES[size]
        for state in arguments.states:
            with running() as cluster:
                if state == "one-down":
                    uvloop.run(cluster.control("kill", "n3"))
                results = uvloop.run(measure(cluster, value_bytes, arguments.callers or callers, arguments.seconds))
            cases += [{"size": size, "state": state, "burst": burst, **each} for burst, each in results.items()]
    peak_mib, documented_mib = max(case["peak_mib"] for case in cases), PEAK_BYTES >> 20
    return Report(
        {"machine": machine(), "cases": cases, "peak_mib": peak_mib},
        ("value", "cluster", "burst", "peak so far, MiB", "done", "calls"),
        [tuple(case.values()) for case in cases],
        [f"The peak is {peak_mib} MiB, and the manual gives {documented_mib} MiB."],
        peak_mib <= documented_mib,
    )
