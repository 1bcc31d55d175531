"""Measure a quiet client's reads while a busy client keeps thousands of strong writes in flight (R135).

The two clients run in separate processes and use separate stores on three local nodes. They are two users, or with
--no-users two anonymous connections. The exit status is 1 if a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

import kvclient
from kvnode.config import Config
from kvnode.config.security import Rule, SecurityConfig, UserConfig
from scripts.benchmarks.cluster import running
from scripts.benchmarks.command import Report, flag, listed, number, options
from scripts.benchmarks.common import machine
from scripts.benchmarks.load import OpenLoop, closed_loop

READS_PER_S = 10
RAMP_S = 3.0
"""Time for the busy client's process to start and to fill the queues."""
OPTIONS = options(
    writers=number(4000, "the busy client's writes in flight"),
    seconds=number(10, "duration of each measurement"),
    no_users=flag("use a cluster without users"),
)


def connect(config: Config, user: str) -> kvclient.Connecting:
    """Connect as `user`, or anonymously if the cluster has no users."""
    addresses = [node.address for node in config.nodes]
    if not config.users:
        return kvclient.connect(addresses)
    cert, key = config.pair(user)
    return kvclient.connect(addresses, ca=config.ca, cert=cert, key=key)


async def read(config: Config, seconds: float) -> tuple[float, int]:
    """Read at a fixed rate, and return the median duration in seconds and the number of failures."""
    load, numbers = OpenLoop(kvclient.KvError), itertools.count()
    async with connect(config, "quiet") as kv:
        await load.send({"read": lambda: kv.store("quiet").get(f"key{next(numbers)}")}, READS_PER_S, seconds)
    # The timers of asyncio are up to a millisecond late, which is about as long as a read takes.
    return statistics.median(span.took_s - span.late_s for span in load.spans()), load.failed()


def flood(config: Config, writers: int, seconds: float) -> tuple[float, int]:
    """Keep `writers` puts in flight, and return their median duration in seconds and the number of failures."""

    async def write() -> tuple[float, int]:
        async with connect(config, "busy") as kv:
            store, numbers = kv.store("busy"), itertools.count()
            workers = [lambda rng, key: store.put(f"key{next(numbers)}", 1, consistency="strong")] * writers
            done = await closed_loop(workers, seconds, tolerated=kvclient.KvError, warm_up=False)
        return statistics.median(done.latencies_s + done.failed_s), done.errors.total()

    return asyncio.run(write())


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    users = {name: UserConfig(may=(Rule("write", name),)) for name in ("busy", "quiet")}
    users["admin"] = UserConfig(may=(Rule("admin"),))
    seconds, secured = arguments.seconds, partial(running, security=SecurityConfig("users"), users=users)
    with (
        running() if arguments.no_users else secured() as cluster,
        ProcessPoolExecutor(1, get_context("spawn")) as pool,
    ):
        alone_s, _ = asyncio.run(read(cluster.config, seconds))
        busy = pool.submit(flood, cluster.config, arguments.writers, RAMP_S + seconds)
        time.sleep(RAMP_S)
        beside_s, failures = asyncio.run(read(cluster.config, seconds))
        write_s, write_failures = busy.result()
    target_s = max(10 * alone_s, write_s / 10)
    figures = {
        "quiet client's median read, alone, ms": alone_s * 1e3,
        "busy client's median write, ms": write_s * 1e3,
        "busy client's failed writes": write_failures,
        "quiet client's median read, beside the flood, ms": beside_s * 1e3,
        "its target, ms": target_s * 1e3,
        "quiet client's failed reads (target: 0)": failures,
    }
    notes = ["The target is 10 times the read alone, or a tenth of the write if that is more.", str(machine())]
    return listed(figures)._replace(notes=notes, is_met=not failures and beside_s <= target_s)
