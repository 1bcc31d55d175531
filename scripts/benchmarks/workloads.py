"""Measure throughput and latency with closed-loop clients against real nodes.

The benchmark starts nodes (three unless --nodes is given) with fsync, in a temporary directory and on free ports.
It drives them from this process with one kvclient on uvloop: N workers, each with one request in flight, on random
keys, after a one-second warm-up.

By default, each repetition also measures the floor, a minimal quorum store (`scripts/floor.py`) driven in the same way.
The ratio of the two medians is largely independent of the machine.

Nodes always connect to each other over TLS. With --tls, a second cluster is patched to run without TLS
(`no_tls/`), and each workload alternates between the two clusters.

Workloads (default: all; select with --workloads):
  strong-put     strong put, which is what a default put runs
  new-key-put    strong put of a key that has never been written
  ttl-put        strong put with a TTL
  strong-get     strong get
  eventual-put   eventual put, with w=1
  eventual-get   eventual get
  first-write    conditional put, using the ETag of the previous put
  one-trip-put   eventual put with exactly_once=False
  mixed          95% strong gets, 5% strong puts
  latency        strong put, one request at a time
  hot-key        strong put, all workers on one key
  hot-add        add, all workers on one key
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import random
import re
import ssl
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple
from unittest.mock import patch

import psutil
import uvloop

import kvclient
from kvclient.errors import KvError
from kvnode import is_compiled
from kvnode.tools.admin import output
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import LOAD, Report, flag, options, some_of
from scripts.benchmarks.common import cpu_s, machine, progress, quantile_ms
from scripts.benchmarks.load import WARM_UP_S, Operation, closed_loop, fill
from scripts.benchmarks.other_stores import PEERS, consecutive_free_ports

FLOOR = Path(__file__).parents[1] / "floor.py"
NO_TLS_DIR = Path(__file__).resolve().parent / "no_tls"
WITHOUT_TLS = " without TLS"
"""Suffix added to the name of a workload that runs without TLS."""
FLOOR_LINE = re.compile(r"floor (put|get): +(\d+) ops/s +p50 +([\d.]+) ms +p99 +([\d.]+) ms")
NEAREST_FLOOR = {
    "strong-put": "put",
    "new-key-put": "put",
    "ttl-put": "put",
    "first-write": "put",
    "eventual-put": "put",
    "one-trip-put": "put",
    "hot-key": "put",
    "hot-add": "put",
    "latency": "put",
    "strong-get": "get",
    "eventual-get": "get",
    "mixed": "get",
}
WORKLOADS = tuple(NEAREST_FLOOR)
KEY_PREFIXES = {"first-write": "cas", "ttl-put": "ttl", "eventual-put": "ev", "one-trip-put": "ev"}
"""The workloads that have keys of their own."""
OPTIONS = options(
    f"nodes {LOAD} repeat",
    workloads=some_of(WORKLOADS),
    floor={"action": argparse.BooleanOptionalAction, "default": True, "help": "also measure the floor"},
    tls=flag("also measure each workload without TLS between nodes"),
)


class Result(NamedTuple):
    """The result of one measurement, or the median of several."""

    ops_per_s: float
    p50_ms: float
    p99_ms: float
    p999_ms: float = 0.0
    cpu_us_per_op: Mapping[str, float] = MappingProxyType({})
    fsyncs_per_s: float = 0.0
    errors: int = 0
    io_calls_per_op: float = 0.0
    """System calls of the client and the nodes that read or write a socket or file. Only Linux counts them."""
    switches_per_op: float = 0.0
    """Context switches of all their threads."""


class Bench:
    """Runs workloads through one client, and tracks the CPU time of the client and node processes."""

    def __init__(self, arguments: argparse.Namespace, kv: kvclient.Kv, cluster: BenchCluster) -> None:
        self.arguments = arguments
        self.kv = kv
        self.value = b"v" * arguments.value_bytes
        self.processes = cluster.processes() | {"client": psutil.Process()}
        self._cluster = cluster
        self._etags: dict[str, str] = {}
        self._filled: dict[str, int] = {}
        self._new_keys = itertools.count()

    async def workload(self, name: str) -> Result:
        """Measure one workload."""
        operation = await self._operation(name)
        workers = 1 if name == "latency" else self.arguments.concurrency
        return await self.measure(operation, workers, self.arguments.keys)

    async def _operation(self, name: str) -> Operation:
        kv, value = self.kv, self.value
        operations: dict[str, Operation] = {
            "strong-put": lambda rng, key: kv.put(key, value, consistency="strong"),
            "new-key-put": lambda rng, key: kv.put(f"new{key}-{next(self._new_keys)}", value, consistency="strong"),
            "ttl-put": lambda rng, key: kv.put(f"ttl{key[3:]}", value, consistency="strong", ttl=3600),
            "latency": lambda rng, key: kv.put(key, value, consistency="strong"),
            "hot-key": lambda rng, key: kv.put("hot", value, consistency="strong"),
            "hot-add": lambda rng, key: kv.add("count", 1),
            # Use separate keys: the first strong read after an eventual write folds the overlay, which is itself a
            # write.
            "eventual-put": lambda rng, key: kv.put(f"ev{key[3:]}", value, w=1),
            "one-trip-put": lambda rng, key: kv.put(f"ev{key[3:]}", value, w=1, exactly_once=False),
            "strong-get": lambda rng, key: kv.get(key, consistency="strong"),
            "eventual-get": lambda rng, key: kv.get(key, consistency="eventual"),
            "mixed": lambda rng, key: (
                kv.put(key, value, consistency="strong") if rng.random() < 0.05 else kv.get(key, consistency="strong")
            ),
            "first-write": self._first_write,
        }
        await self.fill(KEY_PREFIXES.get(name, "key"), self.arguments.keys)
        return operations[name]

    async def _first_write(self, rng: random.Random, key: str) -> None:
        etags = self._etags
        while True:
            key = f"cas{key[3:]}"
            etag = etags.pop(key, None)
            if etag is not None:
                break
            key = f"key{rng.randrange(self.arguments.keys):08}"  # another worker is using that key
        item = await self.kv.put(key, self.value, etag=etag)
        etags[key] = item.etag

    async def fill(self, prefix: str, keys: int) -> None:
        """Write those of the first `keys` keys that do not exist yet. For conditional puts, remember the ETags."""

        async def put(key: str) -> None:
            item = await self.kv.put(key, self.value, w=1 if prefix == "ev" else None)
            if prefix == "cas":
                self._etags[key] = item.etag

        numbers = range(self._filled.get(prefix, 0), keys)
        await fill((f"{prefix}{number:08}" for number in numbers), put)
        self._filled[prefix] = max(keys, self._filled.get(prefix, 0))

    async def measure(self, operation: Operation, workers: int, keys: int) -> Result:
        """Run `operation` in a closed loop of `workers` on random keys, and return the result excluding the warm-up."""
        loop = closed_loop([operation] * workers, self.arguments.seconds, keys=keys, tolerated=KvError)
        (cpu, syncs_per_s, kernel_per_s), samples = await asyncio.gather(self._costs(), loop)
        ops_per_s, errors = samples.per_s, samples.errors.total()
        cpu_us_per_op = {name: used / max(ops_per_s, 1) * 1e6 for name, used in cpu.items()}
        p50_ms, p99_ms, p999_ms = (quantile_ms(samples.latencies_s, part) for part in (0.5, 0.99, 0.999))
        io_calls, switches = (count / max(ops_per_s, 1) for count in kernel_per_s)
        return Result(ops_per_s, p50_ms, p99_ms, p999_ms, cpu_us_per_op, syncs_per_s, errors, io_calls, switches)

    async def _costs(self) -> tuple[dict[str, float], float, list[float]]:
        """Return the rates after the warm-up of each process's CPU time, of all fsyncs, and of `_kernel_counts`."""
        await asyncio.sleep(WARM_UP_S)
        since, cpu, syncs = time.perf_counter(), self._cpu_s(), await self._syncs()
        before = self._kernel_counts()
        await asyncio.sleep(self.arguments.seconds - 0.2)
        counts = [after - first for first, after in zip(before, self._kernel_counts(), strict=True)]
        spent = {name: used - cpu[name] for name, used in self._cpu_s().items()}
        more, seconds = await self._syncs() - syncs, time.perf_counter() - since
        return {name: used / seconds for name, used in spent.items()}, more / seconds, [n / seconds for n in counts]

    def _kernel_counts(self) -> tuple[int, int]:
        """Return how many reads and writes, and how many context switches, all processes have had."""
        io_calls = switches = 0
        for process in self.processes.values():
            with suppress(OSError, AttributeError, psutil.Error):  # A thread has ended, or this is not Linux.
                counters = process.io_counters()
                io_calls += counters.read_count + counters.write_count
                switches += sum(sum(psutil.Process(thread.id).num_ctx_switches()) for thread in process.threads())
        return io_calls, switches

    def _cpu_s(self) -> dict[str, float]:
        return {name: cpu_s(process) for name, process in self.processes.items()}

    async def _syncs(self) -> int:
        return sum(status.get("syncs", 0) for status in await self._cluster.stats())


