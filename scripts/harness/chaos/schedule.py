"""Plan a chaos run: a fault-free start, a sequence of windows with one or two nemeses each, and a fault-free end.

The order depends only on the seed. Every nemesis first runs alone. Pairs follow, starting with those known to expose
bugs in other systems: a kill during a partition, a pause with a wrong clock, a restart over slow links, and a kill
during a membership change.
"""

from __future__ import annotations

import random
from itertools import combinations
from typing import NamedTuple

from scripts.harness.chaos.nemeses.base import Nemesis
from scripts.harness.chaos.nemeses.registry import NEMESES

PRIORITY_PAIRS = (
    ("kill-one", "partition"),
    ("join", "kill-one"),
    ("replace", "partition"),
    ("pause", "clock-jump"),
    ("rolling-restart", "slow-links"),
    ("kill-all", "one-way"),
    ("slow-sync", "partition"),
    ("large-calls", "kill-one"),
)
_SHORT = tuple(name for name, nemesis in NEMESES.items() if not nemesis.is_long)


class Plan(NamedTuple):
    """The schedule of a chaos run."""

    seed: int
    requested_s: float
    faults: tuple[str, ...]
    """The faults requested on the command line; empty means all."""
    calm_s: float
    window_s: float
    """Duration of each fault window."""
    recovery_s: float
    """Duration of the fault-free period after each window."""
    quiesce_s: float
    windows: tuple[tuple[Nemesis, ...], ...]

    @property
    def seconds(self) -> float:
        """The planned duration of the run, excluding start-up and checking."""
        return self.calm_s + len(self.windows) * (self.window_s + self.recovery_s) + self.quiesce_s


def make(seconds: float, seed: int, faults: tuple[str, ...] = ()) -> Plan:
    """Plan a run of about `seconds`, using only `faults`, or by default all faults except the long-running ones.

    A fault is a nemesis name, or several names joined with "+" to run together. Raises ValueError for an unknown name
    or an incompatible combination.
    """
    calm_s, window_s, recovery_s, quiesce_s = (10.0, 8.0, 5.0, 30.0) if seconds >= 300 else (4.0, 5.0, 3.0, 6.0)
    count = max(1, int((seconds - calm_s - quiesce_s) / (window_s + recovery_s)))
    windows = _windows(count, random.Random(seed), [_together(fault) for fault in faults or _SHORT])
    return Plan(seed, seconds, faults, calm_s, window_s, recovery_s, quiesce_s, tuple(windows))


def _together(fault: str) -> tuple[Nemesis, ...]:
    names = fault.split("+")
    for name in names:
        if name not in NEMESES:
            raise ValueError(f'unknown fault "{name}"; choose from: {", ".join(NEMESES)}')
    nemeses = tuple(NEMESES[name] for name in names)
    for one, other in combinations(nemeses, 2):
        if both := one.resources & other.resources:
            raise ValueError(f"{one.name} and {other.name} cannot run together: both inject {min(both)} faults")
    return nemeses


def _windows(count: int, rng: random.Random, faults: list[tuple[Nemesis, ...]]) -> list[tuple[Nemesis, ...]]:
    """Return `count` windows: the requested faults in random order, then pairs, repeated as often as needed."""
    windows: list[tuple[Nemesis, ...]] = []
    alone = [fault[0] for fault in faults if len(fault) == 1]
    while len(windows) < count:
        rng.shuffle(faults)
        windows += faults
        windows += _pairs(rng, alone)[: len(faults) // 2]
    return windows[:count]


def _pairs(rng: random.Random, nemeses: list[Nemesis]) -> list[tuple[Nemesis, ...]]:
    possible = [pair for pair in combinations(nemeses, 2) if not pair[0].resources & pair[1].resources]
    rng.shuffle(possible)
    return sorted(possible, key=lambda pair: not _is_priority(pair))


def _is_priority(pair: tuple[Nemesis, ...]) -> bool:
    names = {nemesis.name for nemesis in pair}
    return any(names == set(famous) for famous in PRIORITY_PAIRS)
