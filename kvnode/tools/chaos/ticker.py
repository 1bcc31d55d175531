"""Print a line for each fault as it happens, while `kvnode chaos` runs on a terminal."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from kvnode.faults.fault_log import FaultLog


class Ticker:
    """Follows a cluster's faults, and those of the program's calls."""

    def __init__(self, log: FaultLog, zero_ns: int, tell: Callable[[str], None]) -> None:
        self._log = log
        self._zero_ns = zero_ns
        self._tell = tell
        self._last_fault_ns = 0
        """When the last fault of a node that has been told of began."""
        self._injections_told = 0
        self._is_healthy = True

    def poll(self) -> None:
        """Tell what has happened since the last poll."""
        faults = list(self._log.faults)
        injections = self._log.all_injections()
        events = [(fault.began_ns, fault.text) for fault in faults if fault.began_ns > self._last_fault_ns]
        if events:
            self._last_fault_ns = events[-1][0]
            self._is_healthy = False
        if not self._is_healthy and (ended_ns := max(fault.ended_ns for fault in faults)) < inf:
            self._is_healthy = True
            events.append((int(ended_ns), "the nodes are healed"))
        events += [(each.at_ns, str(each)) for each in injections[self._injections_told :]]
        self._injections_told = len(injections)
        for at_ns, text in sorted(events):
            self._tell(f"at {(at_ns - self._zero_ns) / 1e9:.1f} s, {text}")