def median(results: list[Result]) -> Result:
    """Return the median of each field over the repetitions, except for errors, which are summed."""
    columns = {name: [getattr(result, name) for result in results] for name in Result._fields}
    cpu = {
        name: statistics.median(used[name] for used in columns["cpu_us_per_op"]) for name in results[0].cpu_us_per_op
    }
    plain = {
        name: statistics.median(columns[name]) for name in Result._fields if name not in ("cpu_us_per_op", "errors")
    }
    return Result(**plain, cpu_us_per_op=cpu, errors=sum(columns["errors"]))


def run_floor(arguments: argparse.Namespace, concurrency: int) -> dict[str, Result]:
    """Run the baseline `floor.py` with the same settings, and return its "put" and "get" results."""
    command = [sys.executable, str(FLOOR), "--concurrency", str(concurrency), "--seconds", str(arguments.seconds)]
    command += ["--value-bytes", str(arguments.value_bytes), "--keys", str(arguments.keys)]
    environment = {**os.environ, "FLOOR_PORT": str(consecutive_free_ports())}
    stdout = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout
    return {name: Result(float(ops), float(p50), float(p99)) for name, ops, p50, p99 in FLOOR_LINE.findall(stdout)}


@contextmanager
def running_plaintext_cluster(nodes: int) -> Iterator[BenchCluster]:
    """Run a cluster whose nodes do not use TLS. Exit if they still do, because the comparison would be meaningless."""
    search = os.pathsep.join(filter(None, [str(NO_TLS_DIR), os.environ.get("PYTHONPATH")]))
    with ExitStack() as stack:
        with patch.dict(os.environ, PYTHONPATH=search):
            cluster = stack.enter_context(running(nodes))
        with suppress(ssl.SSLError):
            ssl.get_server_certificate(cluster.addresses[0], timeout=30)
            raise SystemExit(
                f"nodes still use TLS; update the patches in {NO_TLS_DIR} to match kvnode/server/security/"
            )
        yield cluster


