"""One round of `versions.py`: measure the installed kvnode in the current directory, and print the figures as JSON.

This program runs under each of the compared versions. It therefore uses only the commands and calls of release 0.2,
and imports nothing from the clone.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil  # type: ignore[import-untyped]
import uvloop

import kvclient

WORKERS = 64
WARM_KEYS = 10_000
VALUE = b"v" * 100


def command(*arguments: str) -> float:
    """Run a kvnode command on the cluster in `data`, and return its duration in seconds."""
    begin = time.perf_counter()
    done = subprocess.run(
        [sys.executable, "-I", "-m", "kvnode", *arguments, "--data-dir", "data"], capture_output=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"kvnode {arguments[0]} failed: {done.stderr.decode(errors='replace')}")
    return time.perf_counter() - begin


@contextmanager
def cluster(ports: list[int]) -> Iterator[list[psutil.Process]]:
    """Run a new cluster for the duration of the block, and yield its node processes."""
    tables = (f'[[nodes]]\nid = "n{port}"\nhost = "127.0.0.1"\nport = {port}\n' for port in ports)
    Path("cluster.toml").write_text(f'[cluster]\nname = "bench"\n{"".join(tables)}[stores.default]\nreplicas = 3\n')
    command("up", "--detach", "--no-gateway", "--config", "cluster.toml")
    try:
        listeners = (one for one in psutil.net_connections() if one.status == psutil.CONN_LISTEN)
        yield [psutil.Process(pid) for pid in {one.pid for one in listeners if one.laddr.port in ports}]
    finally:
        command("down")
        shutil.rmtree("data")


async def rates(addresses: list[str], nodes: list[psutil.Process], seconds: float) -> dict[str, float]:
    """Measure strong puts and gets in a closed loop, with the CPU time of the nodes and the client."""
    rng, numbers, done = random.Random(0), itertools.count(), 0
    figures: dict[str, float] = {}

    def sample() -> tuple[float, float, float]:
        return done, time.perf_counter(), sum(sum(one.cpu_times()[:2]) for one in (*nodes, psutil.Process()))

    async def worker(operation: Callable[[str], Awaitable[object]], until: float) -> None:
        nonlocal done
        while time.perf_counter() < until:
            await operation(f"key{rng.randrange(WARM_KEYS):08}")
            done += 1

    async with kvclient.connect(addresses, consistency="strong", timeout=30) as kv:
        await kv.put_many({f"key{number:08}": VALUE for number in range(WARM_KEYS)})
        workloads: dict[str, Callable[[str], Awaitable[object]]] = {
            "strong put": lambda key: kv.put(key, VALUE),
            "strong get": kv.get,
            "strong put of a new key": lambda key: kv.put(f"new{key}-{next(numbers)}", VALUE),
        }
        for name, operation in workloads.items():
            workers = asyncio.gather(*(worker(operation, time.perf_counter() + 1 + seconds) for _ in range(WORKERS)))
            await asyncio.sleep(1)
            before = sample()
            await workers
            count, wall_s, cpu_s = (end - begin for begin, end in zip(before, sample(), strict=True))
            figures |= {f"{name}, per second": count / wall_s, f"{name}, CPU µs": cpu_s / count * 1e6}
    return figures


def measure(ports: list[int], seconds: float, keys: int) -> dict[str, float]:
    """Measure `import` and `restore` into empty clusters, and then the rates and the memory of the restored one."""
    lines = (json.dumps({"key": f"row{number:08}", "value": f"{number:098}"}) + "\n" for number in range(keys))
    Path("rows.jsonl").write_text("".join(lines))
    with cluster(ports):
        figures = {"import, keys per second": keys / command("import", "rows.jsonl")}
        command("backup", "backup.gz", "--pace", "100")
    with cluster(ports) as nodes:
        figures["restore, keys per second"] = keys / command("restore", "backup.gz")
        figures |= uvloop.run(rates([f"127.0.0.1:{port}" for port in ports], nodes, seconds))
        figures["peak memory of a node, MB"] = max(map(peak_bytes, nodes)) / 1e6
    return figures


def peak_bytes(process: psutil.Process) -> int:
    """Return the peak resident set size of a process on Linux, and its current one elsewhere."""
    status = Path(f"/proc/{process.pid}/status")
    if not status.exists():
        return int(process.memory_info().rss)
    return int(status.read_text().partition("VmHWM:")[2].split()[0]) * 1024


if __name__ == "__main__":
    print(json.dumps(measure(**json.loads(sys.argv[1]))))
