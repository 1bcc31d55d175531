"""The ring: which nodes own a partition, in which order.

Decides: the partition of a key and the preference list of a partition.  Everyone computes the same table from the same
node list; nothing is stored, and a join or a leave moves only what it must.

A fixed number of partitions is spread over the nodes by weighted rendezvous hashing: each node's score for a partition
is `weight / -ln(hash)`, the greatest first.  Zones: the list takes the best node of each zone in turn, so N copies lie
in as many zones as there are.  The first N of a list are owners, the first of all is the primary, the rest are
fallbacks.

Sources: Thaler & Ravishankar, "A Name-Based Mapping Scheme for Rendezvous" (1996); Schindelhauer & Schomaker (2005) for
weights.

A `RingRecord` has all that these tables are computed from, and how many answers count (R26).  How one follows the
other: `core.membership`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

import xxhash

from kvnode.core.quorum import Quorums


class RingNode(NamedTuple):
    """What the ring knows of a node; not its position in the list decides what it owns."""

    id: str
    zone: str
    weight: float
    node_id: int = 0
    """Of its data directory (R1); 0: whoever the others have bound the name to."""
    place: str = ""
    """What is hashed in the place of its name: that of the node which it has replaced, if it has one."""


class RingRecord(NamedTuple):
    """What decides where every key lives and how many of its copies count."""

    partitions: int
    nodes: tuple[RingNode, ...]
    stores: Mapping[str, Quorums]
    """Of "default", by which every store goes that is not here, and of those that differ from it."""

    def quorums(self, store: str) -> Quorums:
        """Return the numbers of a store."""
        return self.stores.get(store) or self.stores["default"]

    def difference(self, other: RingRecord) -> Difference | None:
        """Return the first field in which another record is of another mind about where keys live, or how many copies
        count; None if there is none.

        So nodes may stand in another order, and a store may get or lose a table that changes no number.
        """
        if self.partitions != other.partitions:
            return Difference("[cluster] partitions", str(self.partitions), str(other.partitions))
        mine, others = (", ".join(sorted(node.id for node in ring.nodes)) for ring in (self, other))
        if mine != others:
            return Difference("[[nodes]]", mine, others)
        for store in ("default", *sorted({*self.stores, *other.stores} - {"default"})):
            for field, was, now in zip(_NUMBERS, self.quorums(store), other.quorums(store), strict=True):
                if was != now:
                    return Difference(f"[stores.{store}] {field}", str(was), str(now))
        before, after = ({(node.id, node.zone, node.weight) for node in ring.nodes} for ring in (self, other))
        if before != after:
            return Difference("zone and weight of [[nodes]]", _said(before - after), _said(after - before))
        return None


class Difference(NamedTuple):
    """A field in which two records differ, as the cluster file calls it."""

    field: str
    was: str
    now: str


_NUMBERS: Final = ("replicas", "q1", "q2")


def _said(nodes: set[tuple[str, str, float]]) -> str:
    return ", ".join(f'{name} "{zone}" {weight:g}' for name, zone, weight in sorted(nodes))


class Ring:
    """The preference list of every partition, as indexes into the node list it was made from."""

    __slots__ = ("names", "preference")

    def __init__(self, nodes: Sequence[RingNode], partitions: int) -> None:
        self.names = [node.id for node in nodes]
        self.preference: list[tuple[int, ...]] = [_preference(nodes, number) for number in range(partitions)]

    def digest(self, stores: Mapping[str, Quorums]) -> int:
        """Return a number that is equal for two rings iff every key has the same nodes, in order, and numbers."""
        lists = [[self.names[index] for index in order] for order in self.preference]
        numbers = [(store, *stores[store]) for store in sorted(stores)]
        found: int = xxhash.xxh3_64_intdigest(repr((lists, numbers)).encode())
        return found

    def invariants(self) -> None:
        """Raise AssertionError unless every list names every node once."""
        for order in self.preference:
            assert sorted(order) == list(range(len(order)))


@lru_cache(maxsize=4)  # of 64 nodes and 4096 partitions it takes a third of a second, and has 4 MB
def get_ring(nodes: tuple[RingNode, ...], partitions: int) -> Ring:
    """Return the table of a ring; the latest are remembered, for a change asks for its two again and again."""
    return Ring(nodes, partitions)


def _score(node: RingNode, partition: int) -> float:
    digest = xxhash.xxh3_64_intdigest(f"{partition}\0{node.place or node.id}".encode())
    # 52 bits and a half: a float holds that exactly, so the greatest digest does not round to 1, whose logarithm is 0
    return node.weight / -math.log(((digest >> 12) + 0.5) / 2**52)


def _preference(nodes: Sequence[RingNode], partition: int) -> tuple[int, ...]:
    best = sorted(range(len(nodes)), key=lambda index: (-_score(nodes[index], partition), nodes[index].id))
    order: list[int] = []
    while best:
        zones: set[str] = set()
        for index in list(best):
            if nodes[index].zone not in zones:
                zones.add(nodes[index].zone)
                order.append(index)
                best.remove(index)
    return tuple(order)
