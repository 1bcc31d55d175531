#!/usr/bin/env python3
"""Benchmark `kvnode backup` and `kvnode restore` on three nodes, and the effect of a backup on client latency.

Each command runs as a separate process and is timed from start to exit. Client latency is measured alternately with and
without a running backup.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

try:
    import psutil  # type: ignore[import-untyped]
except ModuleNotFoundError:
    sys.exit("this benchmark needs psutil: pip install psutil")

sys.path.append(str(Path(__file__).resolve().parents[2]))  # `scripts` is imported from the clone; it is not installed

import kvclient
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import daemon, plan, statefile
from scripts.benchmarks.common import closed_loop, cpu_s, fill, machine, markdown, quantile_ms

VALUE_BYTES = 100


@contextmanager
def three_nodes(directory: Path) -> Iterator[Config]:
    """Run a new three-node cluster for the duration of the block."""
    config = plan.on_free_ports(configuration.local(3, directory))
    with daemon.cluster(config):
        yield config


async def run(config: Config, *arguments: str) -> None:
    """Run a kvnode command to completion, and kill it if the task is cancelled."""
    command = (sys.executable, "-m", "kvnode", *arguments, "--data-dir", str(config.data_dir))
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.DEVNULL)
    try:
        if await process.wait():
            raise SystemExit(f"kvnode {arguments[0]} failed")
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def timed(config: Config, keys: int, *arguments: str) -> dict[str, float]:
    """Run a kvnode command. Return its keys per second, and the CPU time per key of the command and of the nodes."""
    nodes = [psutil.Process(node.pid) for node in statefile.running(config.data_dir).nodes]

    def clocks() -> tuple[float, float, float]:
        return time.monotonic(), os.times().children_user + os.times().children_system, sum(map(cpu_s, nodes))

    await run(config, "stores")  # starting a child reaps earlier ones, whose CPU time must not be counted
    before = clocks()
    await run(config, *arguments)
    wall_s, command_s, nodes_s = ((end - begin) / keys for begin, end in zip(before, clocks(), strict=True))
    return {"keys_per_s": 1 / wall_s, "command_cpu_us": command_s * 1e6, "nodes_cpu_us": nodes_s * 1e6}


async def latencies(kv: kvclient.Kv, config: Config, file: str, options: argparse.Namespace) -> list[list[float]]:
    """Return, for each round, the p99 latency in milliseconds of strong gets and puts without and with a running
    backup.
    """

    async def operation(rng: random.Random, key: str) -> None:
        await (kv.get(key) if rng.random() < 0.5 else kv.put(key, rng.randbytes(VALUE_BYTES)))

    async def p99_ms() -> float:
        return quantile_ms((await closed_loop(operation, options.clients, options.keys, options.seconds))[0], 0.99)

    async def back_up() -> None:
        while True:
            await run(config, "backup", file, *options.pace)

    rounds = []
    for _ in range(options.rounds):
        without = await p99_ms()
        async with asyncio.TaskGroup() as group:
            backups = group.create_task(back_up())
            rounds.append([without, await p99_ms()])
            backups.cancel()
    return rounds


async def measure(folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Fill a cluster, back it up, and restore the backup into a second cluster."""
    file, keys, commands = str(folder / "backup.gz"), options.keys, {}
    with three_nodes(folder / "old") as config:
        async with kvclient.connect([node.address for node in config.nodes], consistency="strong", timeout=30) as kv:
            await fill((f"key{number:08}" for number in range(keys)), lambda key: kv.put(key, os.urandom(VALUE_BYTES)))
            commands["backup --pace 100"] = await timed(config, keys, "backup", file, "--pace", "100")
            commands[" ".join(["backup", *options.pace])] = await timed(config, keys, "backup", file, *options.pace)
            rounds = await latencies(kv, config, str(folder / "other.gz"), options)
    with three_nodes(folder / "new") as config:
        commands["restore"] = await timed(config, keys, "restore", file)
    return {"machine": machine(), "keys": keys, "commands": commands, "p99_ms": rounds}


def main() -> None:
    """Run the benchmark and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument(
        "--keys", type=int, default=100_000, help=f"number of keys, each with {VALUE_BYTES} random bytes"
    )
    parser.add_argument("--clients", type=int, default=8, help="operations in flight while measuring latency")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of latency measurement")
    parser.add_argument(
        "--seconds", type=float, default=4.0, help="seconds per half round: without, then with a backup"
    )
    parser.add_argument("--pace", type=lambda text: ["--pace", text], default=[], help="--pace for the backup")
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args()
    if min(options.keys, options.clients, options.rounds, options.seconds) <= 0:
        parser.error("keys, clients, rounds and seconds must be greater than 0")
    with tempfile.TemporaryDirectory() as folder:
        stats = asyncio.run(measure(Path(folder), options))
    if options.json:
        print(json.dumps(stats))
        return
    rows = [[f"`{name}`", *(f"{figure:,.0f}" for figure in row.values())] for name, row in stats["commands"].items()]
    print(markdown(["command", "keys/s", "command CPU, µs/key", "total node CPU, µs/key"], rows))
    ratio = statistics.median(during / without for without, during in stats["p99_ms"])
    rounds = ", ".join(f"{without:.1f} -> {during:.1f}" for without, during in stats["p99_ms"])
    print(f"\np99 during the paced backup: {ratio:.2f} times the p99 without a backup (ms: {rounds})")


if __name__ == "__main__":
    main()
