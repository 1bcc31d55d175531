"""Measure snapshot backups.

    simulated   snapshots with a wrong sum, taken during transfers and faults in the simulator
    real        the same on three real nodes, where each backup is restored into a new cluster
    wait        failed requests and the longest wait of a request, with and without a backup
    rate        keys per second against the version of --before, in alternating rounds
    memory      the command's peak memory with --keys, and with ten times as many
    distance    the longest wait of a put while a continuous backup follows from 1, 50 and 100 ms away

With --keep, the clusters of `wait`, `rate` and `memory` are filled only once.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import psutil

import kvclient
from kvnode.config import Config
from kvnode.local import plan, statefile
from kvnode.util import destination
from scripts.benchmarks import distant_follower
from scripts.benchmarks.command import Report, UsageError, number, options, path
from scripts.benchmarks.common import machine
from scripts.benchmarks.large_files import write_backup
from scripts.benchmarks.load import (
    Operation,
    Samples,
    closed_loop,
    fill,
    key_names,
)

VALUE_BYTES = 100
ACCOUNTS = [f"account/{number}" for number in range(500)]
OPENING = 1000
FAULTS = ("none", "dead", "stopped", "dies")
"""One node is killed or suspended before the backup, or killed while the backup is being written."""

Figures = dict[str, Any]


class Cluster(NamedTuple):
    """Three running nodes, and the Python that has their version of kvnode."""

    python: str
    directory: Path

    def command(self, *arguments: str) -> list[str]:
        """Return the command line of a kvnode command for this cluster."""
        return [self.python, "-I", "-m", "kvnode", *arguments, "--data-dir", str(self.directory)]

    def run(self, *arguments: str) -> bytes:
        """Run a kvnode command, and return its output."""
        return subprocess.run(self.command(*arguments), stdout=subprocess.PIPE, check=True).stdout

    def back_up(self, *words: str) -> Figures:
        """Write `file`, and return its summary."""
        summary: Figures = json.loads(self.run("backup", str(self.file), "--json", *words))
        return summary

    def control(self, action: str, node: str) -> None:
        """Kill, pause, resume or restart a node."""
        statefile.send_request(self.directory, 60, do=action, node=node)

    def connect(self) -> kvclient.Connecting:
        """Connect a client that makes strong calls."""
        return kvclient.connect(self.addresses, consistency="strong")

    @property
    def addresses(self) -> list[str]:
        """The nodes' addresses."""
        return [f"127.0.0.1:{port}" for port in (self.directory / "ports").read_text().split()]

    @property
    def file(self) -> Path:
        """The latest backup."""
        return self.directory / "backup.gz"


@contextmanager
def kept(directory: Path, keys: int, python: str = sys.executable, *up: str, engine: str = "") -> Iterator[Cluster]:
    """Run a cluster with `keys` keys, which are written unless an earlier run has left them in `directory`.

    `up` are further options for `kvnode up`, and `engine` is the storage engine of a new cluster.
    """
    cluster, settings, filled = Cluster(python, directory), directory / "nodes.toml", directory / "filled"
    if not settings.exists():
        directory.mkdir(0o700, parents=True)
        ports = plan.free_ports(3)
        (directory / "ports").write_text(" ".join(map(str, ports)))
        nodes = (f'[[nodes]]\nid = "n{at}"\nhost = "127.0.0.1"\nport = {port}\n' for at, port in enumerate(ports, 1))
        chosen = f'storage_engine = "{engine}"\n' if engine else ""
        settings.write_text('[cluster]\nname = "benchmark"\n' + chosen + "".join(nodes))

    async def load() -> None:
        async with cluster.connect() as kv:
            await fill(key_names(keys), lambda key: kv.put(key, os.urandom(VALUE_BYTES), timeout=60))

    cluster.run("up", "--detach", "--no-gateway", "--config", str(settings), *up)
    try:
        if not filled.exists():
            asyncio.run(load())
            filled.touch()
        yield cluster
    finally:
        cluster.run("down")


def simulated(folder: Path, arguments: argparse.Namespace) -> Figures:
    """Run seeds until they have taken 200 snapshots. The simulator's checks include each snapshot's sum."""
    from scripts.harness.simulator.compiled import ORACLE_IS_OPTIONAL
    from scripts.harness.simulator.mutants.registry import BACKED_UP
    from scripts.harness.simulator.run import Trial, as_violations
    from scripts.harness.simulator.swarm import draw
    from scripts.harness.simulator.violation import Violation

    os.environ.update(ORACLE_IS_OPTIONAL)  # the check of the snapshots does not use it
    seed = snapshots = with_faults = 0
    failed = {}
    while snapshots < 200:
        trial = Trial(draw(seed, BACKED_UP))
        try:
            with as_violations():
                trial.execute()
        except Violation as violation:
            failed[seed] = violation.check
        taken = len(trial.context.backups.snapshots)
        snapshots, with_faults = snapshots + taken, with_faults + taken * bool(trial.scenario.faults)
        trial.world.close()
        seed += 1
    backups = seed * BACKED_UP.backups
    return {"backups": backups, "snapshots": snapshots, "in_runs_with_faults": with_faults, "failed_seeds": failed}


