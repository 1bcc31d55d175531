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
from collections.abc import AsyncIterator, Awaitable
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

import kvclient
from kvclient.wire.status import NodeStatus
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import daemon, plan
from kvnode.tools.admin import probe
from scripts.benchmarks.command import Report, number, options
from scripts.benchmarks.common import progress, quantile_ms
from scripts.benchmarks.load import OpenLoop, closed_loop, fill
from scripts.harness.chaos import disks

MB = 1_000_000
SMALL_DISK_BYTES = 300 << 20
RECLAIM_S = 180.0
_SMALL_VALUE_BYTES = 100
_FILLS = 4
_EMPTY_MB = 30.0
_STATUS_TIMEOUT_S = 30.0
_EMPTYING_S_MAX = 300.0

Row = dict[str, Any]
_each = partial(fill, workers=64)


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


def _keys(arguments: argparse.Namespace) -> list[str]:
    return [f"key{number:08}" for number in range(arguments.space_mb * MB // arguments.space_value_bytes)]


async def _reclaim(directory: Path, arguments: argparse.Namespace) -> list[Row]:
    keys, size, is_expiry = _keys(arguments), arguments.space_value_bytes, arguments.space == "expire"
    async with _cluster(directory) as cluster:
        kv, peak_mb = cluster.kv, 0.0
        gone_s = time.monotonic() + (arguments.space_ttl or 120)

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


async def _expiry(directory: Path, arguments: argparse.Namespace) -> list[Row]:
    keys = [f"key{number:08}" for number in range(arguments.space_keys)]
    async with _cluster(directory) as cluster:
        began_s = time.monotonic()
        gone_s = began_s + (arguments.space_ttl or 60)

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


async def _steady(directory: Path, arguments: argparse.Namespace) -> list[Row]:
    async with _cluster(directory, gc_grace_s=60) as cluster:
        began_s, written, rows = time.monotonic(), 0, []
        numbers, ttl_s = itertools.count(), arguments.space_ttl or 60

        async def put() -> None:
            nonlocal written
            await cluster.kv.put(f"session/{next(numbers)}", os.urandom(arguments.space_value_bytes), ttl=ttl_s)
            written += 1

        async with OpenLoop(tick_s=0.001).sending({"put": put}, arguments.space_rate):
            for minute in range(1, arguments.space_minutes + 1):
                before, samples = written, []
                for second in range(5, 61, 5):  # the disk use is a sawtooth, so each minute reports its highest point
                    await asyncio.sleep(began_s + 60 * (minute - 1) + second - time.monotonic())
                    samples.append(await cluster.sample())
                row = {name: max(sample[name] for sample in samples) for name in samples[0]}
                live_mb = max(row["live_mb"], 0.1)
                ratios = {f"{name}_to_live": round(row[f"{name}_mb"] / live_mb, 2) for name in ("disk", "memory")}
                rows.append({"minute": minute, "puts_per_s": round((written - before) / 60), **row, **ratios})
                print(rows[-1], file=sys.stderr)
    return rows


async def _full(directory: Path, arguments: argparse.Namespace) -> list[Row]:
    with ExitStack() as stack:
        for node in configuration.local(3, directory).nodes:
            disk = disks.SmallDisk.mount(directory / node.id, SMALL_DISK_BYTES)
            if disk is None:
                raise SystemExit("cannot mount a tmpfs; this benchmark needs Linux, and root or user namespaces")
            stack.callback(disk.unmount)
        async with _cluster(directory) as cluster:
            rows: list[Row] = []
            ttl_s = arguments.space_ttl or 60
            while sum(row["was_full"] for row in rows) < _FILLS:
                if len(rows) == 2 * _FILLS:
                    raise SystemExit("the values expire before the disks are full; raise --space-ttl")
                rows.append(await _fill_and_empty(cluster, len(rows) + 1, ttl_s, arguments.space_value_bytes))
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
        except kvclient.Overloaded, kvclient.OutcomeUnknown:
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


async def _pause(directory: Path, arguments: argparse.Namespace) -> list[Row]:
    async with _cluster(directory) as cluster:
        kv, keys, rows = cluster.kv, _keys(arguments), []
        await _each(keys, lambda key: kv.put(key, os.urandom(arguments.space_value_bytes)))

        sample = itertools.cycle(keys[:30])

        async def read(*_: object) -> None:
            await kv.get(next(sample), consistency="eventual")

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
            task = asyncio.ensure_future(work())
            times_s = (await closed_loop([read], warm_up=False, until=task.done)).latencies_s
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
OPTIONS = options(
    space_mb=number(1000, "MB of values"),
    space_value_bytes=number(10_000, "value size in bytes"),
    space_keys=number(100_000, "number of keys, for expiry"),
    space_ttl=number(None, "TTL in seconds (default: 120 for expire, otherwise 60)"),
    space_rate=number(200, "new keys per second, for steady"),
    space_minutes=number(20, "duration of steady"),
) | {"space": {"choices": tuple(BENCHMARKS)}}


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    if arguments.space == "full" and not disks.is_in_namespace():
        disks.enter_namespace()
    with tempfile.TemporaryDirectory(prefix="kvnode-space-") as name:
        rows = uvloop.run(BENCHMARKS[arguments.space](Path(name), arguments))
    return Report(rows, [name.replace("_", " ") for name in rows[0]], [tuple(row.values()) for row in rows])
