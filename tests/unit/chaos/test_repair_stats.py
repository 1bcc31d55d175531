"""Repair counters are summed across node restarts."""

from __future__ import annotations

from typing import Any

from kvnode.tools.admin.probe import ProbeError
from scripts.harness.chaos.repair_stats import RepairCounts, RepairTracker


def stats(node: str, process: int, hints: int, repaired: int = 0, by_reads: int = 0) -> dict[str, Any]:
    return {
        "node": node,
        "pid": process,
        "hints_delivered": hints,
        "anti_entropy": {"repaired": repaired},
        "repairs": repaired + by_reads,
        "proposals": {"resolved": 0},
        "tombstones": {"purged": 0},
    }


def test_counts_from_before_a_restart_are_kept() -> None:
    tracker = RepairTracker(list)
    assert tracker.counts == RepairCounts()
    tracker.record([stats("n1", 1, 5, 3, 2), stats("n2", 1, 1)])
    before = tracker.counts
    assert before == RepairCounts(hints=6, comparisons=3, reads=2)
    tracker.record([ProbeError("connection refused"), stats("n2", 1, 4)])
    tracker.record([stats("n1", 2, 1)])
    assert tracker.counts.since(before) == RepairCounts(hints=4)