async def _move(transaction: kvclient.Transaction) -> None:
    sender, receiver = random.sample(ACCOUNTS, 2)
    amount = random.randrange(1, 500)
    for key, change in ((sender, -amount), (receiver, amount)):
        item = await transaction.get(key)
        assert item is not None
        transaction.put(key, item.value + change)


async def _during(work: asyncio.Task[Any], workers: list[Operation]) -> Samples:
    """Run a closed loop until `work` ends."""
    return await closed_loop(workers, tolerated=kvclient.KvError, warm_up=False, until=work.done)


async def _back_up_during_transfers(cluster: Cluster, fault: str, node: str) -> tuple[Figures, int, int]:
    """Return the backup's summary, and the numbers of transfers that succeeded and failed."""
    unfinished = destination.partial_path(cluster.file)

    async def kill_later() -> None:
        while not backup.done():
            with suppress(FileNotFoundError):
                if unfinished.stat().st_size:
                    break
            await asyncio.sleep(0.01)
        await asyncio.to_thread(cluster.control, "kill", node)

    async with cluster.connect() as kv:
        await kv.put_many(dict.fromkeys(ACCOUNTS, OPENING), raise_errors=True)
        if fault in ("dead", "stopped"):
            await asyncio.to_thread(cluster.control, "kill" if fault == "dead" else "pause", node)
        backup = asyncio.create_task(asyncio.to_thread(cluster.back_up))
        transfers = _during(backup, [lambda rng, key: kv.atomically(_move)] * 4)
        done, _ = await asyncio.gather(transfers, kill_later() if fault == "dies" else asyncio.sleep(0))
    if fault != "none":
        await asyncio.to_thread(cluster.control, "resume" if fault == "stopped" else "restart", node)
    return await backup, len(done.latencies_s), done.errors.total()


async def _total(cluster: Cluster) -> int:
    async with cluster.connect() as kv:
        return sum([item.value async for item in kv.scan("account/", complete=True)])


def real(folder: Path, arguments: argparse.Namespace) -> Figures:
    """Take 20 backups during transfers, with each of `FAULTS` in turn, and restore each of them."""
    counts = dict.fromkeys(("backups", "snapshots", "wrong_sums", "transfers", "failed_transfers"), 0)
    with tempfile.TemporaryDirectory() as scratch, kept(Path(scratch, "old"), 3000) as old:
        for turn in range(20):
            fault, node = FAULTS[turn % len(FAULTS)], f"n{turn % 3 + 1}"
            summary, done, failed = asyncio.run(_back_up_during_transfers(old, fault, node))
            with kept(Path(scratch, str(turn)), 0) as new:
                new.run("restore", str(old.file))
                is_wrong = asyncio.run(_total(new)) != OPENING * len(ACCOUNTS)
            for name, count in zip(counts, (1, "snapshot_at" in summary, is_wrong, done, failed), strict=True):
                counts[name] += count
    return counts


async def _waits_s(kv: kvclient.Kv, keys: int, work: asyncio.Task[Any]) -> tuple[list[float], int]:
    """Make strong gets and puts from eight tasks until `work` ends. Return their durations, and how many failed."""

    def call(rng: random.Random, _: str) -> Awaitable[object]:
        key = f"key{random.randrange(keys):08}"  # The keys of the closed loop would be the same in every round.
        return kv.get(key) if rng.random() < 0.5 else kv.put(key, rng.randbytes(VALUE_BYTES))

    done, _ = await asyncio.gather(_during(work, [call] * 8), work)
    return done.latencies_s + done.failed_s, done.errors.total()


def wait(folder: Path, arguments: argparse.Namespace) -> Figures:
    """Alternate between a backup and a period of the same length without one."""

    async def measure(cluster: Cluster) -> Figures:
        figures: Figures = {"requests": 0, "failed": 0, "longest_ms": [], "longest_without_ms": []}
        async with cluster.connect() as kv:
            for _ in range(arguments.rounds):
                began_s = time.monotonic()
                backup = asyncio.create_task(asyncio.to_thread(cluster.back_up, "--require-snapshot"))
                during, failed = await _waits_s(kv, arguments.keys, backup)
                without, _ = await _waits_s(
                    kv, arguments.keys, asyncio.create_task(asyncio.sleep(time.monotonic() - began_s))
                )
                figures["requests"] += len(during)
                figures["failed"] += failed
                figures["longest_ms"].append(round(max(during) * 1000, 1))
                figures["longest_without_ms"].append(round(max(without) * 1000, 1))
        return figures

    with kept(folder / str(arguments.keys), arguments.keys) as cluster:
        return asyncio.run(measure(cluster))


