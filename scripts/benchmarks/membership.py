"""What users notice of nodes that come and go: the measures of `bench.py --membership`.

  join     a fourth node joins three
  replace  one of three has lost its disk, and a new one takes its place

How it is kept fair.  First a closed loop finds what the three nodes can do, half strong gets and half strong puts of
random keys.  Half of that is then asked from the warming up to the end, by an open load: requests begin when they are
due, whatever became of the earlier ones, and their time counts from then on.  So where none fails the longest of these
times is for how long a key was without a success at most, among those that were asked for; and each partition that
changes hands is asked for many times meanwhile.  The newcomer's process has started before `before`, or before
`during` where a disk is lost: what that costs is the machine's, not the change's, and the table shows it as
`starting`.

How fast the hand-over went is told by the nodes' repair budgets, of which all that is sent and taken is a part: `used`
is the mean part of the whole budget at the newcomer, which takes everything, `allowed` what the latency of clients left
of it at the others, which send.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import statistics
import time
from collections.abc import Callable
from itertools import chain
from typing import Any, Final

import kvclient
from kvclient.errors import KvError
from kvclient.wire import messages as m
from kvnode.admin import probe
from kvnode.local import statefile
from scripts.benchmarks.common import closed_loop, quantile_ms
from scripts.benchmarks.repair import Cluster, Load, Watch, offered, put_all, running

PARTS: Final = ("before", "starting", "during", "after")
WORKERS: Final = 64
FIND_S: Final = 5.0
WARM_S: Final = 3.0
CALM_S: Final = 10.0
START_S: Final = 90.0
POLL_S: Final = 0.25

Stats = dict[str, Any]


class Change:
    """One change of the set of nodes, and what it was seen to do."""

    def __init__(self, cluster: Cluster, what: str, node: str) -> None:
        self._cluster, self._what, self._node = cluster, what, node
        self.gets = 0
        """Partitions of which somebody gets a copy."""
        self.partitions = 1
        """All that there are."""
        self.joint_s = self.let_go_s = 0.0
        """How long the ring was joint, and how long it took until nobody had what others own."""
        self.used: list[float] = []
        self.allowed: list[float] = []
        """What the newcomer told of its repair budget, and the others of theirs."""

    async def start(self) -> None:
        """Start the newcomer, and wait until it asks to be let in."""
        began_s = time.monotonic()
        await asyncio.to_thread(
            statefile.send_request, self._cluster.directory, START_S, do="start", node=self._node, like=""
        )
        while True:
            if probe.has_requested_join(await self._ask(""), self._node, time.monotonic() - began_s):
                return
            await asyncio.sleep(POLL_S)

    async def run(self) -> None:
        """Begin the change, and return when it is over."""
        addresses = [child.address.rpartition(":") for child in statefile.running(self._cluster.directory).nodes]
        nodes = [(host, int(port)) for host, _, port in addresses]
        began_s = time.perf_counter()
        stats = await self._ask(self._what)
        self.gets, self.partitions = sum(stats["gets"].values()), stats["partitions"]
        while stats["is_joint"] or stats["waits_for"]:
            if stats["is_joint"]:
                self.joint_s = time.perf_counter() - began_s
                self._note(await probe.statuses(nodes))
            await asyncio.sleep(POLL_S)
            stats = await self._ask("")
        self.let_go_s = time.perf_counter() - began_s - self.joint_s

    def _note(self, answers: list[Stats | probe.ProbeError]) -> None:
        for answer in answers:
            if isinstance(answer, dict) and answer["node"] == self._node:
                self.used.append(answer["repair_budget"]["used"])
            elif isinstance(answer, dict):
                self.allowed.append(answer["repair_budget"]["allowed"])

    async def _ask(self, what: str) -> Stats:
        wish = m.ChangeMembership(1, what, self._node if what else "", "", 0, b"")
        stats = await probe.change(self._cluster.addresses, "", wish)
        if "refused" in stats:
            raise SystemExit(f"the change was refused: {stats['refused']}")
        return stats


async def measure_change(what: str, keys: int, value: bytes, cluster: Cluster) -> Stats:
    """Measure a change under load: "join" or "replace"."""
    change = Change(cluster, what, "n4" if what == "join" else "n3")
    async with kvclient.connect(cluster.texts, timeout=30) as kv:
        await put_all(kv, range(keys), value, consistency="strong")

        async def one(rng: random.Random, key: str) -> None:
            await (
                kv.get(key, consistency="strong") if rng.random() < 0.5 else kv.put(key, value, consistency="strong")
            )

        latencies_s, _ = await closed_loop(one, WORKERS, keys, FIND_S, KvError)
        per_s, rng = len(latencies_s) / FIND_S, random.Random(2)
        load = Load(kv, keys, value)
        load.watch.begin("warm")
        request = lambda: one(rng, f"key{rng.randrange(keys):08}")  # noqa: E731
        async with offered(load, "strong", request, max(1, round(per_s / 2))):
            await asyncio.sleep(WARM_S)
            await _course(change, load.watch, cluster, is_lost=what == "replace")
    return {"keys": keys, "sustainable_per_s": round(per_s), **_seen(load.watch), **_pace(change, keys)}


async def _course(change: Change, watch: Watch, cluster: Cluster, *, is_lost: bool) -> None:
    if not is_lost:
        watch.begin("starting")
        await change.start()
        await asyncio.sleep(WARM_S)
    watch.begin("before")
    await asyncio.sleep(CALM_S)
    if is_lost:
        watch.begin("starting")
        await cluster.ask("kill", "n3")
        await asyncio.to_thread(shutil.rmtree, cluster.directory / "n3")
        await change.start()
    watch.begin("during")
    await change.run()
    watch.begin("after")
    await asyncio.sleep(CALM_S)
    watch.begin("")


def _seen(watch: Watch) -> Stats:
    """Return what users have noticed, part by part."""

    def each(of: Callable[[list[float]], float]) -> dict[str, float]:
        return {part: of([*chain(*watch.parts.get((part, "strong"), {}).values())]) for part in PARTS}

    p99_ms = each(lambda took_s: round(quantile_ms(took_s, 0.99), 1))
    return {
        "requests": each(len),
        "failed": {part: watch.errors[part] for part in PARTS},
        "p50_ms": each(lambda took_s: round(quantile_ms(took_s, 0.5), 1)),
        "p99_ms": p99_ms,
        "p99_rises": round(p99_ms["during"] / max(p99_ms["before"], 0.001), 2),
        "longest_without_success_s": each(lambda took_s: round(max(took_s, default=0.0), 3)),
        "busy_percent": {part: round(watch.busy[part]) for part in PARTS},
    }


def _pace(change: Change, keys: int) -> Stats:
    """Return how fast it went."""
    mean = statistics.fmean
    return {
        "partitions_handed_over": change.gets,
        "handed_over_s": round(change.joint_s, 1),
        "let_go_s": round(change.let_go_s, 1),
        "keys_per_s": round(keys * change.gets / change.partitions / max(change.joint_s, POLL_S)),
        "repair_budget": {"used": round(mean(change.used or [0]), 2), "allowed": round(mean(change.allowed or [0]), 2)},
    }


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of these measures."""
    parser.add_argument("--membership", action="store_true", help="measure what users notice of nodes that come and go")
    parser.add_argument("--member-keys", type=int, default=20_000, help="keys of --membership (20,000)")
    parser.add_argument("--changes", nargs="+", choices=("join", "replace"), default=["join", "replace"])


async def measure(arguments: argparse.Namespace) -> dict[str, Stats]:
    """Run the measures, each on a cluster of its own."""
    found: dict[str, Stats] = {}
    for what in arguments.changes:
        with running() as cluster:
            found[what] = await measure_change(what, arguments.member_keys, b"v" * arguments.value_bytes, cluster)
    return found
