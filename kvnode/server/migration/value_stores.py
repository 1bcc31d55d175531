"""Keeps the plain values that release 0.1 stored under the names of today's predefined CRDT stores (R89).

Release 0.1 had no store types, so a store named `counters` may hold any values. Its user never chose the type that the
default configuration now gives it, so the mismatch must not stop the node. The store keeps the type "value" instead.
"""

from __future__ import annotations

import json
import logging
from dataclasses import replace

from kvnode.config import MERGING_STORES, Config, StoreConfig
from kvnode.server.rebalance.store_changes import has_data
from kvnode.server.rebalance.store_file import TYPES_META
from kvnode.server.storage.engine import RowReader

_log = logging.getLogger("kvnode")


def predefined_crdt_stores(config: Config) -> set[str]:
    """Return the stores of `config` that have the name and the type of a CRDT store in the default configuration."""
    return {name for name, type_ in MERGING_STORES if name in config.stores and config.stores[name].type == type_}


def keep_value_stores(config: Config, engine: RowReader, partitions: int) -> Config:
    """Return `config`, with predefined CRDT stores changed to type "value" if `engine` holds plain values in them."""
    recorded = json.loads(engine.load_meta(TYPES_META) or b"{}")
    stores = dict(config.stores)
    for name in sorted(predefined_crdt_stores(config)):
        if name not in recorded and has_data(engine, partitions, name):
            _log.warning(
                'store "%s" holds plain values, so it keeps type = "value" instead of "%s"; set that type in'
                " [stores.%s] on every node, and use another name for the CRDT store",
                *(name, stores[name].type, name),
            )
            stores[name] = replace(stores[name], type=StoreConfig.type)
    return replace(config, stores=stores)
