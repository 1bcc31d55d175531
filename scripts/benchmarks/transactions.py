"""Benchmark multi-key transactions (`bench.py transactions`).

It measures three things:

- The latency of a two-key transaction, alternating with a strong put for comparison.
- The throughput of transfers between two of many accounts.
- The fairness between clients when every transfer uses the same account.

If etcd is installed, it runs the same transfers right after kvnode, with the same number of clients and set up as in
`compare.py`. Each etcd transfer reads both balances and writes them if neither has changed.
"""

from __future__ import annotations

import argparse
import random
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import uvloop

import kvclient
from kvclient.errors import KvError
from scripts.benchmarks import other_stores
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, options
from scripts.benchmarks.common import quantile_ms
from scripts.benchmarks.load import WARM_UP_S, closed_loop

ACCOUNTS: Final = 1000
HOT: Final = "account-hot"
_REPEATS: Final = 200

Stats = dict[str, Any]
Move = Callable[[str, str], Awaitable[object]]
OPTIONS = options("nodes concurrency seconds")


async def measure(arguments: argparse.Namespace, cluster: BenchCluster) -> Stats:
    """Measure transaction latency, throughput and fairness."""
    stats: Stats = {}
    async with cluster.connect() as kv:
        stats |= await _latency(kv)

        async def move(source: str, target: str) -> None:
            async def transfer(transaction: kvclient.Transaction) -> None:
                items = await transaction.get_many([source, target])
                transaction.put(source, _balance(items[source]) - 1)
                transaction.put(target, _balance(items[target]) + 1)

            await kv.atomically(transfer)

        stats["moves"] = await _moves(move, arguments)
        stats["hot"] = await _moves(move, arguments, is_hot=True)
    if not (missing := other_stores.PEERS["etcd"].missing()):
        stats["etcd"] = await _etcd(arguments)
    else:
        stats["left_out"] = missing
    return stats


def _balance(item: kvclient.Item | None) -> int:
    return 0 if item is None else int(item.value)


async def _latency(kv: kvclient.Kv) -> Stats:
    """Measure strong puts and two-key transactions alternately, one at a time and on separate keys."""
    puts, transactions = [], []
    for number in range(_REPEATS):
        begun_s = time.perf_counter()
        await kv.put(f"one-{number % 50}", b"v" * 100, consistency="strong")
        between_s = time.perf_counter()
        steps = {f"{part}-{number % 50}": kvclient.Put(b"v" * 100, create=False) for part in ("two", "more")}
        await kv.transact(steps)
        puts.append(between_s - begun_s)
        transactions.append(time.perf_counter() - between_s)
    put_s, transact_s = map(statistics.median, (puts, transactions))
    return {"put_ms": put_s * 1e3, "transact_ms": transact_s * 1e3, "latency_ratio": transact_s / put_s}


async def _moves(move: Move, arguments: argparse.Namespace, *, is_hot: bool = False) -> Stats:
    """Run closed-loop clients that transfer money between accounts, and return throughput, latency and fairness."""
    counts = [0] * arguments.concurrency
    begins_s = time.perf_counter() + WARM_UP_S

    async def transfer(client: int, rng: random.Random, key: str) -> None:
        source, target = (f"account-{at}" for at in rng.sample(range(ACCOUNTS), 2))
        await move(HOT if is_hot else source, target)
        counts[client] += 0 <= time.perf_counter() - begins_s < arguments.seconds

    clients = [partial(transfer, client) for client in range(arguments.concurrency)]
    done = await closed_loop(clients, arguments.seconds, tolerated=KvError)
    return {
        "per_s": sum(counts) / arguments.seconds,
        "p50_ms": quantile_ms(done.latencies_s, 0.5),
        "p99_ms": quantile_ms(done.latencies_s, 0.99),
        "slowest_to_mean": min(counts) / max(1e-9, statistics.mean(counts)),
        "failed": done.errors.total(),
    }


async def _etcd(arguments: argparse.Namespace) -> Stats:
    with tempfile.TemporaryDirectory(prefix="kvnode-bench-etcd-") as directory:
        async with other_stores.etcd(Path(directory)) as calls:
            client = calls.client
            txn = client.transactions

            async def move(source: str, target: str) -> None:
                while True:
                    items = [await client.get(key.encode()) for key in (source, target)]
                    revisions = [0 if one is None else one.mod_revision for one in items]
                    amounts = [0 if one is None else int(one.value) for one in items]
                    keys = [source.encode(), target.encode()]
                    is_done, _ = await client.transaction(
                        compare=[txn.mod(key) == revision for key, revision in zip(keys, revisions, strict=True)],
                        success=[
                            txn.put(keys[0], b"%d" % (amounts[0] - 1)),
                            txn.put(keys[1], b"%d" % (amounts[1] + 1)),
                        ],
                        failure=[],
                    )
                    if is_done:
                        return

            return await _moves(move, arguments)


def rows(stats: Stats) -> list[tuple[str, str]]:
    """Return the rows of the result table."""
    found = [
        ("strong put latency", f"{stats['put_ms']:.2f} ms"),
        ("two-key transaction latency", f"{stats['transact_ms']:.2f} ms ({stats['latency_ratio']:.2f} times)"),
    ]
    for name, title in (
        ("moves", f"transfers between {ACCOUNTS:,} accounts"),
        ("hot", "transfers from one hot account"),
    ):
        one = stats[name]
        found.append((title, f"{one['per_s']:,.0f}/s, p50 {one['p50_ms']:.1f} ms, p99 {one['p99_ms']:.1f} ms"))
    found.append(("slowest client on the hot account", f"{stats['hot']['slowest_to_mean']:.2f} of the mean"))
    if "etcd" in stats:
        ratio = stats["moves"]["per_s"] / stats["etcd"]["per_s"]
        found.append(("the same transfers in etcd", f"{stats['etcd']['per_s']:,.0f}/s (kvnode: {ratio:.2f} times)"))
    else:
        found.append(("etcd", stats["left_out"]))
    return found


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    with running(arguments.nodes) as cluster:
        stats = uvloop.run(measure(arguments, cluster))
    return Report(stats, ("measure", "value"), rows(stats))
