"""The fault injection interface that real and simulated test clusters share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from datetime import timedelta
from itertools import permutations
from typing import Literal

from kvclient import InvalidRequest
from kvclient.units import parse_seconds
from kvnode.faults.fault_log import NETWORK, FaultLog
from kvnode.faults.partition import Pair, Sides, format_sides, links_to_cut, parse_sides

Action = Literal["kill", "restart", "pause", "resume"]
DELAY_S_MAX = 60


class Faults(ABC):
    """Injects faults into a test cluster. `LocalCluster.faults` and the fixture `kv_faults` are instances.

    All methods are synchronous, and a fault lasts until it is undone. Invalid arguments raise ValueError, because the
    program under test could mistake a `KvError` for the effect of the fault.
    """

    def __init__(self, nodes: Sequence[str], log: FaultLog | None = None) -> None:
        self._nodes = nodes
        self._log = log or FaultLog()

    def kill(self, *nodes: str) -> None:
        """Kill the processes of the given nodes, as `kill -9` does. Their data is kept.

        Args:
            *nodes: One or more node names, such as "n1".

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        self._each("kill", nodes)

    def restart(self, *nodes: str) -> None:
        """Restart the given nodes with their existing data. A node that is still running is killed first.

        Args:
            *nodes: One or more node names, such as "n1".

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        self._each("kill", nodes)
        self._each("restart", nodes)

    def pause(self, *nodes: str) -> None:
        """Freeze the given nodes, as SIGSTOP does. Their connections stay open, but they do not respond.

        Args:
            *nodes: One or more node names, such as "n1".

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        self._each("pause", nodes)

    def resume(self, *nodes: str) -> None:
        """Resume paused nodes.

        Args:
            *nodes: One or more node names, such as "n1".

        Raises:
            ValueError: No node is given, or a name is unknown.
        """
        self._each("resume", nodes)

    def partition(self, sides: Sides, *others: Sides, one_way: bool = False) -> None:
        """Partition the network between nodes, replacing any previous partition. Clients still reach every node.

        Args:
            sides: Groups of nodes, as in `"n1,n2/n3"` or `[["n1", "n2"], ["n3"]]`. A single group, such as `"n3"` or
                `["n4", "n5"]`, is cut off from the rest.
            *others: Further groups, as in `partition(["n1", "n2"], ["n3"])`.
            one_way: Block only the traffic that the first group sends.

        Raises:
            ValueError: `sides` is malformed, names an unknown node, or puts all nodes on one side.
        """
        text = "/".join(map(format_sides, (sides, *others)))
        try:
            links = links_to_cut(parse_sides(text, self._nodes), one_way=one_way)
        except InvalidRequest as error:
            raise ValueError(str(error)) from error
        self._cut(links)
        self._log.begin("partition", NETWORK, f"{'one-way ' if one_way else ''}partition {text}")

    def slow(self, *nodes: str, delay: float | timedelta | str) -> None:
        """Add latency between the given nodes and all other nodes, replacing any previous delays.

        Args:
            *nodes: One or more node names, such as "n1".
            delay: Seconds to add in each direction, from 0 to 60; or a `timedelta`, or text such as "200ms".

        Raises:
            ValueError: No node is given, a name is unknown, or `delay` is invalid.
        """
        delay_s = _delay_s(delay)
        slow = set(self._known(nodes))
        self._delay({link for link in permutations(self._nodes, 2) if slow.intersection(link)}, delay_s)
        self._log.begin("slow", NETWORK, f"{','.join(nodes)} slowed by {delay_s:.3g} s")

    @abstractmethod
    def heal(self) -> None:
        """Remove all faults: restore the network, resume paused nodes, and restart nodes that are down."""

    def _each(self, action: Action, nodes: Sequence[str]) -> None:
        for node in self._known(nodes):
            # Calls can feel a fault before its injection returns, and until its removal has returned.
            if action == "kill":
                self._log.begin("down", node, f"{node} down")
                self._log.end(node, "paused")  # only now, so that the two are one outage
            elif action == "pause":
                self._log.begin("paused", node, f"{node} paused")
            self._act(action, node)
            if action == "restart":
                self._log.end(node, "down", "power")
            elif action == "resume":
                self._log.end(node, "paused")

    def _known(self, nodes: Sequence[str]) -> Sequence[str]:
        unknown: list[object] = [node for node in nodes if node not in self._nodes]
        if unknown and isinstance(unknown[0], list | tuple | set | frozenset):
            raise ValueError(f"each node is an argument of its own: write *{unknown[0]!r} instead of {unknown[0]!r}")
        if unknown or not nodes:
            what = f"there is no node {unknown[0]!r}" if unknown else "name at least one node"
            raise ValueError(f"{what}; the nodes are {', '.join(self._nodes)}")
        return nodes

    @abstractmethod
    def _act(self, action: Action, node: str) -> None:
        """Apply the process fault `action` to one node.

        The node must be down for "restart". The other actions do nothing if the node is down.
        """

    @abstractmethod
    def _cut(self, links: set[Pair]) -> None:
        """Block exactly these directed links between nodes, and unblock all others."""

    @abstractmethod
    def _delay(self, links: set[Pair], delay_s: float) -> None:
        """Delay the directed `links` between nodes by `delay_s`, and remove the delay from all other links."""


def _delay_s(delay: float | timedelta | str) -> float:
    """Return a delay in seconds. Raises ValueError if it is malformed or out of range."""
    if isinstance(delay, timedelta):
        delay = delay.total_seconds()
    delay_s = parse_seconds(delay) if isinstance(delay, str) else delay
    if delay_s is None:
        raise ValueError(f'delay must be a number of seconds, or text with a unit such as "200ms", not {delay!r}')
    if not 0 <= delay_s <= DELAY_S_MAX:
        raise ValueError(f'delay must be 0 to {DELAY_S_MAX} seconds, not {delay!r}; write milliseconds as in "200ms"')
    return delay_s


def log_of(faults: Faults) -> FaultLog:
    """Return the log of a cluster's faults. This is no method, because those of `Faults` are public names."""
    return faults._log
