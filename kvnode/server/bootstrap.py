"""What a node goes by before it has heard of a change: the ring under which its directory has served (R39).

Decides: which ring that is, what a directory notes of the present one, and how it is said that a cluster file is of
another mind.  Leaves to others: how one ring follows another (`core.membership`), and the note's file itself
(`storage.directory`).

Where a key lives follows from the nodes (their names, zones, weights) and the number of partitions, and how many copies
count from N, Q1 and Q2 of its store (R26, R27).  The cluster file says that only until a node serves.  From then on
the ring counts, and an edited file hides nothing: who is new in it waits until he is let in.

A node without a note, because its directory is new, believes its neighbours in the same `data_dir` more than the file:
if all were renamed there at once, they would begin another, empty cluster beside what was acknowledged.
"""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path
from typing import Any

from kvnode.cluster.view import EPOCH, initial_epoch, ring_record
from kvnode.config import Config, StoreConfig
from kvnode.coordinator.hints import store as hint_rows
from kvnode.core.membership import Epoch
from kvnode.core.quorum import Quorums
from kvnode.core.ring import RingNode, RingRecord
from kvnode.storage import data_dir as directory
from kvnode.storage.engine import Engine
from kvnode.storage.errors import StorageError

_TYPES = "types"
_NOWHERE = ("", 0)
"""The address of a node that neither note nor file tells: it is heard once that node dials."""

Note = dict[str, Any]


def make_snapshot(epoch: Epoch) -> Note:
    """Return what a node notes of its ring, as JSON has it; while it changes, with the nodes of both."""
    nodes = {node.id: node for ring in (epoch.ring, epoch.next or epoch.ring) for node in ring.nodes}
    return {
        "epoch": epoch.number,
        "partitions": epoch.ring.partitions,
        "nodes": [
            {"name": node.id, "zone": node.zone, "weight": node.weight, "address": list(epoch.addresses[node.id])}
            for node in nodes.values()
        ],
        "stores": {name: {"replicas": n, "q1": q1, "q2": q2} for name, (n, q1, q2) in epoch.ring.stores.items()},
    }


def latest_snapshot(data_dir: Path, cluster: str, started_with: Config | None = None) -> Note | None:
    """Return the latest ring that a node of a cluster has noted below `data_dir`; None if none has served there.

    `started_with`: what is known of directories without a note, because an earlier version served from them.
    """
    paths = sorted(path.parent for path in data_dir.glob(f"*/{directory.IDENTITY_FILE}"))
    notes = [note for path in paths if (note := _noted(path, cluster, started_with)) is not None]
    return max(notes, key=lambda note: int(note["epoch"]), default=None)


def first_epoch(config: Config, name: str) -> Epoch:
    """Return the ring of a node that has heard of no change."""
    note = _noted(config.data_dir / name, config.cluster_name) or latest_snapshot(config.data_dir, config.cluster_name)
    if note is None:
        return initial_epoch(config)
    said = {node.id: (node.host, node.port) for node in config.nodes}
    addresses = {node["name"]: said.get(node["name"]) or tuple(node.get("address", _NOWHERE)) for node in note["nodes"]}
    return Epoch(EPOCH, parse_ring(note), None, addresses)


def parse_ring(note: Note) -> RingRecord:
    """Return the ring that was noted."""
    nodes = tuple(RingNode(node["name"], node["zone"], node["weight"]) for node in note["nodes"])
    stores = {name: Quorums(each["replicas"], each["q1"], each["q2"]) for name, each in note["stores"].items()}
    return RingRecord(note["partitions"], nodes, stores)


def difference(config: Config, ring: RingRecord) -> str:
    """Say in what a cluster file is of another mind than the ring, which counts; "" if in nothing."""
    found = ring.difference(ring_record(config))
    if found is None:
        return ""
    mend = "`kvnode ring --toml` prints its nodes" if found.field == "[[nodes]]" else "`kvnode apply` lets it follow"
    return f"the cluster file has {found.field} = {found.now}, and the ring {found.was}, which counts; {mend}"


def _noted(path: Path, cluster: str, started_with: Config | None = None) -> Note | None:
    """Return what a node noted in the directory `path`; None if it did not serve this cluster."""
    try:
        if directory.cluster_served(path) != cluster:
            return None
        return directory.read_ring(path) or (make_snapshot(initial_epoch(started_with)) if started_with else None)
    except StorageError:  # which that node says itself when it starts; it must not keep the others down
        return None


def keep_types(config: Config, engine: Engine) -> None:
    """Note of which type each store is.  Raises StorageError if one has rows of another: they cannot be read as what it
    is to be now (R89)."""
    was = json.loads(engine.load_meta(_TYPES) or b"{}")
    now = {name: store.type for name, store in config.stores.items() if store.type != StoreConfig.type}
    for store in sorted({*was, *now}):
        before, after = (types.get(store, StoreConfig.type) for types in (was, now))
        if before != after and _has_rows(engine, config.partitions, store):
            raise StorageError(
                f'store "{store}" holds data of type = "{before}", and the configuration now says "{after}": put'
                f' "{before}" back, or take another store for the new type (`kvnode export` and `kvnode import` carry'
                " values over)"
            )
    if was != now:
        engine.put_meta(_TYPES, json.dumps(now).encode(), sync=True, callback=None)


def _has_rows(engine: Engine, partitions: int, store: str) -> bool:
    for number in range(partitions):
        prefix = number.to_bytes(2, "big") + store.encode()
        with closing(engine.scan(prefix + b"\0", prefix + b"\1")) as rows:
            if any(image.accepted_ballot or image.committed_ballot or image.overlay for _, image in rows):
                return True
    return hint_rows.keeps_entries(engine, store)
