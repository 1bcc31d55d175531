"""The faults that real and simulated clusters have in common.

Decides: how a test says them, and what it may not say.  Leaves to others: making them happen (`real`, `simulated`).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from itertools import permutations
from typing import Literal

from kvclient.errors import InvalidRequest
from kvnode.local.partition import Pair, links_to_cut, parse_sides

Action = Literal["kill", "restart", "pause", "resume"]
DELAY_S_MAX = 60


class Faults(ABC):
    """Hurts a cluster.  No call is awaited, and a fault lasts until it is undone.

    A wrong argument is a ValueError, not a KvError, which the program under test might take for the fault itself.
    """

    def __init__(self, nodes: Sequence[str]) -> None:
        self._nodes = nodes

    def kill(self, *nodes: str) -> None:
        """End the processes of these nodes where they stand, as `kill -9` does.  Their disks stay."""
        self._each("kill", nodes)

    def restart(self, *nodes: str) -> None:
        """Start these nodes again from their disks; one that still runs is killed first."""
        self._each("kill", nodes)
        self._each("restart", nodes)

    def pause(self, *nodes: str) -> None:
        """Let these nodes stand still: their connections stay open, and nothing is answered."""
        self._each("pause", nodes)

    def resume(self, *nodes: str) -> None:
        """Let paused nodes go on."""
        self._each("resume", nodes)

    def partition(self, sides: str, *, one_way: bool = False) -> None:
        """Cut the links between sides, "n1,n2/n3" or just "n3", in place of the partition before.

        Clients still reach every node.  `one_way`: only what the first side sends is cut.
        """
        try:
            links = links_to_cut(parse_sides(sides, self._nodes), one_way=one_way)
        except InvalidRequest as error:
            raise ValueError(str(error)) from error
        self._cut(links)

    def slow(self, *nodes: str, delay: float) -> None:
        """Add `delay` seconds each way between each of these nodes and every other, in place of the delays before."""
        if not 0 <= delay <= DELAY_S_MAX:
            raise ValueError(f"delay must be 0 to {DELAY_S_MAX} seconds, not {delay!r}")
        slow = set(self._known(nodes))
        self._delay({link for link in permutations(self._nodes, 2) if slow.intersection(link)}, delay)

    @abstractmethod
    def heal(self) -> None:
        """Undo every fault: mend the network, and resume or restart the nodes that need it."""

    def _each(self, action: Action, nodes: Sequence[str]) -> None:
        for node in self._known(nodes):
            self._act(action, node)

    def _known(self, nodes: Sequence[str]) -> Sequence[str]:
        unknown = [node for node in nodes if node not in self._nodes]
        if unknown or not nodes:
            what = f"there is no node {unknown[0]!r}" if unknown else "name at least one node"
            raise ValueError(f"{what}; the nodes are {', '.join(self._nodes)}")
        return nodes

    @abstractmethod
    def _act(self, action: Action, node: str) -> None:
        """Restart a node that is down, or do one of the other things to a node unless it is down."""

    @abstractmethod
    def _cut(self, links: set[Pair]) -> None:
        """Let exactly these links between nodes be cut."""

    @abstractmethod
    def _delay(self, links: set[Pair], delay_s: float) -> None:
        """Let exactly these links between nodes be slow."""
