"""Find the partitions of which a salvage has too few replicas, from the ring in the surviving directories (R91).

With five nodes and three replicas, one survivor has about three fifths of the partitions. The keys of the others are
gone, and only the ring shows that they ever had a place.

With three nodes, one survivor has every partition, but not the writes that reached only the other two. It can thus hold
half of a finished transaction, and no row shows that. Only a majority of the replicas has every default write.

During a membership change only the old ring counts, because its successor's new replicas may still be empty.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kvnode.core.membership import unpack
from kvnode.core.quorum import Quorums
from kvnode.core.ring import RingNode, RingRecord, get_ring
from kvnode.server import stopped
from kvnode.server.cluster.epochs import META
from kvnode.server.cluster.view import EPOCH
from kvnode.server.process.ring_snapshot import parse_ring
from kvnode.server.storage import data_dir
from kvnode.server.storage.errors import DamagedRow
from kvnode.server.storage.offline import OfflineRows
from kvnode.tools.admin import output

PARTITIONS_SHOWN_MAX = 10
STORES_SHOWN_MAX = 10


@dataclass(slots=True)
class Coverage:
    """What the surviving directories lack of their cluster."""

    partitions: int = 0
    missing_nodes: list[str] = field(default_factory=list)
    lost: dict[str, list[int]] = field(default_factory=dict)
    """The partitions without a surviving replica, by store. "default" also stands for the undeclared stores."""
    may_lack_writes: bool = False
    """True if some partition has too few undamaged replicas to be sure of every write that a majority has stored."""
    is_ring_lost: bool = False
    """True if nodes are missing, and no ring says which partitions they had."""

    @property
    def is_complete(self) -> bool:
        """Whether each partition is known to have enough undamaged replicas."""
        return not (self.lost or self.may_lack_writes or self.is_ring_lost)

    def findings(self) -> list[str]:
        """Return the report's lines on the partitions that are lost or damaged."""
        if self.is_ring_lost:
            return ["whole partitions may be missing, because no directory has an intact copy of the latest ring"]
        lines = []
        if self.lost:
            lines.append(f"keys are lost, because these nodes have no directory here: {', '.join(self.missing_nodes)}")
        for store, numbers in list(self.lost.items())[:STORES_SHOWN_MAX]:
            shown = ", ".join(map(str, numbers[:PARTITIONS_SHOWN_MAX]))
            more = " and more, which --json lists" if len(numbers) > PARTITIONS_SHOWN_MAX else ""
            share = f"{len(numbers):,} of {output.counted(self.partitions, 'partition')}"
            lines.append(f"  store {store!r} has no surviving replica of {share}: {shown}{more}")
        if len(self.lost) > STORES_SHOWN_MAX:
            lines.append("  --json lists the other stores")
        if self.may_lack_writes:
            lines.append("acknowledged writes may be lost, because some partitions have too few undamaged replicas")
            lines.append("  transactions that are not named below may be incomplete too")
        return lines


class Members:
    """The latest ring of some data directories, and the member of that ring to which each directory belongs."""

    def __init__(self, nodes: Mapping[Path, OfflineRows]) -> None:
        """Read the directories. Raises StorageError or OSError."""
        self._ring = _latest_ring(nodes)
        served = {identity.node for identity in map(_identity, nodes) if identity is not None and identity.is_bound}
        self._lacks_peers = any(_peers(rows) - served for rows in nodes.values())
        self._names = {path: _member(self._ring, path, rows) for path, rows in nodes.items()} if self._ring else {}

    def coverage(self, damaged: Collection[Path]) -> Coverage:
        """Return what the directories lack, given that those in `damaged` have lost rows."""
        ring = self._ring
        if ring is None:
            return Coverage(may_lack_writes=bool(damaged), is_ring_lost=self._lacks_peers)
        surviving = set(self._names.values())
        lost = _with_fewer_replicas(ring, surviving, lambda quorums: 1)
        intact = {name for path, name in self._names.items() if path not in damaged}
        missing = sorted(node.id for node in ring.nodes if node.id not in surviving)
        may_lack_writes = bool(_with_fewer_replicas(ring, intact, _replicas_with_every_write))
        return Coverage(ring.partitions, missing, lost, may_lack_writes=may_lack_writes)


def _replicas_with_every_write(quorums: Quorums) -> int:
    """Return how many replicas intersect each strong write, and each change of a CRDT that a majority has stored."""
    return max(quorums.read, quorums.n - quorums.n // 2)


def _with_fewer_replicas(
    ring: RingRecord, names: Collection[str | None], needed: Callable[[Quorums], int]
) -> dict[str, list[int]]:
    """Return each store's partitions that have fewer replicas among `names` than `needed`. Omit stores without any."""
    table = get_ring(ring.nodes, ring.partitions)
    found = {
        store: [
            partition
            for partition, order in enumerate(table.preference)
            if sum(table.names[index] in names for index in order[: quorums.n]) < needed(quorums)
        ]
        for store, quorums in sorted(ring.stores.items())
    }
    return {store: partitions for store, partitions in found.items() if partitions}


def _latest_ring(nodes: Mapping[Path, OfflineRows]) -> RingRecord | None:
    """Return the ring of the latest epoch that any directory mentions, or None if no directory has it intact."""
    rings: dict[int, RingRecord] = {}
    latest = EPOCH
    for path, rows in nodes.items():
        snapshot = data_dir.read_ring(path) or {}
        latest = max(latest, snapshot.get("epoch", EPOCH))
        # The database has no record of the first epoch. The file of a later one omits the places of replaced nodes.
        if snapshot.get("epoch") == EPOCH and "nodes" in snapshot:
            rings.setdefault(EPOCH, parse_ring(snapshot))
        for name, value in rows.uncounted().scan_meta(META):
            if name == META:
                epoch = unpack(value)
                rings[epoch.number] = epoch.ring
    return rings.get(max([latest, *rings]))


def _identity(path: Path) -> data_dir.DirectoryIdentity | None:
    try:
        return stopped.read_identity(path)
    except DamagedRow:
        return None


def _peers(rows: OfflineRows) -> set[str]:
    """Return the names of the other nodes that a directory's node has met (R1)."""
    return {name.removeprefix("binding/") for name, _ in rows.uncounted().scan_meta("binding/")}


def _member(ring: RingRecord, path: Path, rows: OfflineRows) -> str | None:
    """Return the name of the member whose data the directory holds, or None if it is not known to be one's."""
    if (identity := _identity(path)) is not None:
        return next((node.id for node in ring.nodes if _is_directory_of(node, identity)), None)
    # A node has met all the others, so the one that is left is the node itself.
    peers = _peers(rows)
    others = [node.id for node in ring.nodes if node.id not in peers]
    return others[0] if len(others) == 1 else None


def _is_directory_of(node: RingNode, identity: data_dir.DirectoryIdentity) -> bool:
    """Return False also for the new, empty directory of a node that has lost its disk, although it has the name."""
    return identity.node_id == node.node_id if node.node_id else identity.node == node.id and identity.is_bound