async def measure_all(
    arguments: argparse.Namespace, clusters: Mapping[str, BenchCluster]
) -> tuple[dict[str, Result], dict[str, Result]]:
    """Return the median results of the workloads and of the baseline (`floor.py`).

    The baseline results are "put", "get" and "latency" (one request at a time). `clusters` maps a workload name suffix
    to the cluster that runs those workloads.
    """
    ours: dict[str, list[Result]] = {name + suffix: [] for name in arguments.workloads for suffix in clusters}
    floor: dict[str, list[Result]] = {}
    async with AsyncExitStack() as stack:
        benches = []
        for suffix, cluster in clusters.items():
            kv = await stack.enter_async_context(cluster.connect(10))
            benches.append((suffix, Bench(arguments, kv, cluster)))
        for repetition in range(arguments.repeat):
            for name in arguments.workloads:
                for suffix, bench in benches:
                    result = await bench.workload(name)
                    ours[name + suffix].append(result)
                    progress(f"{repetition + 1}/{arguments.repeat} {name}{suffix}: {result.ops_per_s:,.0f} ops/s")
            benches.reverse()  # alternate which cluster runs first
            if arguments.floor:
                for name, result in (await asyncio.to_thread(floors, arguments)).items():
                    floor.setdefault(name, []).append(result)
                    progress(f"{repetition + 1}/{arguments.repeat} floor {name}: {result.ops_per_s:,.0f} ops/s")
    return {name: median(r) for name, r in ours.items()}, {name: median(r) for name, r in floor.items()}


def floors(arguments: argparse.Namespace) -> dict[str, Result]:
    """Return the baseline (`floor.py`) results that the selected workloads are compared with."""
    found = run_floor(arguments, arguments.concurrency) if set(arguments.workloads) - {"latency"} else {}
    if "latency" in arguments.workloads:
        found["latency"] = run_floor(arguments, 1)["put"]
    return found


