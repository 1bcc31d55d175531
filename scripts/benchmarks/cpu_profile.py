"""Break down the nodes' CPU time per request by component (`bench.py parts`).

While three nodes serve strong puts and then strong gets, `perf` samples their stacks 500 times per CPU second. Each
sample is attributed to the innermost recognized function: a kernel socket or file call, a library, or a kvnode package
(see ARCHITECTURE.md). Interpreter functions are attributed to their caller. This requires compiled modules, because
`perf` cannot see the names of interpreted functions.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final

import psutil
import uvloop

import kvnode
from kvclient.errors import KvError
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import LOAD, Report, options, saved
from scripts.benchmarks.common import markdown, write_into
from scripts.benchmarks.load import WARM_UP_S, Operation, closed_loop, fill, key_names

EVERY_NS: Final = 1_999_000
OTHERS: Final = "Python interpreter and uncompiled code"
LIBRARIES: Final = (
    (re.compile(r"\b(tcp|sock|inet|ip|ep|epoll|eventfd)_"), "kernel: sockets, waiting"),
    (re.compile(r"\b(ext4|xfs|btrfs|jbd2|blk|submit_bio|vfs_fsync)"), "kernel: files, syncing"),
    (re.compile(r"rocksdict"), "RocksDB"),
    (re.compile(r"msgpack|msgspec|crc32c|xxhash"), "msgpack, msgspec, checksums"),
    (re.compile(r"uvloop"), "event loop"),
)
"""Patterns that map a stack frame's symbol and library to a component. The first match wins."""
OURS: Final = re.compile(r"\bCPy(?:Def|Py)_(\w+)")
"""Matches a mypyc-compiled function and captures its module, class and function names, joined by "___"."""


def packages_by_prefix(modules: Iterable[Path]) -> dict[str, str]:
    """Map each symbol prefix that mypyc may use for these compiled modules to the module's package.

    mypyc identifies a module by the shortest unique suffix of its dotted name. `modules` are relative paths, such as
    `kvnode/core/paxos/register.so`, whose package is "core". The parts of `kvnode.server` count as packages, and
    `kvclient` is one although a wheel has it in `kvnode/_client`.
    """
    packages: dict[str, str] = {}
    for module in modules:
        names = [name.partition(".")[0] for name in module.parts if not name.startswith("__init__.")]
        package = "kvclient" if "kvclient" in names else names[2 if names[1] == "server" else 1]
        packages |= {"___".join(names[start:]): package for start in range(len(names))}
    return packages


_INSTALLED: Final = Path(kvnode.__path__[0]).parent
PACKAGES: Final = packages_by_prefix(path.relative_to(_INSTALLED) for path in _INSTALLED.glob("kv*/**/*.so"))

OPTIONS = options(f"nodes {LOAD} page", before=saved("compare with earlier --json output"))
Parts = dict[str, dict[str, float]]
"""For "put" and "get": CPU microseconds per request by component, summed over all nodes."""


async def measure(arguments: argparse.Namespace, cluster: BenchCluster) -> Parts:
    """Return the CPU time per component of a strong put and of a strong get."""
    value, found = b"v" * arguments.value_bytes, {}
    nodes = cluster.processes().values()
    async with cluster.connect(10) as kv:
        store = kv.store("default", consistency="strong")
        await fill(key_names(arguments.keys), partial(store.put, value=value))
        operations: dict[str, Operation] = {
            "put": lambda _, key: store.put(key, value),
            "get": lambda _, key: store.get(key),
        }
        for name, operation in operations.items():
            workers, seconds = [operation] * arguments.concurrency, arguments.seconds
            loop = closed_loop(workers, seconds, keys=arguments.keys, tolerated=KvError, meter=cluster.cpu_s)
            samples, done = await asyncio.gather(_sample(nodes, seconds), loop)
            sample_us = done.metered_us / samples.total()
            found[name] = {part: count * sample_us for part, count in samples.most_common()}
    return found


async def _sample(nodes: Iterable[psutil.Process], seconds: float) -> Counter[str]:
    await asyncio.sleep(WARM_UP_S)
    with tempfile.NamedTemporaryFile(prefix="kvnode-perf-") as file:
        record = ("record", "--quiet", "--event", "cpu-clock", "--count", str(EVERY_NS), "--call-graph", "dwarf")
        targets = (
            "--output",
            file.name,
            "--pid",
            ",".join(str(node.pid) for node in nodes),
            "--",
            "sleep",
            str(seconds),
        )
        recorder = await asyncio.create_subprocess_exec("perf", *record, *targets)
        if await recorder.wait():
            raise SystemExit("perf could not profile the nodes; see its output above")
        script = ("perf", "script", "--force", "--no-inline", "--fields", "pid,ip,sym,dso", "--input", file.name)
        output = await asyncio.to_thread(subprocess.run, script, capture_output=True, text=True, check=True)
    return Counter(classify_stack(stack.splitlines()[1:]) for stack in output.stdout.split("\n\n") if stack.strip())


def classify_stack(stack: Iterable[str]) -> str:
    """Return the component that a sampled stack is attributed to.

    `stack` has one line per frame, with symbol and library, innermost first.
    """
    for function in stack:
        if ours := OURS.search(function):
            names = ours[1].split("___")
            prefixes = ("___".join(names[:end]) for end in range(len(names) - 1, 0, -1))
            return "kvnode: " + next((PACKAGES[prefix] for prefix in prefixes if prefix in PACKAGES), names[0])
        for pattern, part in LIBRARIES:
            if pattern.search(function):
                return part
    return OTHERS


def rows(found: Parts, before: Parts) -> list[tuple[str, ...]]:
    """Return the table rows, ordered by descending cost per put. If `before` is not empty, its figures are included."""
    columns = [measured[name] for name in ("put", "get") for measured in (before, found) if measured]
    parts = sorted({part for column in columns for part in column}, key=lambda part: -found["put"].get(part, 0))
    made = [(part, *(f"{column.get(part, 0):.1f}" for column in columns)) for part in parts]
    return [*made, ("all", *(f"{sum(column.values()):.1f}" for column in columns))]


def headers(before: Parts) -> tuple[str, ...]:
    """Return the column headers for `rows`."""
    return ("µs on all nodes", *(("put before", "put", "get before", "get") if before else ("put", "get")))


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    if not (kvnode.is_compiled() and shutil.which("perf")):
        raise SystemExit(
            "parts needs perf (apt install linux-perf) and compiled modules (`KVNODE_COMPILE=1 scripts/test`)"
        )
    with running(arguments.nodes) as cluster:
        found, before = uvloop.run(measure(arguments, cluster)), arguments.before or {}
    if arguments.page:
        write_into(arguments.page, "bench.py parts", markdown(headers(before), rows(found, before)))
    return Report(found, headers(before), rows(found, before))
