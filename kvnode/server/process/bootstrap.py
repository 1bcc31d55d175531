"""Open a node's data directory, and choose the ring that the node uses until it learns of a membership change (R39).

Key placement depends on the nodes (names, zones and weights) and the partition count. Replication depends on each
store's N, Q1 and Q2 (R26, R27). The cluster file defines these only until a node first serves. The node then saves a
snapshot of the ring in its data directory, and that snapshot takes precedence. Editing the file therefore cannot hide
data: a node that is added to it waits until it is admitted.

A node with a new directory has no snapshot. It uses another node's snapshot from the same `data_dir` if there is one,
and the file only as a last resort. Otherwise renaming all nodes at once would start a second, empty cluster next to the
acknowledged data.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from kvnode.config import Config, StoreConfig, store_tables
from kvnode.core.membership import Epoch
from kvnode.core.quorum import Quorums
from kvnode.core.ring import RingNode, RingRecord
from kvnode.server import stopped
from kvnode.server.cluster.epochs import load_epoch
from kvnode.server.cluster.view import EPOCH, ring_record
from kvnode.server.migration import identity, placement, rocksdb_log, value_stores
from kvnode.server.rebalance.store_changes import has_data
from kvnode.server.rebalance.store_file import TYPES_META, load_saved
from kvnode.server.storage import backends
from kvnode.server.storage import data_dir as directory
from kvnode.server.storage.database import Backend, LastRun, Recovery
from kvnode.server.storage.engine import Engine, RowReader
from kvnode.server.storage.errors import StorageError

_UNKNOWN_ADDRESS = ("", 0)
"""Placeholder address of a node that is in neither the snapshot nor the file. It is replaced when that
node connects.
"""

_TAGS_META = "hash-tags"

Snapshot = dict[str, Any]

_log = logging.getLogger("kvnode")


def open_storage(
    config: Config,
    node_id: str,
    open_engine: Callable[..., Engine],
    fatal: Callable[[BaseException], None],
    random_bits: Callable[[int], int],
    *,
    accept_data_loss: bool = False,
) -> tuple[directory.DataDirectory, Engine]:
    """Lock and check a node's data directory, and only then write to it and open its engine (R118).

    `open_engine` takes the arguments of `DiskEngine.open`. Raises StorageError.
    """
    checked: list[tuple[Backend, Recovery]] = []

    def check(backend: Backend, rows_path: Path, last: LastRun) -> None:
        checked.append((backend, backend.check(rows_path, config.limits, rocksdb_log.with_logs(rows_path, last))))
        # The new identity no longer shows that writes may be lost. After a crash, an uncut log would count as damaged.
        rocksdb_log.cut_torn_tail(rows_path, may_have_lost=last.may_have_lost)

    opened = directory.DataDirectory.open(
        config.data_dir / node_id,
        cluster=config.cluster_name,
        node=node_id,
        random_bits=random_bits,
        volatile=any(store.durability == "os" for store in config.stores.values()),
        accept_data_loss=accept_data_loss,
        engine=config.storage_engine,
        check=check,
        upgrade=identity.upgrade,
    )
    try:
        loop = asyncio.get_running_loop()
        backend, recovery = checked.pop()
        if recovery.warning:
            _log.warning("%s", recovery.warning)
        if config.storage_engine not in (backends.AUTO, backend.name):
            _log.warning(
                '%s keeps its engine "%s", because storage_engine = "%s" applies to new data directories; to change it,'
                " rebuild this node with `kvnode replace`",
                opened.path,
                backend.name,
                config.storage_engine,
            )
        engine = open_engine(
            opened.rows_path,
            config.limits,
            fatal,
            loop,
            backend=backend,
            recovery=recovery,
            save_progress=opened.save_progress,
        )
        opened.mark_rows()
    except BaseException:
        opened.close()
        raise
    if engine.free_bytes() < 0:
        _log.warning(
            "the file system of %s reports no size, so disk_reserve_bytes has no effect and a full disk stops this"
            " node; watch its free space by other means",
            opened.path,
        )
    return opened, engine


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


def keep_value_stores(config: Config, engine: RowReader, partitions: int) -> Config:
    """Return `config`, in which predefined CRDT stores that hold plain values in `engine` have the type "value"."""
    return config if _has_record(engine) else value_stores.keep_value_stores(config, engine, partitions)


def keep_value_stores_of_all(config: Config, before: Config | None) -> Config:
    """Apply `keep_value_stores` for each stopped node of a local cluster, which last started with `before`.

    The nodes cannot decide this themselves, because each sees only its own data. They could choose different types, and
    would then refuse to connect to each other (R89).
    """
    were_typed = value_stores.predefined_crdt_stores(before) if before else set()
    if value_stores.predefined_crdt_stores(config) <= were_typed:
        return config
    for node in config.nodes:
        path = config.data_dir / node.id
        with suppress(StorageError, OSError):  # the node reports the error when it starts
            if stopped.cluster_served(path) == config.cluster_name:
                with stopped.read_stopped(path) as rows:
                    config = keep_value_stores(config, rows, config.partitions)
    return config


def stored_settings(config: Config) -> dict[str, StoreConfig]:
    """Return the latest store settings that a stopped node has used, or {} if none can be read.

    This reads all of the nodes' files. The result lacks the replica counts and quorum sizes, which are in the ring.
    """
    by_epoch = {}
    for node in config.nodes:
        with suppress(StorageError, OSError), stopped.read_stopped(config.data_dir / node.id) as rows:
            if (epoch := load_epoch(rows)) and epoch.stores.tables:
                by_epoch[epoch.number] = epoch.stores.tables
            elif saved := load_saved(rows):
                by_epoch[0] = saved.own
    return store_tables.from_tables(by_epoch[max(by_epoch)]) if by_epoch else {}


def check_store_types(config: Config, engine: Engine) -> None:
    """Check that each store's type and `hash_tags` in `config` match its existing rows, and record them in `engine`.

    Raises StorageError on a mismatch, because the rows could then not be read or found (R89, R163). Does nothing if the
    node is going to use saved store settings instead of those in `config`.
    """
    if _has_record(engine) or load_saved(engine) is not None:
        return
    _check_hash_tags(config, engine)
    was = json.loads(engine.load_meta(TYPES_META) or b"{}")
    now = {name: store.type for name, store in config.stores.items() if store.type != StoreConfig.type}
    for store in sorted({*was, *now}):
        before, after = (types.get(store, StoreConfig.type) for types in (was, now))
        if before != after and has_data(engine, config.partitions, store):
            raise StorageError(
                f'store "{store}" holds data of type = "{before}", but the configuration now has "{after}"; restore'
                f' "{before}", or use a new store for the new type (`kvnode export` and `kvnode import` can copy the'
                " values)"
            )
    if was != now:
        engine.put_meta(TYPES_META, json.dumps(now).encode(), sync=True, callback=None)


def _check_hash_tags(config: Config, engine: Engine) -> None:
    was = set(json.loads(engine.load_meta(_TAGS_META) or b"[]"))
    now = {name for name, store in config.stores.items() if store.hash_tags}
    for store in sorted(was ^ now):
        if has_data(engine, config.partitions, store):
            raise StorageError(
                f'store "{store}" holds data that was placed with hash_tags = {json.dumps(store in was)}; restore that'
                " setting, or use a new store (`kvnode export` and `kvnode import` can copy the values)"
            )
    if was != now:
        engine.put_meta(_TAGS_META, json.dumps(sorted(now)).encode(), sync=True, callback=None)


def _has_record(engine: RowReader) -> bool:
    """Return whether `engine` holds store settings that the cluster has agreed on, which override the file's (R120)."""
    epoch = load_epoch(engine)
    return epoch is not None and bool(epoch.stores.tables)
