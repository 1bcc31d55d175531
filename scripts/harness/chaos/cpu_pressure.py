"""Estimate the slowdown caused by CPU contention, from this process's run-queue wait time and CPU time.

The client process is a proxy for the nodes, which have the same priority and a similar load. The data is available only
on Linux; other systems are treated as idle.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_SCHEDSTAT = Path("/proc/self/schedstat")


class Cpu(NamedTuple):
    """This process's cumulative CPU time and run-queue wait time."""

    ran_ns: int = 0
    waited_ns: int = 0
    """Time spent runnable but waiting for a CPU."""

    def slowdown(self, before: Cpu) -> float:
        """Return the factor by which CPU contention has slowed this process since `before`; 1.0 means no slowdown."""
        ran_ns = self.ran_ns - before.ran_ns
        return 1 + (self.waited_ns - before.waited_ns) / ran_ns if ran_ns else 1.0


def cpu() -> Cpu:
    """Return this process's current scheduler statistics, or zeros if they are unavailable."""
    with suppress(OSError):
        ran_ns, waited_ns, _ = _SCHEDSTAT.read_text("ascii").split()
        return Cpu(int(ran_ns), int(waited_ns))
    return Cpu()
