"""Adjusts a configuration to what a local cluster's nodes have stored, for `plan` and the supervisor.

Once nodes have served, their ring decides the members, the partitions and N, whatever the cluster file says (R27).
`kvnode.server.process` is imported late, because it loads the storage engine, which client commands do not need.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvnode import config as configuration
from kvnode.config import Config, NodeConfig, StoreConfig
from kvnode.local import saved_config, statefile
from kvnode.local.statefile import CONFIG_FILE


def with_w_and_r_of(last: Mapping[str, StoreConfig], stores: Mapping[str, StoreConfig]) -> dict[str, StoreConfig]:
    """Return a copy of `stores` in which each store's W and R are taken from `last`."""
    kept = {}
    for name, store in stores.items():
        old = last.get(name, last[configuration.DEFAULT_STORE])
        kept[name] = replace(store, w=old.w, r=old.r).with_quorums(store.replicas, store.q1, store.q2)
    return kept


def with_stored_types(config: Config, before: Config | None) -> Config:
    """Return `config`, adjusted so that stores with plain values do not become CRDT stores."""
    from kvnode.server.process import stored_settings

    if statefile.is_supervised(config.data_dir):
        return config
    return stored_settings.keep_value_stores_of_all(config, before)


def with_ring(config: Config, snapshot: Mapping[str, Any], before: tuple[NodeConfig, ...] = ()) -> Config:
    """Return a copy of `config` whose nodes, partitions and replica counts come from a saved ring.

    `snapshot` is the ring as a node has saved it. `before` lists the nodes of the previous configuration. It
    supplies the settings of any node that is in the ring but not in `config`.
    """
    known = {node.id: node for node in (*before, *config.nodes)}
    nodes = []
    for member in snapshot["nodes"]:
        name = member["name"]
        node = known.get(name) or NodeConfig(name, *member["address"])
        nodes.append(replace(node, zone=member["zone"], weight=member["weight"]))
    stores = {}
    for name, store in config.stores.items():
        sizes = snapshot["stores"].get(name) or snapshot["stores"][configuration.DEFAULT_STORE]
        stores[name] = store.with_quorums(**sizes)
    return replace(config, nodes=tuple(nodes), partitions=snapshot["partitions"], stores=stores)


def with_quorums_of(config: Config, stores: Mapping[str, StoreConfig]) -> dict[str, StoreConfig]:
    """Return a copy of `stores` in which each store's replica count and quorum sizes are taken from `config`."""
    sizes = {name: config.stores.get(name, config.stores[configuration.DEFAULT_STORE]) for name in stores}
    return {name: stores[name].with_quorums(each.replicas, each.q1, each.q2) for name, each in sizes.items()}


def with_last_w_and_r(stored: Config, before: Config | None, source: Path | None) -> Config:
    """Return `stored` with the W and R that the cluster last used."""
    from kvnode.server.process import stored_settings

    # `before` was read from the saved copy. If that is also the file that differs, only the nodes know the old values.
    is_copy_intact = source is not None and not saved_config.is_saved_copy(source)
    last = before.stores if before and is_copy_intact else stored_settings.last_used(stored)
    if before and last:  # a W or R of 1 may only be the former default (R257)
        last = saved_config.with_new_defaults(
            stored.data_dir / CONFIG_FILE, replace(before, stores=last), stored
        ).stores
    return replace(stored, stores=with_w_and_r_of(last or stored.stores, stored.stores))
