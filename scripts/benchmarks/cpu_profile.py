"""Break down the nodes' CPU time per request by component (`bench.py parts`).

While three nodes serve strong puts and then strong gets, `perf` samples their stacks 500 times per CPU second. Each
sample is attributed to the innermost recognized function: a kernel socket or file call, a library, or a kvnode package
(see ARCHITECTURE.md). Interpreter functions are attributed to their caller. This requires compiled modules, because
`perf` cannot see the names of interpreted functions.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import re
import subprocess
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Final

import psutil  # type: ignore[import-untyped]

import kvclient
import kvnode
from kvclient.errors import KvError
from kvnode.local.statefile import State
from scripts.benchmarks.common import WARM_UP_S, closed_loop, cpu_s, fill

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

Operation = Callable[[random.Random, str], Awaitable[object]]
Parts = dict[str, dict[str, float]]
"""For "put" and "get": CPU microseconds per request by component, summed over all nodes."""


async def measure(arguments: argparse.Namespace, state: State) -> Parts:
    """Return the CPU time per component of a strong put and of a strong get."""
    value, found = b"v" * arguments.value_bytes, {}
    nodes = [psutil.Process(node.pid) for node in state.nodes]
    async with kvclient.connect([node.address for node in state.nodes], timeout=10) as kv:
        store = kv.store("default", consistency="strong")
        await fill((f"key{number:08}" for number in range(arguments.keys)), partial(store.put, value=value))
        operations: dict[str, Operation] = {
            "put": lambda _, key: store.put(key, value),
            "get": lambda _, key: store.get(key),
        }
        for name, operation in operations.items():
            samples, used_s, (latencies, _) = await asyncio.gather(
                _sample(nodes, arguments.seconds),
                _used_s(nodes, arguments.seconds),
                closed_loop(operation, arguments.concurrency, arguments.keys, arguments.seconds, KvError),
            )
            sample_us = used_s / samples.total() / len(latencies) * 1e6
            found[name] = {part: count * sample_us for part, count in samples.most_common()}
    return found


async def _used_s(nodes: Iterable[psutil.Process], seconds: float) -> float:
    await asyncio.sleep(WARM_UP_S)
    before_s = sum(map(cpu_s, nodes))
    await asyncio.sleep(seconds)
    return sum(map(cpu_s, nodes)) - before_s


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
