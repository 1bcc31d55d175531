"""Time the operations that move or read a whole data set, on three nodes.

Two measures always run. `put` is the nodes' CPU time for a strong put of a new key on an empty cluster. `restore`
builds the full cluster from a generated backup with `kvnode up --restore`, and is timed until all nodes serve. It is
left out only if no selected measure needs that cluster. --only selects among the others:

  online-restore, import    The command with its defaults, on an empty cluster, with at most --sample keys.
  purge                     The nodes' CPU time for each of at most --sample tombstones. It waits for gc_grace (60 s).
  backup, default-backup    `kvnode backup` with --pace 100, and with its default.
  rebuild, join             `kvnode replace` for a node that lost its disk, and `kvnode join` for a fourth node.
  restart                   A node after SIGKILL, with a log to replay.
  requests                  Strong and eventual gets and puts of random keys, in a closed loop.
  loaded-backup, loaded-rebuild, anti-entropy
                            A default backup, a rebuild and `kvnode repair`, beside an open loop of strong gets and
                            puts at a quarter of the rate that the cluster sustains.

Commands are timed from their start to their exit. Their CPU time is that of the command and the nodes together. Each
result is printed to stderr when it is known. --results keeps them in a file, to which later runs add their measures and
sizes; the table has a column for each size and engine in that file.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Any, Final

import psutil
import uvloop

import kvclient
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.config.tables import GC_GRACE_MIN_S
from kvnode.local import daemon, plan, statefile
from scripts.benchmarks import large_etcd, large_files
from scripts.benchmarks.cluster import BenchCluster
from scripts.benchmarks.command import LOAD, Report, flag, number, options, path, some_of
from scripts.benchmarks.common import cpu_s, machine, markdown, quantile_ms, write_into
from scripts.benchmarks.load import OpenLoop, Operation, fill
from scripts.benchmarks.workloads import Bench, Result

ON_EMPTY: Final = ("online-restore", "import", "purge")
ON_FULL: Final = (
    "backup", "default-backup", "rebuild", "restart", "requests", "loaded-backup", "anti-entropy", "loaded-rebuild",
    "join",
)  # fmt: skip
"""The measures on the full cluster, in the order in which they run."""
MEASURES: Final = (*ON_EMPTY, *ON_FULL)
SAMPLE_BYTES_MAX: Final = 200 << 20
PUTS_BEFORE_KILL_MAX: Final = 20_000
IDLE_S: Final = 10.0
"""How long the nodes' CPU use without work is measured, to subtract it from that of the purge."""
WAIT_S_MAX: Final = 3600.0
POLL_S: Final = 0.25
TICK_S: Final = 0.001
"""The shortest sleep of the open loop. Without it, the loop would poll and take a core from the nodes."""

Document = dict[str, dict[str, Any]]
"""For each size, the machine and the text of each figure by its title."""
OPTIONS = options(
    f"{LOAD} page storage-engine",
    only=some_of(MEASURES) | {"nargs": "*"},
    sample=number(50_000, "most keys for a measure that writes each through a client"),
    results=path("add each result to this JSON file"),
    etcd=flag("also time a backup, a restore, a rebuild and a join in etcd"),
)


