"""Implements `Faults` for real node processes, through requests to their supervisor."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from kvnode.faults.fault_log import NETWORK, FaultLog
from kvnode.faults.interface import Action, Faults
from kvnode.faults.partition import Pair
from kvnode.local import statefile

Request = Callable[..., dict[str, Any]]
"""Sends its keyword arguments to a supervisor, and returns the reply. Raises LocalError."""


def running_nodes(request: Request) -> dict[str, str]:
    """Return the state ("serving", "paused", ...) of each node that has a running process."""
    return {node.id: node.state for node in statefile.parse_children(request(do="status")) if node.pid}


class ProcessFaults(Faults):
    """Injects faults into real nodes, using signals and TCP proxies.

    Each call returns when the fault is in effect; `restart` and `heal` return when the nodes are serving.
    """

    def __init__(
        self, nodes: Sequence[str], request: Request, log: FaultLog | None = None, *, why_no_proxies: str = ""
    ) -> None:
        """`why_no_proxies` is the error message for network faults, if the nodes are connected directly."""
        super().__init__(nodes, log)
        self._request = request
        self._why_no_proxies = why_no_proxies
        self.can_partition = len(nodes) > 1 and not why_no_proxies

    def heal(self) -> None:
        """Remove all faults. Raises LocalError, with the node's last log lines, if a node fails to restart."""
        if not self._why_no_proxies:
            self._request(do="heal")
            self._log.end(NETWORK, "partition", "slow")
        states = running_nodes(self._request)
        for node, state in states.items():
            if state == "paused":
                self.resume(node)
        with ThreadPoolExecutor(len(self._nodes)) as threads:  # one by one, the last node would stay down for long
            list(threads.map(self.restart, [node for node in self._nodes if node not in states]))
        self._log.end_all()

    def _act(self, action: Action, node: str) -> None:
        if action == "restart" or node in running_nodes(self._request):
            self._inject(do=action, node=node)

    def _cut(self, links: set[Pair]) -> None:
        self._inject(do="cut", links=sorted(links))

    def _delay(self, links: set[Pair], delay_s: float) -> None:
        self._inject(do="slow", links=sorted(links), delay_ms=delay_s * 1000, jitter_ms=0, bytes_per_s=0)

    def _inject(self, **request: Any) -> None:
        if self._why_no_proxies and "links" in request:
            raise ValueError(self._why_no_proxies)
        self._request(**request)
