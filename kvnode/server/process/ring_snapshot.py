"""Choose the ring that a node uses until it learns of a membership change (R39).

Key placement depends on the nodes (names, zones and weights) and the partition count. Replication depends on each
store's N, Q1 and Q2 (R26, R27). The cluster file defines these only until a node first serves. The node then saves a
snapshot of the ring in its data directory, and that snapshot takes precedence. Editing the file therefore cannot hide
data: a node that is added to it waits until it is admitted.

A node with a new directory has no snapshot. It uses another node's snapshot from the same `data_dir` if there is one,
and the file only as a last resort. Otherwise renaming all nodes at once would start a second, empty cluster next to the
acknowledged data.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from kvnode.config import Config
from kvnode.core.membership import Epoch
from kvnode.core.quorum import Quorums
from kvnode.core.ring import RingNode, RingRecord
from kvnode.server import stopped
from kvnode.server.cluster.view import EPOCH, ring_record
from kvnode.server.migration import placement
from kvnode.server.storage import data_dir as directory
from kvnode.server.storage.errors import StorageError

_UNKNOWN_ADDRESS = ("", 0)
"""Placeholder address of a node that is in neither the snapshot nor the file. It is replaced when that
node connects.
"""

Snapshot = dict[str, Any]


def make_snapshot(epoch: Epoch, tagged: Sequence[str] = ()) -> Snapshot:
    """Return a JSON-compatible snapshot of the ring. During a membership change it lists the nodes of both rings.

    `tagged` names the stores that have `hash_tags` enabled.
    """
    nodes = {node.id: node for ring in (epoch.ring, epoch.next or epoch.ring) for node in ring.nodes}
    snapshot: Snapshot = {
        "epoch": epoch.number,
        "partitions": epoch.ring.partitions,
        "nodes": [
            {"name": node.id, "zone": node.zone, "weight": node.weight, "address": list(epoch.addresses[node.id])}
            | ({"host": node.host} if node.host else {})
            for node in nodes.values()
        ],
        "stores": {name: {"replicas": n, "q1": q1, "q2": q2} for name, (n, q1, q2) in epoch.ring.stores.items()},
    }
    return snapshot | ({"hash_tags": list(tagged)} if tagged else {})


def latest_snapshot(data_dir: Path, cluster: str, started_with: Config | None = None) -> Snapshot | None:
    """Return the newest ring snapshot that any node of `cluster` saved under `data_dir`, or None if none has served.

    The ring of a directory without a snapshot is taken from `started_with`, if that is given. `started_with` is the
    configuration with which the cluster was last started.
    """
    paths = sorted(path.parent for path in data_dir.glob(f"*/{directory.IDENTITY_FILE}"))
    snapshots = [snapshot for path in paths if (snapshot := _read_snapshot(path, cluster, started_with)) is not None]
    return max(snapshots, key=lambda snapshot: int(snapshot["epoch"]), default=None)


def first_epoch(config: Config, name: str) -> Epoch:
    """Return the ring and node addresses (the epoch) that node `name` uses until it learns of a membership change.

    The first available source is used: the node's saved ring snapshot, another node's snapshot in `data_dir`, or
    `config`.
    """
    snapshot = _read_snapshot(config.data_dir / name, config.cluster_name) or latest_snapshot(
        config.data_dir, config.cluster_name
    )
    if snapshot is None:
        return placement.epoch_without_snapshot(config, stopped.read_identity(config.data_dir / name))
    configured = {node.id: (node.host, node.port) for node in config.nodes}
    addresses = {
        node["name"]: configured.get(node["name"]) or tuple(node.get("address", _UNKNOWN_ADDRESS))
        for node in snapshot["nodes"]
    }
    return Epoch(EPOCH, parse_ring(snapshot), None, addresses)


def parse_ring(snapshot: Snapshot) -> RingRecord:
    """Return the ring that a snapshot describes."""
    nodes = tuple(
        RingNode(node["name"], node["zone"], node["weight"], host=node.get("host", "")) for node in snapshot["nodes"]
    )
    stores = {name: Quorums(each["replicas"], each["q1"], each["q2"]) for name, each in snapshot["stores"].items()}
    return RingRecord(snapshot["partitions"], nodes, stores)


def difference(config: Config, ring: RingRecord) -> str:
    """Describe how the cluster file differs from the active ring, and the remedy. Returns "" if they agree."""
    found = ring.difference(ring_record(config))
    if found is None:
        return ""
    remedy = {
        "[[nodes]]": "`kvnode ring --toml` prints its nodes",
        "[cluster] partitions": "that number cannot change; correct the file, or restore into a new cluster",
    }.get(found.field, "`kvnode apply` updates the ring")
    return f"the cluster file has {found.field} = {found.now}, but the ring in use has {found.was}; {remedy}"


def _read_snapshot(path: Path, cluster: str, started_with: Config | None = None) -> Snapshot | None:
    """Return the ring snapshot in the data directory `path`, or None if that directory has not served `cluster`."""
    try:
        if stopped.cluster_served(path) != cluster:
            return None
        if (snapshot := directory.read_ring(path)) or started_with is None:
            return snapshot
        return make_snapshot(placement.epoch_without_snapshot(started_with, stopped.read_identity(path)))
    except StorageError:  # that node reports the error when it starts; it must not block the others
        return None