class Figures:
    """The results of this run, together with those that earlier runs have left in the same file."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self._path: Path | None = arguments.results
        self.document: Document = json.loads(self._path.read_bytes()) if self._path and self._path.exists() else {}
        engine = "" if arguments.storage_engine == "auto" else f", {arguments.storage_engine}"
        column = self.document.setdefault(f"{arguments.keys:,} keys of {arguments.value_bytes:,} bytes{engine}", {})
        column["machine"] = machine()
        self._texts: dict[str, str] = column.setdefault("figures", {})

    def note(self, title: str, text: str) -> None:
        """Print a result, and save it."""
        self._texts[title] = text
        print(f"{title}: {text}", file=sys.stderr, flush=True)
        if self._path:
            self._path.write_text(json.dumps(self.document, indent=1), encoding="utf-8")


def table(document: Document) -> tuple[list[str], list[tuple[str, ...]]]:
    """Return the headers and the rows of the result table."""
    columns = [column["figures"] for column in document.values()]
    titles = dict.fromkeys(itertools.chain(*columns))
    return ["Measure", *document], [(title, *(column.get(title, "") for column in columns)) for title in titles]


class Cluster(BenchCluster):
    """A running cluster and a client of it."""

    def __init__(self, config: Config, kv: kvclient.Kv) -> None:
        super().__init__(config)
        self.kv = kv

    def nodes_cpu_s(self) -> dict[int, float]:
        """Return the CPU seconds of each running node, by its process id."""
        found: dict[int, float] = {}
        for node in statefile.running(self.directory).nodes:
            with suppress(psutil.NoSuchProcess):
                found |= {node.pid: cpu_s(psutil.Process(node.pid))} if node.pid else {}
        return found

    async def command(self, *words: str) -> tuple[float, float]:
        """Run a kvnode command, and return its seconds and the CPU seconds of the command and the nodes."""
        before = self.nodes_cpu_s()
        wall_s, command_s = await asyncio.to_thread(run_kvnode, *words, "--data-dir", str(self.directory))
        return wall_s, command_s + sum(used_s - before.get(pid, 0.0) for pid, used_s in self.nodes_cpu_s().items())

    async def lose_disk(self) -> None:
        """Kill n3, and remove its data directory."""
        await self.control("kill", "n3")
        await asyncio.to_thread(shutil.rmtree, self.directory / "n3")


def run_kvnode(*words: str) -> tuple[float, float]:
    """Run a kvnode command, and return its wall and CPU seconds."""
    began_s, command = time.perf_counter(), [sys.executable, "-P", "-m", "kvnode", *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        assert process.stdout is not None
        printed = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)  # `os.times` would also count the clusters that have ended
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise SystemExit(f"kvnode {words[0]} failed: {printed}")
    return time.perf_counter() - began_s, usage.ru_utime + usage.ru_stime


@contextmanager
def up(*options: str) -> Iterator[psutil.Process]:
    """Run `kvnode up` in the foreground, and yield its process once it has listed the nodes as serving."""
    command = [sys.executable, "-P", "-m", "kvnode", "up", "--no-gateway", "--owner", str(os.getpid()), *options]
    with (
        TemporaryFile("w+") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as process,
    ):
        try:
            assert process.stdout is not None
            listed = list(itertools.takewhile(lambda line: not line.startswith("cluster in"), process.stdout))
            if sum("serving" in line.split() for line in listed) != 3:
                log.seek(0)
                raise SystemExit(f"kvnode up failed: {log.read()}")
            yield psutil.Process(process.pid)
        finally:
            process.terminate()


class Run:
    """One run of the benchmark. It has a method `measure_NAME` for each name in `MEASURES`."""

    def __init__(self, arguments: argparse.Namespace, folder: Path) -> None:
        self.figures = Figures(arguments)
        self._arguments, self._folder = arguments, folder
        self._keys, self._value_bytes = arguments.keys, arguments.value_bytes
        self._sample = max(1, min(self._keys, arguments.sample, SAMPLE_BYTES_MAX // max(1, self._value_bytes)))
        self._rng = random.Random(1)
        self._value = large_files.random_text(self._rng, self._value_bytes).decode()
        self._put = Result(0.0, 0.0, 0.0)
        self._sustained_per_s = 0.0

    async def run(self) -> None:
        """Run the selected measures."""
        selected = [name for name in MEASURES if name in self._arguments.only]
        for name in ("put", *(name for name in selected if name in ON_EMPTY)):
            async with self._empty_cluster(name) as cluster:
                await self._measure(name, cluster)
        if selected and not set(selected) & set(ON_FULL):
            return
        async with self._restored_cluster() as cluster:
            await self._note_memory(cluster, "after the start")
            self.figures.note("Disk of a node", f"{cluster.disk_bytes() / self._keys:,.0f} bytes/key")
            for name in (name for name in selected if name in ON_FULL):
                await cluster.until_equal(WAIT_S_MAX)  # this also verifies the previous measure
                await self._measure(name, cluster)
            await self._check_keys(cluster)

    async def _measure(self, name: str, cluster: Cluster) -> None:
        await getattr(self, "measure_" + name.replace("-", "_"))(cluster)

    # -- clusters

    def _config(self, name: str) -> Config:
        config = plan.on_free_ports(configuration.local(3, self._folder / name))
        config = replace(config, storage_engine=self._arguments.storage_engine)
        return configuration.parse(f"{config.to_toml()}\n[stores.purged]\ngc_grace = {GC_GRACE_MIN_S}\n", self._folder)

    @asynccontextmanager
    async def _empty_cluster(self, name: str) -> AsyncIterator[Cluster]:
        config = self._config(name)
        with daemon.cluster(config):
            async with kvclient.connect([node.address for node in config.nodes], timeout=30) as kv:
                yield Cluster(config, kv)
        shutil.rmtree(config.data_dir)

    @asynccontextmanager
    async def _restored_cluster(self) -> AsyncIterator[Cluster]:
        config, file, backup = self._config("full"), self._folder / "full.toml", self._folder / "seed.gz"
        file.write_text(config.to_toml(), encoding="utf-8")
        large_files.write_backup(backup, self._keys, self._value_bytes, config.partitions)
        async with AsyncExitStack() as stack:
            began_s = time.perf_counter()
            supervisor = stack.enter_context(up("--config", str(file), "--restore", str(backup)))
            served_s, used_s = time.perf_counter(), sum(map(cpu_s, (supervisor, *supervisor.children())))
            self._note_rate("Restore three nodes, until they serve", self._keys, served_s - began_s, used_s)
            backup.unlink()
            kv = await stack.enter_async_context(kvclient.connect([node.address for node in config.nodes], timeout=30))
            cluster = Cluster(config, kv)
            await cluster.until_equal(WAIT_S_MAX)
            self.figures.note("Then, until the Merkle trees are built", f"{time.perf_counter() - served_s:.1f} s")
            yield cluster

    # -- shared steps

    def _random_key(self) -> str:
        """Return a random key. Those of the closed loop would be the same in each measure, and therefore cached."""
        return f"key{self._rng.randrange(self._keys):08}"

    async def _closed_loop(self, cluster: Cluster, operation: Operation) -> Result:
        bench = Bench(self._arguments, cluster.kv, cluster)
        result = await bench.measure(operation, self._arguments.concurrency, self._keys)
        if result.errors:
            raise SystemExit(f"{result.errors} requests failed on a healthy cluster")
        return result

    def _note_rate(self, title: str, keys: int, wall_s: float, used_s: float) -> None:
        per_key = f"{wall_s / keys * 1e6:,.1f} µs/key, CPU {used_s / keys * 1e6:,.0f} µs/key"
        sample = f" ({keys:,} keys)" if keys != self._keys else ""
        self.figures.note(title, f"{wall_s:.1f} s; {per_key}{sample}")

    async def _note_memory(self, cluster: Cluster, when: str) -> None:
        rss_bytes = max(status["rss_bytes"] for status in await cluster.stats())
        self.figures.note(f"Memory of a node {when}", f"{rss_bytes / 2**20:,.0f} MiB")

    async def _check_keys(self, cluster: Cluster) -> None:
        for key in [self._random_key() for _ in range(200)]:
            if await cluster.kv.get(key, consistency="strong") is None:
                raise SystemExit(f"the cluster has lost the key {key}")

    async def _under_load(self, cluster: Cluster, title: str, work: Callable[[], Awaitable[float]]) -> None:
        """Run `work`, which returns the seconds to report, beside clients at a quarter of the sustainable rate."""

        async def request(*_: object) -> None:
            key = self._random_key()
            if self._rng.random() < 0.5:
                await cluster.kv.get(key, consistency="strong")
            else:
                await cluster.kv.put(key, self._value, consistency="strong")

        self._sustained_per_s = self._sustained_per_s or (await self._closed_loop(cluster, request)).ops_per_s
        load, per_s = OpenLoop(kvclient.KvError, TICK_S), max(1, round(self._sustained_per_s / 4))
        load.phase = "before"
        async with load.sending({"strong": request}, per_s):
            await asyncio.sleep(self._arguments.seconds)
            load.phase = "during"
            wall_s = await work()
        p99 = " to ".join(
            f"{quantile_ms(load.latencies_s(phase, 'strong'), 0.99):.1f}" for phase in ("before", "during")
        )
        clients = f"{per_s:,} requests/s, {load.failed()} failed, p99 from {p99} ms"
        self.figures.note(title, f"{wall_s:.1f} s; {clients}")

    # -- measures on an empty cluster

    async def measure_put(self, cluster: Cluster) -> None:
        """Measure strong puts of new keys, as the median of three rounds."""
        numbers = itertools.count()

        def put(*_: object) -> Awaitable[object]:
            return cluster.kv.put(f"new{next(numbers)}", self._value, consistency="strong")

        rounds = [await self._closed_loop(cluster, put) for _ in range(3)]
        self._put = sorted(rounds, key=lambda result: result.ops_per_s)[1]
        self.figures.note("Nodes' CPU time for a strong put on an empty cluster", f"{_nodes_us(self._put):,.0f} µs")

    async def measure_online_restore(self, cluster: Cluster) -> None:
        """Measure `kvnode restore`."""
        file = cluster.directory / "sample.gz"
        large_files.write_backup(file, self._sample, self._value_bytes, Config.partitions)
        self._note_rate("Restore into running nodes", self._sample, *await cluster.command("restore", str(file)))

    async def measure_import(self, cluster: Cluster) -> None:
        """Measure `kvnode import`."""
        file = cluster.directory / "sample.jsonl"
        large_files.write_export(file, self._sample, self._value_bytes)
        self._note_rate("Import", self._sample, *await cluster.command("import", str(file)))

    async def measure_purge(self, cluster: Cluster) -> None:
        """Measure the nodes' CPU time from the last delete until no tombstone is left, less that of idle nodes."""

        async def until(is_done: Callable[[float, bool], bool]) -> tuple[float, float]:
            began_s, before_s = time.perf_counter(), sum(cluster.nodes_cpu_s().values())
            while (waited_s := time.perf_counter() - began_s) < WAIT_S_MAX:
                if is_done(waited_s, all(status["tombstones"]["count"] == 0 for status in await cluster.stats())):
                    return waited_s, sum(cluster.nodes_cpu_s().values()) - before_s
                await asyncio.sleep(4 * POLL_S)
            raise SystemExit(f"the tombstones were not purged within {WAIT_S_MAX:g} s")

        idle_s, idle_used_s = await until(lambda waited_s, is_purged: waited_s >= IDLE_S)
        store, keys = cluster.kv.store("purged"), [f"key{number:08}" for number in range(self._sample)]
        await fill(keys, lambda key: store.put(key, self._value, consistency="strong"))
        await fill(keys, lambda key: store.delete(key, consistency="strong"))
        wall_s, used_s = await until(lambda waited_s, is_purged: is_purged and waited_s >= GC_GRACE_MIN_S)
        each_us = (used_s - idle_used_s * wall_s / idle_s) / self._sample * 1e6
        text = f"{each_us:,.0f} µs, {each_us / _nodes_us(self._put):.2f} of a put ({self._sample:,} keys)"
        self.figures.note("Nodes' CPU time for a purged tombstone", text)

    # -- measures on the full cluster

    async def _back_up(self, cluster: Cluster, *options: str) -> tuple[float, float]:
        file = self._folder / "backup.gz"
        took = await cluster.command("backup", str(file), *options)
        file.unlink()
        return took

    async def measure_backup(self, cluster: Cluster) -> None:
        """Measure a backup without pauses."""
        self._note_rate("Backup with `--pace 100`", self._keys, *await self._back_up(cluster, "--pace", "100"))

    async def measure_default_backup(self, cluster: Cluster) -> None:
        """Measure a backup with the default pace."""
        self._note_rate("Backup with the default", self._keys, *await self._back_up(cluster))

    async def measure_rebuild(self, cluster: Cluster) -> None:
        """Measure the replacement of a node that lost its disk, including the start of its process."""
        await cluster.lose_disk()
        self._note_rate("Rebuild a node", self._keys, *await cluster.command("replace", "n3", "--yes"))

    async def measure_join(self, cluster: Cluster) -> None:
        """Measure the addition of a fourth node, until the others have dropped the keys that moved."""
        self._note_rate("Add a fourth node", self._keys, *await cluster.command("join", "n4", "--yes"))

    async def measure_restart(self, cluster: Cluster) -> None:
        """Measure the start of a node that was killed after a burst of puts."""
        keys = [self._random_key() for _ in range(min(self._sample, PUTS_BEFORE_KILL_MAX))]
        await fill(keys, lambda key: cluster.kv.put(key, self._value, consistency="strong"))
        await cluster.control("kill", "n3")
        began_s = time.perf_counter()
        await cluster.control("restart", "n3")
        serves_s = time.perf_counter() - began_s
        trees_s = serves_s + await cluster.until_equal(WAIT_S_MAX)
        self.figures.note(
            "Restart after SIGKILL", f"serves after {serves_s:.1f} s, has its trees after {trees_s:.1f} s"
        )

    async def measure_requests(self, cluster: Cluster) -> None:
        """Measure gets and puts. Those with w=1 come last, because a strong get after one is a write (R20)."""
        kv, put = cluster.kv, partial(cluster.kv.put, value=self._value)
        calls: dict[str, Callable[[str], Awaitable[object]]] = {
            "Strong gets": partial(kv.get, consistency="strong"),
            "Eventual gets": partial(kv.get, consistency="eventual"),
            "Strong puts": partial(put, consistency="strong"),
            "Puts with w=1": partial(put, w=1),
        }
        for title, call in calls.items():
            result = await self._closed_loop(cluster, lambda rng, key: call(self._random_key()))  # noqa: B023
            self.figures.note(f"{title} of random keys", f"{result.ops_per_s:,.0f}/s, p99 {result.p99_ms:.1f} ms")
        await self._note_memory(cluster, "after these requests")

    async def measure_loaded_backup(self, cluster: Cluster) -> None:
        """Measure a default backup, and its effect on clients."""

        async def work() -> float:
            return (await self._back_up(cluster))[0]

        await self._under_load(cluster, "Default backup under load", work)

    async def measure_anti_entropy(self, cluster: Cluster) -> None:
        """Measure one comparison of all replicas while writes are in flight."""

        async def work() -> float:
            return (await cluster.command("repair"))[0]

        await self._under_load(cluster, "Anti-entropy under load", work)

    async def measure_loaded_rebuild(self, cluster: Cluster) -> None:
        """Measure a rebuild, and its effect on clients. Their latency includes the loss of the node."""

        async def work() -> float:
            await cluster.lose_disk()
            return (await cluster.command("replace", "n3", "--yes"))[0]

        await self._under_load(cluster, "Rebuild a node under load", work)


def _nodes_us(result: Result) -> float:
    return sum(used for name, used in result.cpu_us_per_op.items() if name != "client")


async def measure(arguments: argparse.Namespace) -> Document:
    """Run the selected measures, and return all results."""
    if arguments.etcd and (problem := large_etcd.missing()):
        raise SystemExit(f"{problem} Install what is missing, or leave out --etcd.")
    with TemporaryDirectory(prefix="kvnode-bench-") as folder:
        run = Run(arguments, Path(folder))
        await run.run()
        if arguments.etcd:
            await large_etcd.measure(Path(folder), arguments.keys, arguments.value_bytes, run.figures.note)
    return run.figures.document


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    document = uvloop.run(measure(arguments))
    if arguments.page:
        write_into(arguments.page, "bench.py large", markdown(*table(document)))
    return Report(document, *table(document))
