"""Measure availability like the Perseus benchmark: isolate one of three nodes, then reconnect it.

Each node has three closed-loop clients connected only to that node: one for strong reads, one for strong writes, and
one for conditional writes on the version it last wrote. Their keys cover all primaries. A full outage is a period in
which nothing succeeds on any node. The pass criterion is stricter: the longest period in which one kind of operation
did not succeed on one of the connected nodes.

The figures for other stores come from github.com/rystsov/perseus. There, every client repeats a read-modify-write and
the kernel's packet filter drops packets; here, a proxy holds them back.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import count, permutations
from pathlib import Path
from typing import Final, NamedTuple

from kvclient import Kv, KvError
from kvnode.tools.admin import output
from kvnode.tools.lab.availability import PUBLISHED, longest_gap_s
from scripts.harness.chaos import cluster as clusters
from scripts.harness.chaos.cluster import ChaosCluster
from scripts.harness.chaos.workload import connect_to

KINDS: Final = ("read", "write", "first-write")
KEYS: Final = 12
TIMEOUT_S: Final = 1.0
OUTAGE_S: Final = 1.0
"""The shortest gap that Perseus counts as an outage."""
PAUSE_S: Final = 0.002


class Success(NamedTuple):
    """The time, node and kind of one successful operation."""

    at_s: float
    node: str
    kind: str


@dataclass
class Measurement:
    """The successful operations and fault times of one run. Times are in seconds since the start of the run."""

    nodes: list[str]
    victim: str
    isolated_s: float = 0.0
    rejoined_s: float = 0.0
    end_s: float = 0.0
    successes: list[Success] = field(default_factory=list)

    def outage_s(self, begin_s: float, end_s: float) -> float:
        """Return the longest interval in the given span in which no operation succeeded on any node."""
        return longest_gap_s((success.at_s for success in self.successes), begin_s, end_s)

    def gap_s(self, node: str, kind: str, begin_s: float, end_s: float) -> float:
        """Return the longest interval in the given span in which no operation of `kind` succeeded on `node`."""
        return longest_gap_s(
            (success.at_s for success in self.successes if (success.node, success.kind) == (node, kind)), begin_s, end_s
        )

    def longest_s(self) -> float:
        """Return the longest gap of any operation kind on any node other than the isolated one, after isolation or
        rejoin.
        """
        nodes = [node for node in self.nodes if node != self.victim]
        return max(self.gap_s(node, kind, *span) for node in nodes for kind in KINDS for span in _spans(self))


def main(directory: Path, seconds: float, victim: str = "n1") -> bool:
    """Run the benchmark for `seconds` and print the results.

    Returns whether every kind of operation continued on every connected node with no gap of `OUTAGE_S` or more.
    """
    with clusters.running(directory, 3, small_disk=False) as cluster:
        measured = asyncio.run(_measure(cluster, victim, seconds))
    print(output.table(*_table(measured)))
    print(output.table(("longest time without a success", "at isolation", "at rejoin"), _gaps(measured)))
    print("Published by Perseus, full outage at isolation and at rejoin: ", end="")
    print("; ".join(f"{name} {isolated} / {rejoined}" for name, isolated, rejoined in PUBLISHED))
    return measured.longest_s() < OUTAGE_S


def _spans(measured: Measurement) -> tuple[tuple[float, float], tuple[float, float]]:
    return (measured.isolated_s, measured.rejoined_s), (measured.rejoined_s, measured.end_s)


async def _measure(cluster: ChaosCluster, victim: str, seconds: float) -> Measurement:
    """Run the clients for `seconds`, with `victim` isolated during the middle half of that time."""
    measured = Measurement(cluster.names, victim)
    began_s = time.monotonic()
    now_s: Callable[[], float] = lambda: time.monotonic() - began_s  # noqa: E731
    async with asyncio.TaskGroup() as group:
        loops = [
            group.create_task(_loop(await connect_to(cluster.address(name)), name, kind, measured, now_s))
            for name in cluster.names
            for kind in KINDS
        ]
        await asyncio.sleep(seconds / 4)
        measured.isolated_s = now_s()
        await cluster.cut(pair for pair in permutations(cluster.names, 2) if victim in pair)
        await asyncio.sleep(seconds / 2)
        measured.rejoined_s = now_s()
        await cluster.cut(())
        await asyncio.sleep(seconds / 4)
        measured.end_s = now_s()
        for loop in loops:
            loop.cancel()
    return measured


async def _loop(kv: Kv, node: str, kind: str, measured: Measurement, now_s: Callable[[], float]) -> None:
    """Repeat one kind of operation in a closed loop and record each success."""
    async with kv:
        operation = _operation(kv, node, kind)
        for number in count():
            try:
                await operation(number)
                measured.successes.append(Success(now_s(), node, kind))
            except KvError:
                pass
            await asyncio.sleep(PAUSE_S)


def _operation(kv: Kv, node: str, kind: str) -> Callable[[int], Awaitable[object]]:
    etags: dict[str, str] = {}
    key: Callable[[int], str] = lambda number: f"{node}-{kind}-{number % KEYS}"  # noqa: E731

    async def first_write(number: int) -> None:
        name = key(number)
        etag = etags.pop(name, None)
        if etag is None:  # on the first write, and after an unknown outcome
            item = await kv.get(name, consistency="strong", timeout=TIMEOUT_S)
            etag = item.etag if item else None
        item = await kv.put(name, number, etag=etag, create=etag is None, timeout=TIMEOUT_S)
        etags[name] = item.etag

    match kind:
        case "read":
            return lambda number: kv.get(key(number), consistency="strong", timeout=TIMEOUT_S)
        case "write":
            return lambda number: kv.put(key(number), number, consistency="strong", timeout=TIMEOUT_S)
        case _:
            return first_write


def _table(measured: Measurement) -> tuple[list[str], list[list[object]]]:
    """Return the headers and rows of a table of successes per second, by node and operation kind."""
    columns = [(node, kind) for node in measured.nodes for kind in KINDS]
    counted = Counter((int(success.at_s), success.node, success.kind) for success in measured.successes)
    events = {
        int(measured.isolated_s): f"{measured.victim} is isolated",
        int(measured.rejoined_s): f"{measured.victim} is reconnected",
    }
    rows: list[list[object]] = [
        [second, *(counted[second, *column] for column in columns), events.get(second, "")]
        for second in range(int(measured.end_s))
    ]
    return ["second", *(f"{node} {kind}" for node, kind in columns), "event"], rows


def _gaps(measured: Measurement) -> list[tuple[str, str, str]]:
    """Return table rows with the longest gaps without a success, after isolation and after rejoin."""
    spans = _spans(measured)
    rows = [("any operation on any node (full outage)", *(f"{measured.outage_s(*span):.3f} s" for span in spans))]
    for node in measured.nodes:
        for kind in KINDS:
            gaps = (f"{measured.gap_s(node, kind, *span):.3f} s" for span in spans)
            note = " (isolated)" if node == measured.victim else ""
            rows.append((f"{kind} at {node}{note}", *gaps))
    return [(name, isolated, rejoined) for name, isolated, rejoined in rows]