def rate(folder: Path, arguments: argparse.Namespace) -> Figures:
    """Time both versions' commands from start to exit, each on its own idle cluster."""
    figures = {}
    with (
        kept(folder / f"{arguments.keys}-before", arguments.keys, str(arguments.before.absolute())) as before,
        kept(folder / str(arguments.keys), arguments.keys) as after,
    ):
        for pace in ("100", "50"):
            rates: dict[Cluster, list[float]] = {before: [], after: []}
            for turn in range(arguments.rounds):
                for cluster in (before, after)[:: -1 if turn % 2 else 1]:
                    began_s = time.monotonic()
                    keys = cluster.back_up("--pace", pace, *["--require-snapshot"] * (cluster is after))["keys"]
                    rates[cluster].append(keys / (time.monotonic() - began_s))
            old, new = map(statistics.median, rates.values())
            figures[f"pace {pace}"] = {"before": round(old), "after": round(new), "ratio": round(new / old, 2)}
    return figures


def memory(folder: Path, arguments: argparse.Namespace) -> Figures:
    """Sample the command's resident memory 50 times a second."""
    peaks = {}
    for keys in (arguments.keys, 10 * arguments.keys):
        directory = folder / f"{keys}-rows"
        if not directory.exists():
            folder.mkdir(parents=True, exist_ok=True)
            write_backup(seed := folder / "seed.gz", keys, VALUE_BYTES, Config.partitions)  # puts would take minutes
            with kept(directory, 0, sys.executable, "--restore", str(seed)):
                seed.unlink()
        with kept(directory, 0) as cluster:
            command = cluster.command("backup", str(cluster.file), "--pace", "100", "--require-snapshot")
            process, peak = psutil.Popen(command, stdout=subprocess.DEVNULL), 0
            while process.poll() is None:
                time.sleep(0.02)
                peak = max(peak, process.memory_info().rss)
            if process.returncode:
                raise SystemExit("kvnode backup failed")
            checked = json.loads(cluster.run("restore", "--check", "--json", str(cluster.file)))
            assert checked["keys"] == keys + 1  # The restore has added the key `lock-tokens`.
            peaks[keys] = round(peak / 2**20, 1)
    return {"peak_mib": peaks, "ratio": round(peaks[10 * arguments.keys] / peaks[arguments.keys], 2)}


def distance(folder: Path, arguments: argparse.Namespace) -> Figures:
    """Make one put after the other, 2 ms apart, during --rounds points of a follower with `--every 1s`."""

    async def measure(cluster: Cluster, round_trip_ms: int | None) -> Figures:
        waits_s = []
        async with cluster.connect() as kv:
            if round_trip_ms is None:
                work: asyncio.Future[Any] = asyncio.create_task(asyncio.sleep(2 * arguments.rounds))
            else:
                follow = partial(distant_follower.follow, cluster.addresses, round_trip_ms / 1000, arguments.rounds)
                work = asyncio.get_running_loop().run_in_executor(pool, follow)
            while not work.done():
                began_s = time.monotonic()
                await kv.put(f"key{random.randrange(arguments.keys):08}", os.urandom(VALUE_BYTES))
                waits_s.append(time.monotonic() - began_s)
                await asyncio.sleep(0.002)
        waits_s.sort()
        return {
            "puts": len(waits_s),
            "p99_ms": round(waits_s[len(waits_s) * 99 // 100] * 1000, 1),
            "longest_ms": round(waits_s[-1] * 1000, 1),
            "interval_s": await work,
        }

    with (
        kept(folder / str(arguments.keys), arguments.keys) as cluster,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        pool.submit(int).result()  # its imports would delay the first puts
        return {f"{ms} ms" if ms else "no follower": asyncio.run(measure(cluster, ms)) for ms in (None, 1, 50, 100)}


MEASURES = {measure.__name__: measure for measure in (simulated, real, wait, rate, memory, distance)}
OPTIONS = options(
    keys=number(100_000, f"keys of {VALUE_BYTES} bytes"),
    rounds=number(5, "rounds of `wait` and `rate`, and points of `distance`"),
    before=path("for `rate`, the Python of the other version's environment"),
    keep=path("where to keep the filled clusters", "DIRECTORY"),
) | {"measure": {"choices": MEASURES}}


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    if arguments.measure == "rate" and arguments.before is None:
        raise UsageError("`rate` requires --before")
    with tempfile.TemporaryDirectory() as folder:
        figures = MEASURES[arguments.measure]((arguments.keep or Path(folder)).absolute(), arguments)
    return Report({**figures, "machine": machine()})
