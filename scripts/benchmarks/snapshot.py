#!/usr/bin/env python3
"""Measure snapshot backups.

    simulated   snapshots with a wrong sum, taken during transfers and faults in the simulator
    real        the same on three real nodes, where each backup is restored into a new cluster
    wait        failed requests and the longest wait of a request, with and without a backup
    rate        keys per second against the version of --before, in alternating rounds
    memory      the command's peak memory with --keys, and with ten times as many

With --keep, the clusters of `wait`, `rate` and `memory` are filled only once.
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
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil  # type: ignore[import-untyped]

sys.path.append(str(Path(__file__).resolve().parents[2]))  # `scripts` is imported from the clone; it is not installed

import kvclient
from kvclient.wire.values import NO_BALLOT, TAG_BYTES, body_pack, content_pack
from kvnode.config import local
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, KeyState, Record
from kvnode.core.model.version import ballot_make, version_strong
from kvnode.local import plan, statefile
from kvnode.server.cluster.view import View
from kvnode.server.storage.rocksdb import RocksEngine
from kvnode.util import destination
from scripts.benchmarks.common import fill, machine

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

    def back_up(self, *options: str) -> Figures:
        """Write `file`, and return its summary."""
        summary: Figures = json.loads(self.run("backup", str(self.file), "--json", *options))
        return summary

    def control(self, action: str, node: str) -> None:
        """Kill, pause, resume or restart a node."""
        statefile.send_request(self.directory, 60, do=action, node=node)

    def connect(self) -> kvclient.Connecting:
        """Connect a client that makes strong calls."""
        ports = (self.directory / "ports").read_text().split()
        return kvclient.connect([f"127.0.0.1:{port}" for port in ports], consistency="strong")

    @property
    def file(self) -> Path:
        """The latest backup."""
        return self.directory / "backup.gz"


@contextmanager
def running(directory: Path, keys: int, python: str = sys.executable) -> Iterator[Cluster]:
    """Run a cluster with `keys` keys, which are written unless an earlier run has left them in `directory`."""
    cluster, settings, filled = Cluster(python, directory), directory / "nodes.toml", directory / "filled"
    if not settings.exists():
        directory.mkdir(0o700, parents=True)
        ports = plan.free_ports(3)
        (directory / "ports").write_text(" ".join(map(str, ports)))
        nodes = (f'[[nodes]]\nid = "n{at}"\nhost = "127.0.0.1"\nport = {port}\n' for at, port in enumerate(ports, 1))
        settings.write_text('[cluster]\nname = "benchmark"\n' + "".join(nodes))

    async def load() -> None:
        async with cluster.connect() as kv:
            names = (f"key{number:08}" for number in range(keys))
            await fill(names, lambda key: kv.put(key, os.urandom(VALUE_BYTES), timeout=60))

    cluster.run("up", "--detach", "--no-gateway", "--config", str(settings))
    try:
        if not filled.exists():
            asyncio.run(load())
            filled.touch()
        yield cluster
    finally:
        cluster.run("down")


def _die(error: BaseException) -> None:
    raise SystemExit(str(error))


async def _write_rows(directory: Path, keys: int) -> None:
    """Write committed rows into the directories of three stopped nodes. Puts would take many minutes."""
    now_ms, settings = time.time_ns() // 10**6, local(3)
    ballot = ballot_make(timestamp_from_ms(now_ms), 1, 1, 1)
    version, view = version_strong(ballot, 0), View(settings, 0)
    for node in settings.nodes:
        engine = RocksEngine.open(directory / node.id / "rows", settings.limits, _die, asyncio.get_running_loop())
        values = random.Random(0)
        for number in range(keys):
            name = b"default\0key%08d" % number
            record = Record(body_pack(version, 0, now_ms, content_pack(TAG_BYTES, values.randbytes(VALUE_BYTES))), b"")
            state = KeyState(ballot, NO_BALLOT, NO_RECORD, ballot, record, NO_ENTRY, False)
            written = None if number % 4096 else asyncio.Event()
            engine.put(view.of(name).prefix + name, state, sync=False, callback=written.set if written else None)
            if written:
                await written.wait()
        await engine.close()


def simulated(folder: Path, options: argparse.Namespace) -> Figures:
    """Run seeds until they have taken 200 snapshots. The simulator's checks include each snapshot's sum."""
    from scripts.harness.simulator.mutants.registry import BACKED_UP
    from scripts.harness.simulator.run import Trial, as_violations
    from scripts.harness.simulator.swarm import draw
    from scripts.harness.simulator.violation import Violation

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


async def _back_up_during_transfers(cluster: Cluster, fault: str, node: str) -> tuple[Figures, int, int]:
    """Return the backup's summary, and the numbers of transfers that succeeded and failed."""
    done, failed, partial = 0, 0, destination.partial_path(cluster.file)

    async def transfer() -> None:
        nonlocal done, failed
        while not backup.done():
            try:
                await kv.atomically(_move)
                done += 1
            except kvclient.KvError:
                failed += 1

    async def kill_later() -> None:
        while not backup.done():
            with suppress(FileNotFoundError):
                if partial.stat().st_size:
                    break
            await asyncio.sleep(0.01)
        await asyncio.to_thread(cluster.control, "kill", node)

    async with cluster.connect() as kv:
        await kv.put_many(dict.fromkeys(ACCOUNTS, OPENING), raise_errors=True)
        if fault in ("dead", "stopped"):
            await asyncio.to_thread(cluster.control, "kill" if fault == "dead" else "pause", node)
        backup = asyncio.create_task(asyncio.to_thread(cluster.back_up))
        await asyncio.gather(*(transfer() for _ in range(4)), *([kill_later()] if fault == "dies" else []))
    if fault != "none":
        await asyncio.to_thread(cluster.control, "resume" if fault == "stopped" else "restart", node)
    return await backup, done, failed


