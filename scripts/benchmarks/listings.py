"""`bench.py listings`: complete listings of ten keys with and without a hash tag, and the latest keys of one tag.

Each listing reads the keys of a random user. If etcd is installed, it serves the same keys as ranges, set up as in
`compare.py`. All stores run at once and are measured in turn, and each figure is the median of `ROUNDS` rounds. The CPU
time is that of the client and all nodes together.
"""

from __future__ import annotations

import argparse
import random
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import psutil
import uvloop

import kvclient
from kvnode import config as configuration
from kvnode.local import daemon, plan
from kvnode.local.statefile import State
from scripts.benchmarks import other_stores
from scripts.benchmarks.command import Report, listed, number, options
from scripts.benchmarks.common import cpu_s, progress, quantile_ms
from scripts.benchmarks.load import closed_loop, fill

LARGE_KEYS: Final = 1_000_000
USER_KEYS: Final = 10
PAGE_KEYS: Final = 20
ROUNDS: Final = 5

Stats = dict[str, float]
Listing = Callable[[str], Awaitable[int]]
"""A function that lists the keys with a prefix, and returns their number."""
OPTIONS = options("concurrency value-bytes seconds") | {
    "listings": number(LARGE_KEYS, "number of keys") | {"nargs": "?", "metavar": "KEYS"}
}


async def measure(arguments: argparse.Namespace) -> Stats:
    """Return the rates, times and ratios. The small cluster has a 50th of the large one's keys, and one tag a 10th."""
    large, value = arguments.listings, b"v" * arguments.value_bytes
    users, large_users = max(1, large // 50 // USER_KEYS), max(1, large // USER_KEYS)
    tagged, at_size = "with a tag", f"with a tag, 4,096 partitions and {large:,} keys"
    subjects: dict[str, tuple[Listing, int, State | None]] = {}
    async with AsyncExitStack() as stack:

        async def start(partitions: int) -> tuple[kvclient.Kv, State]:
            state = stack.enter_context(_cluster(partitions))
            connecting = kvclient.connect([node.address for node in state.nodes], timeout=30)
            return await stack.enter_async_context(connecting), state

        (large_kv, large_state), (kv, state) = await start(4096), await start(256)
        for label, store, count, nodes in (
            (at_size, large_kv.store("tagged"), large_users, large_state),
            (tagged, kv.store("tagged"), users, state),
            ("without a tag", kv.store("default"), users, state),
        ):
            await fill(_keys(count), partial(_put, store, value))
            subjects[label] = partial(_scan, store), count, nodes
        if missing := other_stores.PEERS["etcd"].missing():
            progress(missing)
        else:
            subjects["in etcd"] = await stack.enter_async_context(_etcd(users, value)), users, None
        stats = await _alternate(arguments, subjects)
        rate = stats[f"listings/s {tagged}"]
        if not missing:
            stats["with a tag / etcd (target: at least 1.25)"] = rate / stats["listings/s in etcd"]
        stats["large / small cluster (target: at least 0.7)"] = stats[f"listings/s {at_size}"] / rate
        return stats | await _both_ends(arguments, kv.store("tagged"), max(PAGE_KEYS, large // 10), value)


async def _alternate(arguments: argparse.Namespace, subjects: dict[str, tuple[Listing, int, State | None]]) -> Stats:
    """Measure each subject in turn, and return the medians. A subject has the arguments of `_listings`."""
    samples: defaultdict[str, list[float]] = defaultdict(list)
    for _ in range(ROUNDS):
        for label, (listing, users, state) in subjects.items():
            rate, cpu_us = await _listings(arguments, listing, users, state)
            samples[f"listings/s {label}"].append(rate)
            if state is not None:
                samples[f"CPU µs per listing {label}"].append(cpu_us)
    return {name: median(values) for name, values in samples.items()}


@contextmanager
def _cluster(partitions: int) -> Iterator[State]:
    with tempfile.TemporaryDirectory(prefix="kvnode-bench-") as directory:
        config = configuration.local(3, directory)
        stores = {**config.stores, "tagged": configuration.StoreConfig("tagged", hash_tags=True)}
        with daemon.cluster(plan.on_free_ports(replace(config, partitions=partitions, stores=stores))) as state:
            yield state


def _keys(users: int) -> Iterator[str]:
    return (f"user:{{{user}}}:{number}" for user in range(users) for number in range(USER_KEYS))


async def _put(store: kvclient.Store, value: bytes, key: str) -> None:
    await store.put(key, value, consistency="strong", w=3)


async def _scan(store: kvclient.Store, prefix: str) -> int:
    return len([item async for item in store.scan(prefix, complete=True)])


async def _listings(
    arguments: argparse.Namespace, listing: Listing, users: int, state: State | None
) -> tuple[float, float]:
    """Return the listings per second, and the CPU microseconds of one."""
    processes, count = [psutil.Process(), *(psutil.Process(node.pid) for node in (state.nodes if state else ()))], 0

    async def one(rng: random.Random, key: str) -> None:
        nonlocal count
        if (found := await listing(f"user:{{{rng.randrange(users)}}}:")) != USER_KEYS:
            raise SystemExit(f"a listing has {found} keys instead of {USER_KEYS}")
        count += 1

    before_s = sum(map(cpu_s, processes))
    done = await closed_loop([one] * arguments.concurrency, arguments.seconds)
    return done.per_s, (sum(map(cpu_s, processes)) - before_s) / count * 1e6


async def _both_ends(arguments: argparse.Namespace, store: kvclient.Store, keys: int, value: bytes) -> Stats:
    """Return the median time to list the first and the last `PAGE_KEYS` of the keys with one tag."""
    await fill((f"log:{{one}}:{number:09}" for number in range(keys)), partial(_put, store, value))

    async def page(reverse: bool, rng: random.Random, key: str) -> None:
        if (
            len([item async for item in store.scan("log:{one}:", reverse=reverse, limit=PAGE_KEYS, complete=True)])
            != PAGE_KEYS
        ):
            raise SystemExit(f"a page has fewer than {PAGE_KEYS} keys")

    first_ms, last_ms = [
        quantile_ms((await closed_loop([partial(page, reverse)], arguments.seconds)).latencies_s, 0.5)
        for reverse in (False, True)
    ]
    return {
        f"first {PAGE_KEYS} of {keys:,} keys, ms": first_ms,
        f"latest {PAGE_KEYS} of {keys:,} keys, ms": last_ms,
        "latest / first (target: at most 2)": last_ms / first_ms,
    }


@asynccontextmanager
async def _etcd(users: int, value: bytes) -> AsyncIterator[Listing]:
    with tempfile.TemporaryDirectory(prefix="kvnode-bench-etcd-") as directory:
        async with other_stores.etcd(Path(directory)) as calls:

            async def listing(prefix: str) -> int:
                return len(list(await calls.client.get_prefix(prefix.encode())))

            await fill(_keys(users), lambda key: calls.put(key, value))
            yield listing


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    return listed(uvloop.run(measure(arguments)))
