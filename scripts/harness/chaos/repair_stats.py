"""Count repair activity during a chaos run by polling node statuses, accumulating across restarts.

A node's counters reset when it restarts, so up to `POLL_S` of activity before a kill is missed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from kvclient.wire.status import NodeStatus
from kvnode.tools.admin import probe
from kvnode.tools.admin.probe import ProbeError

POLL_S: Final = 0.5


class RepairCounts(NamedTuple):
    """Repair counters, by mechanism."""

    hints: int = 0
    """Hints delivered."""
    comparisons: int = 0
    """Records repaired by anti-entropy."""
    reads: int = 0
    """Replicas updated by read repair."""
    resolved: int = 0
    """Proposals decided by the proposal resolver."""
    purged: int = 0
    """Tombstones purged."""

    def since(self, before: RepairCounts) -> RepairCounts:
        """Return the increase in each counter since `before`."""
        return RepairCounts(*(now - earlier for now, earlier in zip(self, before, strict=True)))

    def __str__(self) -> str:
        labelled = ((self.hints, "hints"), (self.comparisons, "records by anti-entropy"), (self.reads, "read repairs"),
                (self.resolved, "proposals resolved"), (self.purged, "tombstones purged"))  # fmt: skip
        return ", ".join(f"{count} {what}" for count, what in labelled)


def parse_counts(stats: NodeStatus) -> RepairCounts:
    """Extract the repair counters from a node's status. They count from the start of the process."""
    compared = stats["anti_entropy"]["repaired"]
    return RepairCounts(
        hints=stats["hints_delivered"],
        comparisons=compared,
        reads=stats["repairs"] - compared,
        resolved=stats["proposals"]["resolved"],
        purged=stats["tombstones"]["purged"],
    )


class RepairTracker:
    """Sums the repair counters of all nodes across restarts."""

    def __init__(self, nodes: Callable[[], Sequence[tuple[str, int]]]) -> None:
        """Create a tracker. `nodes` returns the addresses of the current nodes."""
        self._nodes = nodes
        self._last: dict[tuple[str, int | None], RepairCounts] = {}
        """The latest counters, by node name and process id."""

    @property
    def counts(self) -> RepairCounts:
        """The totals over all nodes and processes so far."""
        return RepairCounts(*map(sum, zip(*self._last.values(), strict=True))) if self._last else RepairCounts()

    def record(self, statuses: Iterable[NodeStatus | ProbeError]) -> None:
        """Record the counters in the given node statuses, ignoring unreachable nodes."""
        for stats in statuses:
            if not isinstance(stats, ProbeError):
                self._last[stats["node"], stats["pid"]] = parse_counts(stats)

    async def run(self, stop: asyncio.Event) -> None:
        """Poll the nodes every `POLL_S` seconds until `stop` is set."""
        while not stop.is_set():
            self.record(await probe.statuses(self._nodes()))
            await asyncio.sleep(POLL_S)
