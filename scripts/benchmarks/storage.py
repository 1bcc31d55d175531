#!/usr/bin/env python3
"""Benchmark restarts after SIGKILL and strong gets, with few and with many keys, and the pauses of checkpoints.

The keys are written straight into the storage engines of three stopped nodes, which is much faster than through a
client. The longest pause of the event loop is measured meanwhile, and again with large values. The nodes then start and
verify a sample of the keys. Before each kill, a client overwrites random keys, so that the node has a log to replay.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Iterable, Iterator, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NoReturn

import psutil  # type: ignore[import-untyped]
import uvloop
from xxhash import xxh3_64_intdigest

sys.path.append(str(Path(__file__).resolve().parents[2]))  # `scripts` is imported from the clone; it is not installed

import kvclient
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.core.model.record import KeyState, Record
from kvnode.local import daemon, plan, statefile
from kvnode.server.process.process import SWITCH_INTERVAL_S
from kvnode.server.storage.rocksdb import RocksEngine
from scripts.benchmarks.common import closed_loop, cpu_s, fill, machine, markdown

VALUE_BYTES = 100
LARGE_VALUE_BYTES = 10_000
FEW_KEYS = 10_000
GROUP_ROWS = 64
GETS_IN_FLIGHT = 64
GET_S = 2.0
BUILD_S_MAX = 600.0
TICK_S = 0.001


@dataclass(slots=True)
class Pauses:
    """The longest time between two runs of a timer that is due every millisecond."""

    wall_ms: float = 0.0
    cpu_ms: float = 0.0
    """The event loop's own CPU time, which other load on the machine does not affect."""

    async def watch(self) -> None:
        """Measure until cancelled."""
        while True:
            wall_s, cpu_s = time.perf_counter(), time.thread_time()
            await asyncio.sleep(TICK_S)
            self.wall_ms = max(self.wall_ms, (time.perf_counter() - wall_s) * 1e3)
            self.cpu_ms = max(self.cpu_ms, (time.thread_time() - cpu_s) * 1e3)


def _fail(error: BaseException) -> NoReturn:
    print(error, file=sys.stderr)
    os._exit(1)


def _key(number: int) -> str:
    return f"key{number:08}"


def _row_key(config: Config, key: str) -> bytes:
    name = b"default\0" + key.encode()
    return (xxh3_64_intdigest(name) % config.partitions).to_bytes(2, "big") + name


def _rows(config: Config, model: KeyState, keys: int, value_bytes: int) -> Iterator[tuple[bytes, KeyState]]:
    """Yield copies of the row `model` with new keys, and with values that are random but equal on every node."""
    rng, header = random.Random(0), model.committed.body[:-VALUE_BYTES]
    for number in range(keys):
        record = Record(header + rng.randbytes(value_bytes), model.committed.dedup_table)
        yield _row_key(config, _key(number)), model._replace(committed=record)


async def _write(path: Path, config: Config, rows: Iterable[tuple[bytes, KeyState]], pauses: Pauses) -> None:
    """Write rows to a stopped node's engine in synced groups, as fast as it takes them."""
    engine = RocksEngine.open(path, config.limits, _fail, asyncio.get_running_loop())
    watching, left = asyncio.create_task(pauses.watch()), iter(rows)
    while group := list(islice(left, GROUP_ROWS)):
        written = asyncio.Event()
        for key, state in group:
            engine.put(key, state, sync=True, callback=written.set)
        await written.wait()
    watching.cancel()
    await engine.close()


async def _model_row(config: Config) -> KeyState:
    """Create the cluster, and return the row that a strong put leaves."""
    with daemon.cluster(config):
        async with kvclient.connect([node.address for node in config.nodes], timeout=60) as kv:
            await kv.put(_key(0), os.urandom(VALUE_BYTES), consistency="strong", w=3)
            await asyncio.sleep(0.5)  # for the commit notification
    engine = RocksEngine.open(config.data_dir / "n1" / "rows", config.limits, _fail, asyncio.get_running_loop())
    model = engine.load(_row_key(config, _key(0)))
    await engine.close()
    if model is None or not model.committed.body:
        raise SystemExit("n1 did not store the first key")
    return model


async def _restarts_s(config: Config, keys: int, options: argparse.Namespace) -> dict[str, list[float]]:
    """Return the wall and CPU seconds from each start of a killed node until it serves."""
    times_s: dict[str, list[float]] = {"wall": [], "cpu": []}
    rng = random.Random(0)
    with daemon.cluster(config):
        async with kvclient.connect([node.address for node in config.nodes], consistency="strong", timeout=60) as kv:
            if not all([await kv.get(_key(rng.randrange(keys))) for _ in range(100)]):
                raise SystemExit("the nodes do not serve the keys that were written into their directories")
            for _ in range(options.rounds):
                written = (_key(rng.randrange(keys)) for _ in range(options.puts))
                await fill(written, lambda key: kv.put(key, os.urandom(VALUE_BYTES)))
                await asyncio.to_thread(statefile.send_request, config.data_dir, 60, do="kill", node="n3")
                started_s = time.perf_counter()
                await asyncio.to_thread(statefile.send_request, config.data_dir, 600, do="restart", node="n3")
                times_s["wall"].append(time.perf_counter() - started_s)
                times_s["cpu"].append(cpu_s(psutil.Process(statefile.running(config.data_dir).nodes[-1].pid)))
    return times_s


