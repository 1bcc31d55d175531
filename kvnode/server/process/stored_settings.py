"""Reconcile the stores of a cluster file with what a data directory holds, before a node starts (R89, R163).

A row can be read only with the type that wrote it, and found only with the same `hash_tags`. Until a directory has
store settings of its own, an edit of the file could change either, so a start checks both.
"""

from __future__ import annotations

import json
from contextlib import suppress

from kvnode.config import Config, StoreConfig, store_tables
from kvnode.server import stopped
from kvnode.server.cluster.epochs import load_epoch
from kvnode.server.migration import value_stores
from kvnode.server.rebalance.store_changes import has_data
from kvnode.server.rebalance.store_file import TYPES_META, load_saved
from kvnode.server.storage.engine import Engine, RowReader
from kvnode.server.storage.errors import StorageError

_TAGS_META = "hash-tags"


def check_store_types(config: Config, engine: Engine) -> None:
    """Check that each store's type and `hash_tags` in `config` match its existing rows, and record them in `engine`.

    Raises StorageError on a mismatch, because the rows could then not be read or found (R89, R163). Does nothing if the
    node is going to use saved store settings instead of those in `config`.
    """
    if _has_agreed_settings(engine) or load_saved(engine) is not None:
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


def keep_value_stores(config: Config, engine: RowReader, partitions: int) -> Config:
    """Return `config`, in which predefined CRDT stores that hold plain values in `engine` have the type "value"."""
    return config if _has_agreed_settings(engine) else value_stores.keep_value_stores(config, engine, partitions)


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


def last_used(config: Config) -> dict[str, StoreConfig]:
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


def _has_agreed_settings(engine: RowReader) -> bool:
    """Return whether `engine` holds store settings that the cluster has agreed on, which override the file's (R120)."""
    epoch = load_epoch(engine)
    return epoch is not None and bool(epoch.stores.tables)
