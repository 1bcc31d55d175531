"""How many times slower a busy machine is than an idle one: what this process waits for a CPU, beside what it computes.

The clients' process stands for the nodes, which have its priority and are about as busy.  Only Linux tells; any other
machine counts as idle.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_SCHEDSTAT = Path("/proc/self/schedstat")


class Cpu(NamedTuple):
    """What the scheduler has given this process since its start."""

    ran_ns: int = 0
    waited_ns: int = 0
    """While it could have run."""

    def slowness(self, before: Cpu) -> float:
        """Return how many times as long as on an idle machine everything has taken since `before`."""
        ran_ns = self.ran_ns - before.ran_ns
        return 1 + (self.waited_ns - before.waited_ns) / ran_ns if ran_ns else 1.0


def cpu() -> Cpu:
    """Return what the scheduler says now."""
    with suppress(OSError):
        ran_ns, waited_ns, _ = _SCHEDSTAT.read_text("ascii").split()
        return Cpu(int(ran_ns), int(waited_ns))
    return Cpu()
