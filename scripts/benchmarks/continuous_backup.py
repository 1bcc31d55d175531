"""Measure what `kvnode backup --follow` costs three nodes and their clients, and how old its newest point is.

The cluster starts from a generated backup. It is then measured for --seconds in each of four phases: idle and at --rate
puts a second to random keys, each without and with a follower. The follower's first point, which reads every key, is
timed apart. Its audit, which reads every key once an hour, is not included. With --first-point, the run ends after the
first point, which is enough for the follower's memory.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, nullcontext
from pathlib import Path
from typing import NamedTuple

import psutil

import kvclient
from kvnode.config import Config
from kvnode.local import statefile
from kvnode.tools.bulk.continuous import reader
from scripts.benchmarks.command import Report, flag, listed, number, options
from scripts.benchmarks.common import cpu_s, machine, progress, quantile_ms
from scripts.benchmarks.large_files import random_text, write_backup
from scripts.benchmarks.load import OpenLoop
from scripts.benchmarks.snapshot_backups import Cluster, Figures, kept

OPTIONS = options(
    "storage-engine",
    keys=number(1_000_000, "number of keys"),
    value_bytes=number(200, "value size in bytes"),
    seconds=number(30.0, "seconds per phase, best a multiple of --every", least=1.0),
    rate=number(1000, "puts per second"),
    every=number(10, "seconds between points"),
    first_point=flag("measure only the first point"),
)
_POLL_S = 0.1
_QUIET_CORES = 0.06
_QUIET_WAIT_S_MAX = 60
_MEMORY = "follower's peak memory, MB"


class Follower:
    """A running `kvnode backup --follow`, and the peaks that `observe` has seen."""

    def __init__(self, process: psutil.Popen, path: Path) -> None:
        self.process = process
        self.path = path
        self.points = 0
        self.age_s_max = 0.0
        self.memory_bytes_max = 0

    async def observe(self) -> None:
        """Sample the memory and the age of the newest point, until cancelled."""
        while self.process.poll() is None:
            self.memory_bytes_max = max(self.memory_bytes_max, self.process.memory_info().rss)
            if newest := await asyncio.to_thread(self._newest):
                self.points, time_ms = newest
                self.age_s_max = max(self.age_s_max, time.time() - time_ms / 1000)
            await asyncio.sleep(_POLL_S)
        raise RuntimeError("the follower has stopped")

    async def until_point(self, number: int) -> None:
        """Wait until the file has `number` points."""
        while self.points < number:  # noqa: ASYNC110 (another process writes the file)
            await asyncio.sleep(_POLL_S)

    def _newest(self) -> tuple[int, int] | None:
        if not self.path.exists():
            return None
        with reader.opened(self.path) as file:
            point = file.newest()
        return None if point is None else (point.number, point.time_ms)


class Phase(NamedTuple):
    """The CPU use of one phase, in cores, and its puts."""

    nodes: float
    follower: float
    p99_ms: float
    worst_ms: float
    failed: int


@asynccontextmanager
async def _following(cluster: Cluster, path: Path, every_s: int) -> AsyncIterator[Follower]:
    process = psutil.Popen(cluster.command("backup", "--follow", str(path), "--every", f"{every_s}s"))
    follower = Follower(process, path)
    try:
        async with asyncio.TaskGroup() as group:
            observer = group.create_task(follower.observe())
            yield follower
            observer.cancel()
    finally:
        if process.poll() is None:
            process.terminate()
            process.wait()


def _nodes(cluster: Cluster) -> list[psutil.Process]:
    return [psutil.Process(node.pid) for node in statefile.running(cluster.directory).nodes if node.pid]


async def _phase(
    cluster: Cluster, arguments: argparse.Namespace, follower: Follower | None, *, is_busy: bool, warm_up_s: float = 0
) -> Phase:
    progress(f"{'puts' if is_busy else 'idle'}, {'with' if follower else 'without'} a follower")
    groups = _nodes(cluster), [follower.process] if follower else []
    rng = random.Random(os.getpid() + bool(follower))
    load = OpenLoop(kvclient.KvError, tick_s=0.001)
    async with cluster.connect() as kv:

        async def put() -> None:
            await kv.put(f"key{rng.randrange(arguments.keys):08}", random_text(rng, arguments.value_bytes).decode())

        async with load.sending({"put": put}, arguments.rate) if is_busy else nullcontext():
            await asyncio.sleep(warm_up_s)
            load.phase = "measured"
            before = [sum(map(cpu_s, group)) for group in groups]
            await asyncio.sleep(arguments.seconds)
            after = [sum(map(cpu_s, group)) for group in groups]
    nodes_cores, follower_cores = [(end - start) / arguments.seconds for start, end in zip(before, after, strict=True)]
    times_s = load.latencies_s("measured", "put")
    return Phase(nodes_cores, follower_cores, quantile_ms(times_s, 0.99), quantile_ms(times_s, 1), load.failed())


async def _until_quiet(cluster: Cluster) -> None:
    """Let the nodes finish the work that follows a restore, such as building their name indexes."""
    nodes = _nodes(cluster)
    for _ in range(_QUIET_WAIT_S_MAX):
        before_s = sum(map(cpu_s, nodes))
        await asyncio.sleep(1)
        if sum(map(cpu_s, nodes)) - before_s < _QUIET_CORES:
            return


async def _first_point(follower: Follower) -> Figures:
    progress("the first point")
    began_s = time.monotonic()
    await follower.until_point(1)
    return {"first point, s": time.monotonic() - began_s, _MEMORY: follower.memory_bytes_max / 1e6}


async def _measure(cluster: Cluster, path: Path, arguments: argparse.Namespace) -> Figures:
    if arguments.first_point:
        async with _following(cluster, path, arguments.every) as follower:
            return await _first_point(follower)
    # The idle phases come first, because the nodes stay busy for a while after the puts.
    await _until_quiet(cluster)
    idle = await _phase(cluster, arguments, None, is_busy=False)
    async with _following(cluster, path, arguments.every) as follower:
        figures = await _first_point(follower)
        await follower.until_point(2)
        followed_idle = await _phase(cluster, arguments, follower, is_busy=False)
        follower.age_s_max = 0.0
        followed = await _phase(cluster, arguments, follower, is_busy=True, warm_up_s=arguments.every)
    busy = await _phase(cluster, arguments, None, is_busy=True, warm_up_s=arguments.every)
    return figures | {
        _MEMORY: follower.memory_bytes_max / 1e6,
        "greatest age of the newest point, s": follower.age_s_max,
        "nodes' CPU without a follower, cores": busy.nodes,
        "nodes' CPU against no follower": followed.nodes / busy.nodes,
        "follower's CPU, cores": followed.follower,
        "p99 without a follower, ms": busy.p99_ms,
        "p99 against no follower": followed.p99_ms / busy.p99_ms,
        "worst put without a follower, ms": busy.worst_ms,
        "worst put with a follower, ms": followed.worst_ms,
        "failed puts": busy.failed + followed.failed,
        "idle: nodes' CPU without a follower, % of a core": 100 * idle.nodes,
        "idle: follower's CPU, % of a core": 100 * followed_idle.follower,
        "idle: added CPU, % of a core": 100 * (followed_idle.nodes + followed_idle.follower - idle.nodes),
    }


def _file_figures(path: Path) -> Figures:
    began_s = time.monotonic()
    command = [sys.executable, "-I", "-m", "kvnode", "versions", "key00000000", "--from", str(path)]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    versions_s = time.monotonic() - began_s
    with closing(sqlite3.connect(path)) as db:
        query = """
            SELECT (SELECT count(*) FROM live) + (SELECT count(*) FROM past), page_count * page_size
            FROM pragma_page_count, pragma_page_size
        """
        values, size = db.execute(query).fetchone()
    return {"`versions` of one key, s": versions_s, "bytes for each stored value": size / values}


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    with tempfile.TemporaryDirectory() as folder:
        seed, path = Path(folder, "seed.gz"), Path(folder, "points.db")
        progress("filling the cluster")
        write_backup(seed, arguments.keys, arguments.value_bytes, Config.partitions)  # puts would take minutes
        up = "--restore", str(seed)
        with kept(Path(folder, "cluster"), 0, sys.executable, *up, engine=arguments.storage_engine) as cluster:
            figures = asyncio.run(_measure(cluster, path, arguments))
        figures |= _file_figures(path)
    return listed(figures)._replace(document=figures | {"machine": machine()})
