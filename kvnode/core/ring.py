"""Data placement by weighted rendezvous hashing: the preference list of each partition.

A fixed number of partitions is spread over the nodes. For each partition, the nodes are sorted by the score `weight /
-ln(hash)`, highest first. The preference list then takes nodes from the zones in turn, and within each zone from its
hosts in turn. N replicas thus span as many zones as possible, and then as many hosts (R124). The first N nodes are the
partition's replicas, the first of them is its primary, and the rest are fallbacks.

Every node computes the same table from the same `RingRecord`, so the table is never stored. A join or leave moves only
the partitions that it must. `core.membership` defines how one ring follows another.

Sources: Thaler & Ravishankar, "A Name-Based Mapping Scheme for Rendezvous" (1996); Schindelhauer & Schomaker (2005) for
weights.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

import xxhash

from kvnode.core.quorum import Quorums


class RingNode(NamedTuple):
    """A node's entry in the ring. Its position in the node list does not affect which partitions it owns."""

    id: str
    zone: str
    weight: float
    node_id: int = 0
    """The random id of the node's data directory (R1), or 0 if the ring identifies the node by its name alone."""
    place: str = ""
    """The string that is hashed to place this node in the ring. If it is empty, the node's name is hashed.

    A replacement node inherits this string from the node that it replaces.
    """
    host: str = ""
    """A label for the node's machine. Nodes on the same machine have the same label.

    In one ring, either every node has a label or no node has one; see `core.placement`.
    """

    def to_list(self) -> list[str | float]:
        """Return the fields as a list for serialization.

        An empty `host` is omitted, because these bytes are stored, and nodes compare their hash.
        """
        fields: list[str | float] = [self.id, self.zone, self.weight, self.node_id, self.place]
        return [*fields, self.host] if self.host else fields


class RingRecord(NamedTuple):
    """The configuration that determines every key's replicas and quorum sizes."""

    partitions: int
    nodes: tuple[RingNode, ...]
    stores: Mapping[str, Quorums]
    """Quorum sizes by store name. Stores that are not listed use the entry "default"."""

    @property
    def has_hosts(self) -> bool:
        """Whether the nodes have host labels, which tell the placement which nodes share a machine."""
        return any(node.host for node in self.nodes)

    def quorums(self, store: str) -> Quorums:
        """Return the quorum sizes of `store`."""
        return self.stores.get(store) or self.stores["default"]

    def difference(self, other: RingRecord) -> Difference | None:
        """Return the first setting in which this ring differs from `other`, or None if there is none.

        Only settings that affect placement or quorum sizes are compared. Host labels and the order of nodes are
        ignored. If a ring does not list a store, that store has the ring's default quorum sizes.
        """
        if self.partitions != other.partitions:
            return Difference("[cluster] partitions", str(self.partitions), str(other.partitions))
        mine, others = (", ".join(sorted(node.id for node in ring.nodes)) for ring in (self, other))
        if mine != others:
            return Difference("[[nodes]]", mine, others)
        for store in ("default", *sorted({*self.stores, *other.stores} - {"default"})):
            for field, was, now in zip(_QUORUM_FIELDS, self.quorums(store), other.quorums(store), strict=True):
                if was != now:
                    return Difference(f"[stores.{store}] {field}", str(was), str(now))
        before, after = ({(node.id, node.zone, node.weight) for node in ring.nodes} for ring in (self, other))
        if before != after:
            return Difference(
                "zone and weight of [[nodes]]", _format_nodes(before - after), _format_nodes(after - before)
            )
        return None


class Difference(NamedTuple):
    """A setting that differs between two rings: its name in the cluster file, and its value in each ring."""

    field: str
    was: str
    now: str


_QUORUM_FIELDS: Final = ("replicas", "q1", "q2")


def _format_nodes(nodes: set[tuple[str, str, float]]) -> str:
    return ", ".join(f'{name} "{zone}" {weight:g}' for name, zone, weight in sorted(nodes))


class Ring:
    """The preference list of every partition, as indexes into the node list."""

    __slots__ = ("_zones", "names", "preference")

    def __init__(self, nodes: Sequence[RingNode], partitions: int) -> None:
        self.names = [node.id for node in nodes]
        self.preference: list[tuple[int, ...]] = [_preference(nodes, number) for number in range(partitions)]
        self._zones = [node.zone for node in nodes]
        self.invariants()

    def digest(self, stores: Mapping[str, Quorums]) -> int:
        """Return a hash of the preference lists and of the quorum sizes in `stores`, for comparing two rings."""
        lists = [[self.names[index] for index in order] for order in self.preference]
        numbers = [(store, *stores[store]) for store in sorted(stores)]
        found: int = xxhash.xxh3_64_intdigest(repr((lists, numbers)).encode())
        return found

    def invariants(self) -> None:
        """Raise AssertionError if a preference list is malformed.

        Each list must contain every node exactly once, and must begin with one node from each zone.
        """
        indexes = list(range(len(self.names)))
        zones = set(self._zones)
        for order in self.preference:
            assert sorted(order) == indexes
            assert {self._zones[index] for index in order[: len(zones)]} == zones


@lru_cache(maxsize=6)  # 64 nodes and 4096 partitions take 0.3 s to compute and 4 MB.
def get_ring(nodes: tuple[RingNode, ...], partitions: int) -> Ring:
    """Return the placement table for `nodes`.

    Results are cached, because a membership change repeatedly needs the old and the new table, both with and without
    host labels.
    """
    return Ring(nodes, partitions)


def _score(node: RingNode, partition: int) -> float:
    digest = xxhash.xxh3_64_intdigest(f"{partition}\0{node.place or node.id}".encode())
    # A float represents 52 bits plus 0.5 exactly, so the greatest hash does not round to 1, whose logarithm is 0.
    return node.weight / -math.log(((digest >> 12) + 0.5) / 2**52)


def _preference(nodes: Sequence[RingNode], partition: int) -> tuple[int, ...]:
    best = sorted(range(len(nodes)), key=lambda index: (-_score(nodes[index], partition), nodes[index].id))
    by_host = _in_rotation(best, [(node.zone, node.host or node.id) for node in nodes])
    return tuple(_in_rotation(by_host, [(node.zone, "") for node in nodes]))


def _in_rotation(order: list[int], domains: list[tuple[str, str]]) -> list[int]:
    """Reorder the node indexes in `order` so that they take turns among the failure domains.

    `domains[i]` is the domain of node `i`. The result lists the first node of each domain, then the second node of each
    domain, and so on.
    """
    turns: list[list[int]] = []
    taken: dict[tuple[str, str], int] = {}
    for index in order:
        turn = taken.get(domains[index], 0)
        taken[domains[index]] = turn + 1
        if turn == len(turns):
            turns.append([])
        turns[turn].append(index)
    return [index for indexes in turns for index in indexes]