async def _total(cluster: Cluster) -> int:
    async with cluster.connect() as kv:
        return sum([item.value async for item in kv.scan("account/", complete=True)])


def real(folder: Path, options: argparse.Namespace) -> Figures:
    """Take 20 backups during transfers, with each of `FAULTS` in turn, and restore each of them."""
    counts = dict.fromkeys(("backups", "snapshots", "wrong_sums", "transfers", "failed_transfers"), 0)
    with tempfile.TemporaryDirectory() as scratch, running(Path(scratch, "old"), 3000) as old:
        for number in range(20):
            fault, node = FAULTS[number % len(FAULTS)], f"n{number % 3 + 1}"
            summary, done, failed = asyncio.run(_back_up_during_transfers(old, fault, node))
            with running(Path(scratch, str(number)), 0) as new:
                new.run("restore", str(old.file))
                is_wrong = asyncio.run(_total(new)) != OPENING * len(ACCOUNTS)
            for name, count in zip(counts, (1, "snapshot_at" in summary, is_wrong, done, failed), strict=True):
                counts[name] += count
    return counts


async def _waits_s(kv: kvclient.Kv, keys: int, work: asyncio.Task[Any]) -> tuple[list[float], int]:
    """Make strong gets and puts from eight tasks until `work` ends. Return their durations, and how many failed."""
    waits_s, failed = [], 0

    async def call() -> None:
        nonlocal failed
        while not work.done():
            key, began_s = f"key{random.randrange(keys):08}", time.perf_counter()
            try:
                await (kv.get(key) if random.random() < 0.5 else kv.put(key, random.randbytes(VALUE_BYTES)))
            except kvclient.KvError:
                failed += 1
            waits_s.append(time.perf_counter() - began_s)

    await asyncio.gather(work, *(call() for _ in range(8)))
    return waits_s, failed


