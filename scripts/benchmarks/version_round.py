"""One round of `bench.py versions`: measure the installed kvnode in the current directory, and print JSON.

This program runs under each of the compared versions. It therefore uses only the commands and calls of release 0.2,
and imports only `load` from the clone.
"""

from __future__ import annotations

import itertools
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import uvloop

import kvclient

if TYPE_CHECKING:
    from scripts.benchmarks import load
else:  # The clone's root on the path could shadow the other release.
    sys.path.append(str(Path(__file__).parent))
    import load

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
    """Measure puts and gets in a closed loop, with the CPU time of the nodes and the client."""
    numbers, figures = itertools.count(), dict[str, float]()

    def cpu_s() -> float:
        return float(sum(sum(one.cpu_times()[:2]) for one in (*nodes, psutil.Process())))

    async with kvclient.connect(addresses, consistency="strong", timeout=30) as kv:
        await kv.put_many(dict.fromkeys(load.key_names(WARM_KEYS), VALUE), raise_errors=True)
        workloads: dict[str, load.Operation] = {
            "strong put": lambda rng, key: kv.put(key, VALUE),
            "strong get": lambda rng, key: kv.get(key),
            "strong put of a new key": lambda rng, key: kv.put(f"new{key}-{next(numbers)}", VALUE),
            "put with w=1": lambda rng, key: kv.put(f"w{key}", VALUE, consistency="eventual", w=1),
        }
        for name, operation in workloads.items():
            done = await load.closed_loop([operation] * WORKERS, seconds, keys=WARM_KEYS, meter=cpu_s)
            figures |= {f"{name}, per second": done.per_s, f"{name}, CPU µs": done.metered_us}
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
