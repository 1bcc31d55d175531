"""Benchmarks of disk space: how soon it comes back, whether it levels off, and whether a full cluster recovers.

Each starts three nodes of its own. Sizes are those of the largest node, in MB, and values are random bytes.

  delete    Write --space-mb of values, delete them, and measure the disk three minutes later.
  expire    The same with values that all expire --space-ttl seconds after the first is written.
  expiry    Keys that expire per second, against strong puts per second: --space-keys keys expire at one instant.
  steady    A session store: new keys with a TTL at --space-rate, with gc_grace = 60, for --space-minutes.
  full      Fill file systems of 300 MiB, wait for expiry to empty them, and fill them again, three times.
  pause     The slowest local read during `kvnode compact` of --space-mb, which bounds the pause of the event loop.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import uvloop

import kvclient
from kvclient.wire.status import NodeStatus
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import daemon, plan
from kvnode.tools.admin import probe
from scripts.benchmarks.common import progress, quantile_ms
from scripts.harness.chaos import disks

MB = 1_000_000
SMALL_DISK_BYTES = 300 << 20
RECLAIM_S = 180.0
_WORKERS = 64
_SMALL_VALUE_BYTES = 100
_FILLS = 4
_EMPTY_MB = 30.0
_STATUS_TIMEOUT_S = 30.0
_EMPTYING_S_MAX = 300.0

Row = dict[str, Any]


def measure(options: argparse.Namespace) -> list[Row]:
    """Run the selected benchmark, and return its table."""
    if options.space == "full" and not disks.is_in_namespace():
        disks.enter_namespace()
    with tempfile.TemporaryDirectory(prefix="kvnode-space-") as name:
        return uvloop.run(BENCHMARKS[options.space](Path(name), options))


def table(rows: list[Row]) -> tuple[tuple[str, ...], list[tuple[object, ...]]]:
    """Return the headers and the cells of a result."""
    return tuple(name.replace("_", " ") for name in rows[0]), [tuple(row.values()) for row in rows]


@dataclass
class _Cluster:
    config: Config
    kv: kvclient.Kv

    async def statuses(self) -> list[NodeStatus]:
        """Return the status of every node, and end the benchmark if one has stopped or restarted."""
        try:
            found = [await probe.status(node.host, node.port, "", _STATUS_TIMEOUT_S) for node in self.config.nodes]
        except probe.ProbeError as error:
            logs = [log.read_text("utf-8", "replace")[-1000:] for log in self.config.data_dir.glob("**/n*.log")]
            raise SystemExit("\n".join([f"a node has stopped: {error}", *logs])) from error
        if any(status["incarnation"] > 1 for status in found):
            raise SystemExit("a node has restarted")
        return found

    async def sample(self) -> Row:
        """Return the sizes of the largest node."""
        statuses = await self.statuses()
        logs = (list((self.config.data_dir / node.id).rglob("*.wal")) for node in self.config.nodes)
        row = {
            "live_mb": round(max(status["live_bytes"] or 0 for status in statuses) / MB, 1),
            "disk_mb": round(max(status["bytes"] for status in statuses) / MB, 1),
            "log_mb": round(max(sum(file.stat().st_size for file in files) for files in logs) / MB, 1),
            "memory_mb": round(max(status["rss_bytes"] for status in statuses) / MB),
            "tombstones": max(status["tombstones"]["count"] or 0 for status in statuses),
            "compactions": max(status["compaction"]["runs"] for status in statuses),
        }
        progress(str(row))
        return row


@asynccontextmanager
async def _cluster(directory: Path, **store: Any) -> AsyncIterator[_Cluster]:
    config = configuration.local(3, directory)
    stores = {name: replace(settings, **store) for name, settings in config.stores.items()}
    config = plan.on_free_ports(replace(config, stores=stores))
    with daemon.cluster(config):
        async with kvclient.connect([node.address for node in config.nodes], consistency="strong", timeout=30) as kv:
            yield _Cluster(config, kv)


async def _each(keys: Iterable[str], call: Callable[[str], Awaitable[object]]) -> None:
    left = iter(keys)

    async def worker() -> None:
        for key in left:
            await call(key)

    await asyncio.gather(*(worker() for _ in range(_WORKERS)))


def _keys(options: argparse.Namespace) -> list[str]:
    return [f"key{number:08}" for number in range(options.space_mb * MB // options.space_value_bytes)]


async def _reclaim(directory: Path, options: argparse.Namespace) -> list[Row]:
    keys, size, is_expiry = _keys(options), options.space_value_bytes, options.space == "expire"
    async with _cluster(directory) as cluster:
        kv, peak_mb = cluster.kv, 0.0
        gone_s = time.monotonic() + (options.space_ttl or 120)

        async def put(key: str) -> None:
            ttl_s = gone_s - time.monotonic()
            if is_expiry and ttl_s < 1:
                raise SystemExit("the values expire before all are written; raise --space-ttl")
            await kv.put(key, os.urandom(size), ttl=ttl_s if is_expiry else None)

        async def sampled(work: Awaitable[None]) -> None:
            nonlocal peak_mb
            task = asyncio.ensure_future(work)
            while not task.done():
                await asyncio.wait([task], timeout=2.0)
                peak_mb = max(peak_mb, (await cluster.sample())["disk_mb"])
            task.result()

        await sampled(_each(keys, put))
        await sampled(asyncio.sleep(gone_s - time.monotonic()) if is_expiry else _each(keys, kv.delete))
        gone_s, rows = time.monotonic(), []
        for after_s in range(0, round(RECLAIM_S) + 1, 30):
            await sampled(asyncio.sleep(gone_s + after_s - time.monotonic()))
            rows.append({"seconds": after_s, **await cluster.sample()})
    peak_mb = max(peak_mb, *(row["disk_mb"] for row in rows))
    for row in rows:
        row["peak_mb"] = peak_mb
        row["percent_of_peak_without_log"] = round(100 * (row["disk_mb"] - row["log_mb"]) / peak_mb, 1)
    return rows


async def _expiry(directory: Path, options: argparse.Namespace) -> list[Row]:
    keys = [f"key{number:08}" for number in range(options.space_keys)]
    async with _cluster(directory) as cluster:
        began_s = time.monotonic()
        gone_s = began_s + (options.space_ttl or 60)

        async def put(key: str) -> None:
            if (ttl_s := gone_s - time.monotonic()) < 1:
                raise SystemExit("the values expire before all are written; raise --space-ttl")
            await cluster.kv.put(key, os.urandom(_SMALL_VALUE_BYTES), ttl=ttl_s)

        await _each(keys, put)
        puts_per_s = len(keys) / (time.monotonic() - began_s)
        await asyncio.sleep(gone_s - time.monotonic())
        while left := max(status["keys"] or 0 for status in await cluster.statuses()):
            progress(f"{left} keys are left")
            if time.monotonic() > gone_s + _EMPTYING_S_MAX:
                raise SystemExit(f"{left} keys have not expired after {_EMPTYING_S_MAX:g} s")
            await asyncio.sleep(0.25)
        expired_per_s = len(keys) / (time.monotonic() - gone_s)
    rates = {"strong_puts_per_s": round(puts_per_s), "expired_per_s": round(expired_per_s)}
    return [{**rates, "ratio": round(expired_per_s / puts_per_s, 2), "target": "at least 0.7"}]


async def _steady(directory: Path, options: argparse.Namespace) -> list[Row]:
    async with _cluster(directory, gc_grace_s=60) as cluster:
        began_s, written, rows = time.monotonic(), 0, []

        async def put(key: str) -> None:
            nonlocal written
            await asyncio.sleep(began_s + int(key) / options.space_rate - time.monotonic())
            await cluster.kv.put(f"session/{key}", os.urandom(options.space_value_bytes), ttl=options.space_ttl or 60)
            written += 1

        async with asyncio.TaskGroup() as group:
            writer = group.create_task(_each(map(str, itertools.count()), put))
            for minute in range(1, options.space_minutes + 1):
                before, samples = written, []
                for second in range(5, 61, 5):  # the disk use is a sawtooth, so each minute reports its highest point
                    await asyncio.sleep(began_s + 60 * (minute - 1) + second - time.monotonic())
                    samples.append(await cluster.sample())
                row = {name: max(sample[name] for sample in samples) for name in samples[0]}
                live_mb = max(row["live_mb"], 0.1)
                ratios = {f"{name}_to_live": round(row[f"{name}_mb"] / live_mb, 2) for name in ("disk", "memory")}
                rows.append({"minute": minute, "puts_per_s": round((written - before) / 60), **row, **ratios})
                print(rows[-1], file=sys.stderr)
            writer.cancel()
    return rows


async def _full(directory: Path, options: argparse.Namespace) -> list[Row]:
    with ExitStack() as stack:
        for node in configuration.local(3, directory).nodes:
            disk = disks.SmallDisk.mount(directory / node.id, SMALL_DISK_BYTES)
            if disk is None:
                raise SystemExit("cannot mount a tmpfs; this benchmark needs Linux, and root or user namespaces")
            stack.callback(disk.unmount)
        async with _cluster(directory) as cluster:
            rows: list[Row] = []
            ttl_s = options.space_ttl or 60
            while sum(row["was_full"] for row in rows) < _FILLS:
                if len(rows) == 2 * _FILLS:
                    raise SystemExit("the values expire before the disks are full; raise --space-ttl")
                rows.append(await _fill_and_empty(cluster, len(rows) + 1, ttl_s, options.space_value_bytes))
                print(rows[-1], file=sys.stderr)
                if not rows[-1]["was_full"]:  # the machine was too slow to fill the disks within the TTL
                    ttl_s *= 2
            return rows


async def _fill_and_empty(cluster: _Cluster, number: int, ttl_s: int, value_bytes: int) -> Row:
    """Write until the cluster rejects writes, read meanwhile, and then wait until expiry has emptied the disks."""
    kv, written = cluster.kv, []
    began_s, is_full, free_min = time.monotonic(), False, SMALL_DISK_BYTES

    async def watch_free_space() -> None:
        nonlocal free_min
        while True:
            for stats in (os.statvfs(cluster.config.data_dir / node.id) for node in cluster.config.nodes):
                free_min = min(free_min, stats.f_bavail * stats.f_frsize)
            await asyncio.sleep(0.01)

    async def put(key: str) -> None:
        nonlocal is_full
        try:
            await kv.put(key, os.urandom(value_bytes), ttl=began_s + ttl_s - time.monotonic(), timeout=5)
            written.append(key)
        except (kvclient.Overloaded, kvclient.OutcomeUnknown):
            is_full = is_full or sum(status["disk"]["is_full"] for status in await cluster.statuses()) > 1

    watcher = asyncio.create_task(watch_free_space())
    keys = (f"{number}/{at}" for at in itertools.count())
    await _each(itertools.takewhile(lambda _: not is_full and time.monotonic() < began_s + ttl_s - 2, keys), put)
    filled = await cluster.sample()
    if time.monotonic() < began_s + ttl_s - 2 and await kv.get(written[0]) is None:
        raise SystemExit("a value cannot be read on the full disks")
    await asyncio.sleep(began_s + ttl_s - time.monotonic())
    while (emptied := await cluster.sample())["disk_mb"] > max(filled["disk_mb"] / 4, _EMPTY_MB):
        if time.monotonic() > began_s + ttl_s + _EMPTYING_S_MAX:
            raise SystemExit(f"the disks are not empty {_EMPTYING_S_MAX:.0f} s after the expiry: {emptied}")
        await asyncio.sleep(1.0)
    watcher.cancel()
    return {
        "fill": number,
        "was_full": is_full,
        "values": len(written),
        "live_mb": filled["live_mb"],
        "disk_mb": filled["disk_mb"],
        "least_free_mb": round(free_min / MB, 1),
        "emptied_to_mb": emptied["disk_mb"],
        "seconds_after_expiry": round(time.monotonic() - began_s - ttl_s),
    }


async def _pause(directory: Path, options: argparse.Namespace) -> list[Row]:
    async with _cluster(directory) as cluster:
        kv, keys, rows = cluster.kv, _keys(options), []
        await _each(keys, lambda key: kv.put(key, os.urandom(options.space_value_bytes)))

        async def idle() -> None:
            await asyncio.sleep(10.0)

        async def compact() -> None:
            for node in cluster.config.nodes:  # one at a time, so that the nodes do not compete for the cores
                begin = 1
                while (await probe.compact(node.host, node.port, "", begin, _STATUS_TIMEOUT_S))["running"]:
                    begin = 0
                    await asyncio.sleep(0.25)

        await asyncio.sleep(30.0)  # the commits of the last writes reach the disk
        for name, work in (("idle", idle), ("compaction", compact)):
            task, times_s, sample = asyncio.ensure_future(work()), [], itertools.cycle(keys[:30])
            while not task.done():
                began_s = time.perf_counter()
                await kv.get(next(sample), consistency="eventual")
                times_s.append(time.perf_counter() - began_s)
            task.result()
            slowest = {"p99_ms": round(quantile_ms(times_s, 0.99), 2), "slowest_ms": round(max(times_s) * 1e3, 2)}
            rows.append({"during": name, "reads": len(times_s), **slowest})
    return rows


BENCHMARKS = {
    "delete": _reclaim,
    "expire": _reclaim,
    "expiry": _expiry,
    "steady": _steady,
    "full": _full,
    "pause": _pause,
}