def wait(folder: Path, options: argparse.Namespace) -> Figures:
    """Alternate between a backup and a period of the same length without one."""

    async def measure(cluster: Cluster) -> Figures:
        figures: Figures = {"requests": 0, "failed": 0, "longest_ms": [], "longest_without_ms": []}
        async with cluster.connect() as kv:
            for _ in range(options.rounds):
                began_s = time.monotonic()
                backup = asyncio.create_task(asyncio.to_thread(cluster.back_up, "--require-snapshot"))
                during, failed = await _waits_s(kv, options.keys, backup)
                without, _ = await _waits_s(
                    kv, options.keys, asyncio.create_task(asyncio.sleep(time.monotonic() - began_s))
                )
                figures["requests"] += len(during)
                figures["failed"] += failed
                figures["longest_ms"].append(round(max(during) * 1000, 1))
                figures["longest_without_ms"].append(round(max(without) * 1000, 1))
        return figures

    with running(folder / str(options.keys), options.keys) as cluster:
        return asyncio.run(measure(cluster))


def rate(folder: Path, options: argparse.Namespace) -> Figures:
    """Time both versions' commands from start to exit, each on its own idle cluster."""
    figures = {}
    with (
        running(folder / f"{options.keys}-before", options.keys, str(options.before.absolute())) as before,
        running(folder / str(options.keys), options.keys) as after,
    ):
        for pace in ("100", "50"):
            rates: dict[Cluster, list[float]] = {before: [], after: []}
            for number in range(options.rounds):
                for cluster in (before, after)[:: -1 if number % 2 else 1]:
                    began_s = time.monotonic()
                    keys = cluster.back_up("--pace", pace, *["--require-snapshot"] * (cluster is after))["keys"]
                    rates[cluster].append(keys / (time.monotonic() - began_s))
            old, new = map(statistics.median, rates.values())
            figures[f"pace {pace}"] = {"before": round(old), "after": round(new), "ratio": round(new / old, 2)}
    return figures


def memory(folder: Path, options: argparse.Namespace) -> Figures:
    """Sample the command's resident memory 50 times a second."""
    peaks = {}
    for keys in (options.keys, 10 * options.keys):
        directory = folder / f"{keys}-rows"
        if not directory.exists():
            with running(directory, 0):
                pass
            asyncio.run(_write_rows(directory, keys))
        with running(directory, 0) as cluster:
            command = cluster.command("backup", str(cluster.file), "--pace", "100", "--require-snapshot")
            process, peak = psutil.Popen(command, stdout=subprocess.DEVNULL), 0
            while process.poll() is None:
                time.sleep(0.02)
                peak = max(peak, process.memory_info().rss)
            if process.returncode:
                raise SystemExit("kvnode backup failed")
            assert json.loads(cluster.run("restore", "--check", "--json", str(cluster.file)))["keys"] == keys
            peaks[keys] = round(peak / 2**20, 1)
    return {"peak_mib": peaks, "ratio": round(peaks[10 * options.keys] / peaks[options.keys], 2)}


def main() -> None:
    """Take one measurement, and print its figures as JSON."""
    measures = {measure.__name__: measure for measure in (simulated, real, wait, rate, memory)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measure", choices=measures)
    parser.add_argument("--keys", type=int, default=100_000, help=f"keys of {VALUE_BYTES} bytes (default: 100,000)")
    parser.add_argument("--rounds", type=int, default=5, help="rounds of `wait` and `rate` (default: 5)")
    parser.add_argument("--before", type=Path, help="for `rate`, the Python of the other version's environment")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="where to keep the filled clusters")
    options = parser.parse_args()
    if min(options.keys, options.rounds) < 1 or (options.measure == "rate" and options.before is None):
        parser.error("keys and rounds must be at least 1, and `rate` requires --before")
    with tempfile.TemporaryDirectory() as folder:
        figures = measures[options.measure]((options.keep or Path(folder)).absolute(), options)
    print(json.dumps({**figures, "machine": machine()}))


if __name__ == "__main__":
    main()
