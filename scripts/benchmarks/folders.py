"""`bench.py folders`: the time that `ls` takes to list ten large folders, at each consistency of a listing.

The target is less than a second for folders of 100,000 keys each. A count of the same keys shows what reading them all
would cost.
"""

from __future__ import annotations

import argparse
import statistics
import time
from typing import Final

import uvloop

from kvclient import Entry
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, listed, number, options
from scripts.benchmarks.common import progress

FOLDERS: Final = [f"folder{index}/" for index in range(10)]
TARGET_MS: Final = 1000.0
BATCH_KEYS: Final = 10_000
OPTIONS = options("nodes value-bytes repeat", folder_keys=number(100_000, "number of keys in each folder"))


async def measure(arguments: argparse.Namespace, cluster: BenchCluster) -> dict[str, float]:
    """Fill the folders, and return the median milliseconds of each call."""
    numbers, value = range(arguments.folder_keys), b"v" * arguments.value_bytes
    samples: dict[str, list[float]] = {}
    async with cluster.connect() as kv:
        for folder in FOLDERS:
            for first in numbers[::BATCH_KEYS]:
                batch = {f"{folder}{each:08}": value for each in numbers[first : first + BATCH_KEYS]}
                await kv.put_many(batch, w=min(3, arguments.nodes), raise_errors=True)
            progress(f"filled {folder}")
        for _ in range(arguments.repeat):
            for name, complete in (("ls, ms", False), ("complete ls, ms", True)):
                began_s = time.perf_counter()
                entries = [entry async for entry in kv.ls(complete=complete)]
                samples.setdefault(name, []).append((time.perf_counter() - began_s) * 1000)
                if entries != [Entry(folder, is_folder=True) for folder in FOLDERS]:
                    raise SystemExit(f"ls listed {entries}")
            began_s = time.perf_counter()
            await kv.count(complete=False)
            samples.setdefault("count, ms", []).append((time.perf_counter() - began_s) * 1000)
    return {name: statistics.median(values) for name, values in samples.items()}


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    with running(arguments.nodes) as cluster:
        stats = uvloop.run(measure(arguments, cluster))
    return listed({"keys": len(FOLDERS) * arguments.folder_keys, **stats, "target for ls, ms": TARGET_MS})