async def _get_rates(configs: Mapping[int, Config], rounds: int) -> dict[int, list[float]]:
    """Return the strong gets per second of each cluster, on random ones of its keys, in alternating rounds."""
    rates: dict[int, list[float]] = {keys: [] for keys in configs}
    async with AsyncExitStack() as stack:
        clients = {}
        for keys, config in configs.items():
            stack.enter_context(daemon.cluster(config))
            connecting = kvclient.connect([node.address for node in config.nodes], consistency="strong", timeout=60)
            clients[keys] = await stack.enter_async_context(connecting)
        async with asyncio.timeout(BUILD_S_MAX):  # a starting node reads all its rows to build its Merkle trees
            for kv in clients.values():
                while any(node.get("live_bytes") is None for node in (await kv.status()).values()):  # noqa: ASYNC110
                    await asyncio.sleep(1.0)
        for number in range(rounds + 1):  # the first round fills the caches
            for keys, kv in clients.items():
                rng = random.Random(number)
                gets, _ = await closed_loop(partial(_get_random, kv, keys, rng), GETS_IN_FLIGHT, keys, GET_S)
                rates[keys] += [len(gets) / GET_S] if number else []
    return rates


def _get_random(kv: kvclient.Kv, keys: int, rng: random.Random, *_: object) -> Awaitable[object]:
    """Start a get. The closed loop's own keys would be the same in each round, and therefore cached."""
    return kv.get(_key(rng.randrange(keys)))


async def measure(folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Run all measurements in `folder`."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.freeze()  # as a node does
    small, large, restarts_s, configs = Pauses(), Pauses(), {}, {}
    for keys in (FEW_KEYS, options.keys):
        config = configs[keys] = plan.on_free_ports(configuration.local(3, folder / str(keys)))
        model = await _model_row(config)
        for node in config.nodes:
            await _write(config.data_dir / node.id / "rows", config, _rows(config, model, keys, VALUE_BYTES), small)
        restarts_s[keys] = await _restarts_s(config, keys, options)
        await _write(folder / f"large-{keys}", config, _rows(config, model, keys // 20, LARGE_VALUE_BYTES), large)
    pauses = {VALUE_BYTES: small, LARGE_VALUE_BYTES: large}
    gets = await _get_rates(configs, options.rounds)
    return {
        "machine": machine(),
        "gets_per_s": gets,
        "get_ratio": statistics.median(gets[options.keys]) / statistics.median(gets[FEW_KEYS]),
        "restarts_s": restarts_s,
        "restart_ratio": {
            clock: statistics.median(restarts_s[options.keys][clock]) / statistics.median(few_s)
            for clock, few_s in restarts_s[FEW_KEYS].items()
        },
        "pauses_ms": {size: {"wall": found.wall_ms, "cpu": found.cpu_ms} for size, found in pauses.items()},
    }


def main() -> None:
    """Run the benchmark and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000, help=f"number of keys to compare with {FEW_KEYS:,}")
    parser.add_argument(
        "--puts", type=int, default=20_000, help="puts before each kill; the default fills most of a segment"
    )
    parser.add_argument("--rounds", type=int, default=3, help="restarts, and rounds of gets, for each number of keys")
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args()
    if options.keys <= FEW_KEYS or min(options.puts, options.rounds) < 1:
        parser.error(f"keys must be greater than {FEW_KEYS}, and puts and rounds greater than 0")
    with tempfile.TemporaryDirectory() as folder:
        stats = uvloop.run(measure(Path(folder), options))
    if options.json:
        print(json.dumps(stats))
        return
    rows = [
        [f"Restart with {keys:,} keys, {clock} time", ", ".join(f"{time_s:.2f} s" for time_s in times_s)]
        for keys, clocks in stats["restarts_s"].items()
        for clock, times_s in clocks.items()
    ]
    rows += [[f"Ratio of the medians, {clock} time", f"{ratio:.2f}"] for clock, ratio in stats["restart_ratio"].items()]
    rows += [
        [f"Longest pause with {size:,}-byte values", f"{found['wall']:.1f} ms; at most {found['cpu']:.1f} ms of CPU"]
        for size, found in stats["pauses_ms"].items()
    ]
    rows += [
        [f"Strong gets per second among {keys:,} keys", ", ".join(f"{rate:,.0f}" for rate in rates)]
        for keys, rates in stats["gets_per_s"].items()
    ]
    rows.append(["Ratio of the medians, gets", f"{stats['get_ratio']:.2f}"])
    print(markdown(["measure", "result"], rows))


if __name__ == "__main__":
    main()
