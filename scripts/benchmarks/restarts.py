"""Compare restarts after SIGKILL and strong gets with few and with many keys, and then run `storage`.

Both clusters are built from generated backups. Before each kill, a client overwrites random keys, so that the node has
a log to replay.
"""

from __future__ import annotations

import argparse
import os
import random
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import uvloop

from kvnode import config as configuration
from kvnode.local import plan
from scripts.benchmarks import checkpoints, large, large_files
from scripts.benchmarks.checkpoints import VALUE_BYTES
from scripts.benchmarks.cluster import BenchCluster
from scripts.benchmarks.command import Report, UsageError, number, options
from scripts.benchmarks.common import cpu_s
from scripts.benchmarks.load import closed_loop, fill

FEW_KEYS = 10_000
GETS_IN_FLIGHT = 64
GET_S = 2.0
OPTIONS = options(
    keys=number(1_000_000, f"number of keys to compare with {FEW_KEYS:,}"),
    puts=number(20_000, "puts before each kill"),
    rounds=number(3, "restarts, and rounds of gets, for each number of keys"),
)
_rng = random.Random(0)


def _random_key(keys: int) -> str:
    """Return a random key. Those of the closed loop would be the same in each round, and therefore cached."""
    return f"key{_rng.randrange(keys):08}"


def _restored(stack: ExitStack, keys: int) -> BenchCluster:
    folder = Path(stack.enter_context(TemporaryDirectory(prefix="kvnode-bench-")))
    config = plan.on_free_ports(configuration.local(3, folder / "data"))
    (folder / "cluster.toml").write_text(config.to_toml(), encoding="utf-8")
    large_files.write_backup(folder / "seed.gz", keys, VALUE_BYTES, config.partitions)
    stack.enter_context(large.up("--config", str(folder / "cluster.toml"), "--restore", str(folder / "seed.gz")))
    return BenchCluster(config)


async def _gets_per_s(cluster: BenchCluster, keys: int) -> float:
    await cluster.until_equal(large.WAIT_S_MAX)
    async with cluster.connect() as kv:
        workers = [lambda *_: kv.get(_random_key(keys), consistency="strong")] * GETS_IN_FLIGHT
        return (await closed_loop(workers, GET_S)).per_s


async def _restart_s(cluster: BenchCluster, keys: int, puts: int) -> dict[str, float]:
    """Return the wall and CPU seconds from the start of a killed node until it serves."""
    await cluster.until_equal(large.WAIT_S_MAX)
    async with cluster.connect() as kv:
        await fill(range(puts), lambda _: kv.put(_random_key(keys), os.urandom(VALUE_BYTES), consistency="strong"))
    await cluster.control("kill", "n3")
    began_s = time.perf_counter()
    await cluster.control("restart", "n3")
    return {"wall": time.perf_counter() - began_s, "cpu": cpu_s(cluster.processes()["n3"])}


async def measure(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the figures of each round by the number of keys, and the ratios of their medians."""
    sizes = few, many = FEW_KEYS, arguments.keys
    gets: dict[int, list[float]] = {keys: [] for keys in sizes}
    restarts: dict[int, dict[str, list[float]]] = {keys: {"wall": [], "cpu": []} for keys in sizes}
    with ExitStack() as stack:
        clusters = {keys: _restored(stack, keys) for keys in sizes}
        for keys in sizes * arguments.rounds:
            gets[keys].append(await _gets_per_s(clusters[keys], keys))
        for keys in sizes * arguments.rounds:
            for clock, time_s in (await _restart_s(clusters[keys], keys, arguments.puts)).items():
                restarts[keys][clock].append(time_s)
    return {
        "gets_per_s": gets,
        "get_ratio": median(gets[many]) / median(gets[few]),
        "restarts_s": restarts,
        "restart_ratio": {
            clock: median(restarts[many][clock]) / median(few_s) for clock, few_s in restarts[few].items()
        },
    }


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    if arguments.keys <= FEW_KEYS:
        raise UsageError(f"--keys must be greater than {FEW_KEYS:,}, not {arguments.keys:,}")
    stats = uvloop.run(measure(arguments))
    rows: list[tuple[object, ...]] = []
    for keys, clocks in stats["restarts_s"].items():
        times = f"{median(clocks['wall']):.2f} s; {median(clocks['cpu']):.2f} s of CPU"
        rows.append((f"Restart with {keys:,} keys", times))
        rows.append((f"Strong gets among {keys:,} keys", f"{median(stats['gets_per_s'][keys]):,.0f}/s"))
    pauses = checkpoints.run(argparse.Namespace(keys=arguments.keys, rounds=1, storage_engine="auto"))
    return Report(pauses.document | stats, pauses.headers, [*rows, *pauses.rows])