def ratio(name: str, ours: Result, floor: dict[str, Result]) -> float | None:
    """Return the ratio of a workload's throughput to the baseline's, or None if the baseline was not measured.

    For the "latency" workload the ratio is of p50 latencies, so lower is better.
    """
    name = name.removesuffix(WITHOUT_TLS)
    if name == "latency":
        return ours.p50_ms / floor[name].p50_ms if name in floor else None
    nearest = NEAREST_FLOOR[name]
    return ours.ops_per_s / floor[nearest].ops_per_s if nearest in floor else None


def tls_costs(ours: Mapping[str, Result]) -> dict[str, float]:
    """Return the ratio of node CPU time per operation with TLS to that without, for each workload
    measured both ways.
    """
    cpu = {name: sum(result.cpu_us_per_op.values()) - result.cpu_us_per_op["client"] for name, result in ours.items()}
    return {name: cpu[name] / cpu[name + WITHOUT_TLS] for name in ours if cpu.get(name + WITHOUT_TLS)}


# -- output


HEADERS = (
    "workload", "ops/s", "p50 ms", "p99 ms", "p99.9", "syncs/s", "CPU µs/op client", "nodes", "each", "vs floor",
    "I/O calls/op", "switches/op",
)  # fmt: skip


def rows(ours: dict[str, Result], floor: dict[str, Result]) -> list[tuple[object, ...]]:
    """Return the rows of the result table: the workloads, followed by the baseline."""
    made: list[tuple[object, ...]] = []
    for name, result in ours.items():
        cpu = result.cpu_us_per_op
        used = [used for process, used in cpu.items() if process != "client"]
        nodes = f"{sum(used):.0f}", " ".join(f"{one:.0f}" for one in used)
        part = ratio(name, result, floor)
        label = name + (f" ({result.errors} errors)" if result.errors else "")
        formatted = "-" if part is None else f"{part:.2f}" + (" x p50" if name.startswith("latency") else "")
        times = (f"{ms:.2f}" for ms in (result.p50_ms, result.p99_ms, result.p999_ms))
        ops, syncs = f"{result.ops_per_s:,.0f}", f"{result.fsyncs_per_s:,.0f}"
        kernel = f"{result.io_calls_per_op:.2f}", f"{result.switches_per_op:.2f}"
        made.append((label, ops, *times, syncs, f"{cpu.get('client', 0):.0f}", *nodes, formatted, *kernel))
    for name, result in floor.items():
        p50, p99 = f"{result.p50_ms:.2f}", f"{result.p99_ms:.2f}"
        label = "floor put, one at a time" if name == "latency" else f"floor {name}"
        made.append((label, f"{result.ops_per_s:,.0f}", p50, p99, *"-" * (len(HEADERS) - 4)))
    return made


def notes(ours: Mapping[str, Result]) -> list[str]:
    """Return the lines below the result table."""
    return [
        *(
            f"{name}: with TLS the nodes take {cost:.2f} times as much CPU as without"
            for name, cost in tls_costs(ours).items()
        ),
        "ratios compare ops/s with the closest floor operation; for latency they compare p50 (lower is better)",
        f"kvnode runs {'compiled' if is_compiled() else 'as pure Python'}; the floor is always pure Python",
    ]


def json_report(arguments: argparse.Namespace, ours: dict[str, Result], floor: dict[str, Result]) -> dict[str, Any]:
    """Return the document that --json prints."""
    names = ("nodes", "concurrency", "value_bytes", "seconds", "keys", "repeat")
    return {
        "machine": machine(),
        "settings": {name: getattr(arguments, name) for name in names},
        "workloads": {name: {**r._asdict(), "ratio_to_floor": ratio(name, r, floor)} for name, r in ours.items()},
        "cpu_with_tls_to_without": tls_costs(ours),
        "floor": {name: result._asdict() for name, result in floor.items()},
    }


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    if arguments.floor and (missing := PEERS["floor"].missing()):
        output.notice(missing)
        arguments.floor = False
    with ExitStack() as stack:
        clusters = {"": stack.enter_context(running(arguments.nodes))}
        if arguments.tls:
            clusters[WITHOUT_TLS] = stack.enter_context(running_plaintext_cluster(arguments.nodes))
        ours, floor = uvloop.run(measure_all(arguments, clusters))
    return Report(json_report(arguments, ours, floor), HEADERS, rows(ours, floor), notes(ours))
