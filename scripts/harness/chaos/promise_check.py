"""Describe the faults of a chaos run to the checker (`checkers.outages`)."""

from __future__ import annotations

from math import inf
from typing import Final

from scripts.harness.chaos.run import RunLog, Window
from scripts.harness.checkers.outages import Conditions, Kind, Outage

KINDS: Final = {
    "kill-one": Kind.UNREACHABLE,
    "pause": Kind.UNREACHABLE,
    "partition": Kind.CUT_OFF,
    "cut-off": Kind.CUT_OFF,
    "slow-node": Kind.SLOW,
    "distant-node": Kind.SLOW,
    "overdue-sync": Kind.SLOW,
    "hanging-sync": Kind.SLOW,
    "kill-majority": Kind.TWO_DOWN,
}
"""What each of these faults is if it runs alone on three nodes. Its first event is its start, and its last its end."""
FULL_DISKS: Final = ("disk-full", "disks-full", "disk-no-room")
SPREAD_S: Final = 1.0
DETECT_S: Final = 2.0
RECOVERY_S: Final = 5.0
"""These three times hold on an idle machine. They are multiplied by the measured CPU slowdown."""


def conditions(run_log: RunLog) -> Conditions:
    """Return what is known about the outages of a run."""
    slowdown = max((window.slowdown for window in run_log.windows), default=1.0)
    until_s = clocks_wrong_s(run_log)
    deadlines_s = {value: at_s for value, at_s in run_log.deadlines_s.items() if at_s < until_s}
    outages = [_outage(window) for window in run_log.windows]
    return Conditions(outages, run_log.replicas, SPREAD_S * slowdown, DETECT_S * slowdown, deadlines_s)


def clocks_wrong_s(run_log: RunLog) -> float:
    """Return the time of a run's first clock fault, or infinity."""
    windows = (window for window in run_log.windows if any("clock" in each.resources for each in window.nemeses))
    return min((window.begin_ns / 1e9 for window in windows), default=inf)


def _outage(window: Window) -> Outage:
    recovered_s = window.end_ns / 1e9 + RECOVERY_S * window.slowdown
    if window.name in KINDS and window.nodes == 3 and len(window.events) == 2:
        (began_ns, _), (ended_ns, _) = window.events
        return Outage(KINDS[window.name], began_ns / 1e9, ended_ns / 1e9, recovered_s)
    is_full = any(nemesis.name in FULL_DISKS for nemesis in window.nemeses)
    return Outage(Kind.FULL_DISK if is_full else Kind.OTHER, window.begin_ns / 1e9, window.end_ns / 1e9, recovered_s)
