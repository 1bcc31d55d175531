"""Benchmark the effect of membership changes on clients (`bench.py membership`).

  join     A fourth node joins a three-node cluster.
  replace  One of three nodes loses its disk and is replaced.

A closed loop first finds the throughput of three nodes for an even mix of strong gets and puts on random keys. Half of
that rate is then offered as an open-loop load: requests start on schedule regardless of earlier ones, and latency is
measured from the scheduled time. If no request fails, the maximum latency therefore bounds how long any requested key
was unavailable; every partition that moves is requested many times during the change.

The joining node's process starts before the `before` phase, or before `during` when a disk is lost. Its start-up cost
is due to the machine and not to the change, so it is reported separately as `starting`.

Streaming yields to the clients of each node (R144). `used` is the mean fraction of the budget that the joining node,
which receives all the data, consumed. `allowed` is the mean fraction available on the sending nodes after throttling
for client latency.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import statistics
import time
from collections.abc import Callable
from typing import Any, Final

import uvloop

from kvclient.errors import KvError
from kvclient.wire.admin_replies import ChangeReply
from kvclient.wire.status import NodeStatus
from kvnode.local import statefile
from kvnode.server import messages as m
from kvnode.tools.admin import probe
from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, number, options, some_of
from scripts.benchmarks.common import machine, quantile_ms
from scripts.benchmarks.load import closed_loop
from scripts.benchmarks.repair import WATCHED, PhasedLoop, put_all, rows

PHASES: Final = ("before", "starting", "during", "after")
WORKERS: Final = 64
FIND_S: Final = 5.0
WARM_S: Final = 3.0
CALM_S: Final = 10.0
START_S: Final = 90.0
POLL_S: Final = 0.25

Stats = dict[str, Any]
OPTIONS = options("value-bytes", member_keys=number(20_000, "number of keys"), changes=some_of(("join", "replace")))


class MembershipChange:
    """Runs one membership change and records its progress."""

    def __init__(self, cluster: BenchCluster, what: str, node: str) -> None:
        self._cluster, self._what, self._node = cluster, what, node
        self.moved_partitions = 0
        """Number of partition replicas that are streamed to a new owner."""
        self.partitions = 1
        """Total number of partitions."""
        self.joint_s = self.cleanup_s = 0.0
        """Seconds spent in the joint configuration, and further seconds until the old owners had dropped the moved
        data.
        """
        self.used: list[float] = []
        self.allowed: list[float] = []
        """Repair budget samples: `used` from the joining node, `allowed` from the other nodes."""

    async def start(self) -> None:
        """Start the joining node and wait until it requests admission."""
        began_s = time.monotonic()
        await asyncio.to_thread(
            statefile.send_request, self._cluster.directory, START_S, do="start", node=self._node, like=""
        )
        while True:
            if probe.has_requested_join(await self._request(""), self._node, time.monotonic() - began_s):
                return
            await asyncio.sleep(POLL_S)

    async def run(self) -> None:
        """Start the membership change and wait until it completes."""
        addresses = [child.address.rpartition(":") for child in statefile.running(self._cluster.directory).nodes]
        nodes = [(host, int(port)) for host, _, port in addresses]
        began_s = time.perf_counter()
        ring = await self._request(self._what)
        self.moved_partitions, self.partitions = sum(ring["gets"].values()), ring["partitions"]
        while ring["is_joint"] or ring["waits_for"]:
            if ring["is_joint"]:
                self.joint_s = time.perf_counter() - began_s
                self._note(await probe.statuses(nodes))
            await asyncio.sleep(POLL_S)
            ring = await self._request("")
        self.cleanup_s = time.perf_counter() - began_s - self.joint_s

    def _note(self, statuses: list[NodeStatus | probe.ProbeError]) -> None:
        for status in statuses:
            if isinstance(status, dict) and status["node"] == self._node:
                self.used.append(status["repair_budget"]["used"])
            elif isinstance(status, dict):
                self.allowed.append(status["repair_budget"]["allowed"])

    async def _request(self, what: str) -> ChangeReply:
        request = m.ChangeMembership(1, what, self._node if what else "", "", 0, b"")
        ring = await probe.change(self._cluster.addresses, "", request)
        if "refused" in ring:
            raise SystemExit(f"the membership change was rejected: {ring['refused']}")
        return ring


async def measure_change(what: str, keys: int, value: bytes, cluster: BenchCluster) -> Stats:
    """Measure a "join" or "replace" under load."""
    change = MembershipChange(cluster, what, "n4" if what == "join" else "n3")
    async with cluster.connect() as kv:
        await put_all(kv, range(keys), value, consistency="strong")

        async def one(rng: random.Random, key: str) -> None:
            await (
                kv.get(key, consistency="strong") if rng.random() < 0.5 else kv.put(key, value, consistency="strong")
            )

        per_s = (await closed_loop([one] * WORKERS, FIND_S, keys=keys, tolerated=KvError)).per_s
        load, rng = PhasedLoop(), random.Random(2)
        requests = {"strong": lambda: one(rng, f"key{rng.randrange(keys):08}")}
        async with load.sending(requests, max(1, round(per_s / 2))):
            await asyncio.sleep(WARM_S)
            await _run_phases(change, load, cluster, is_lost=what == "replace")
    return {
        "keys": keys,
        "sustainable_per_s": round(per_s),
        **_client_stats(load),
        **_streaming_stats(change, keys),
    }


async def _run_phases(change: MembershipChange, load: PhasedLoop, cluster: BenchCluster, *, is_lost: bool) -> None:
    if not is_lost:
        load.begin("starting")
        await change.start()
        await asyncio.sleep(WARM_S)
    load.begin("before")
    await asyncio.sleep(CALM_S)
    if is_lost:
        load.begin("starting")
        await cluster.control("kill", "n3")
        await asyncio.to_thread(shutil.rmtree, cluster.directory / "n3")
        await change.start()
    load.begin("during")
    await change.run()
    load.begin("after")
    await asyncio.sleep(CALM_S)
    load.begin("")


def _client_stats(load: PhasedLoop) -> Stats:
    """Return the request counts, failures and latencies of each phase."""

    def each(of: Callable[[list[float]], float]) -> dict[str, float]:
        return {phase: of(load.latencies_s(phase, "strong")) for phase in PHASES}

    p99_ms = each(lambda took_s: round(quantile_ms(took_s, 0.99), 1))
    slowest_s = each(lambda took_s: round(max(took_s, default=0.0), 3))
    return {
        "requests": each(len),
        "failed": {phase: load.failed(phase) for phase in PHASES},
        "p50_ms": each(lambda took_s: round(quantile_ms(took_s, 0.5), 1)),
        "p99_ms": p99_ms,
        "p99_rises": round(p99_ms["during"] / max(p99_ms["before"], 0.001), 2),
        "slowest_request_s": slowest_s,
        "longest_without_success_s": slowest_s,  # the name in releases 0.2 to 0.4
        "busy_percent": {phase: round(load.busy[phase]) for phase in PHASES},
    }


def _streaming_stats(change: MembershipChange, keys: int) -> Stats:
    """Return the duration and streaming rate of a membership change."""
    mean = statistics.fmean
    return {
        "partitions_handed_over": change.moved_partitions,
        "handed_over_s": round(change.joint_s, 1),
        "let_go_s": round(change.cleanup_s, 1),
        "keys_per_s": round(keys * change.moved_partitions / change.partitions / max(change.joint_s, POLL_S)),
        "repair_budget": {"used": round(mean(change.used or [0]), 2), "allowed": round(mean(change.allowed or [0]), 2)},
    }


async def measure(arguments: argparse.Namespace) -> dict[str, Stats]:
    """Run the selected benchmarks, each on a new cluster."""
    found: dict[str, Stats] = {}
    for what in arguments.changes:
        with running(3, WATCHED) as cluster:
            found[what] = await measure_change(what, arguments.member_keys, b"v" * arguments.value_bytes, cluster)
    return found


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    found = uvloop.run(measure(arguments))
    return Report({"machine": machine(), **found}, ("change", "what", "value"), rows(found))
