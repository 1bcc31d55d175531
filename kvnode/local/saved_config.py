"""Read the copy of the configuration that `kvnode up` saves in a data directory.

A copy that release 0.1 saved may be invalid today, for example if it has public node addresses and no [security] table.
The copy stays invalid, because users correct only their own cluster file. The copy must still be readable, because it
records how the data was placed on the nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvclient.errors import ConfigError
from kvclient.net.files import parse_toml, read_text
from kvnode import config as configuration
from kvnode.config import Config, NodeConfig, StoreConfig
from kvnode.local.statefile import CONFIG_FILE, LOCK_FILE

_QUORUM_KEYS = ("replicas", "q1", "q2")


def is_saved_copy(path: Path) -> bool:
    """Return whether `path` is the configuration that `kvnode up` saved in a data directory, not a user's own file."""
    return path.name == CONFIG_FILE and path.with_name(LOCK_FILE).exists()


def load(path: Path) -> Config:
    """Load the configuration that `kvnode up` saved in a data directory, only to find or identify its cluster.

    Raises ConfigError.

    A configuration that release 0.1 saved may no longer be valid. The result then has only the cluster's name, nodes,
    partitions and quorums. Never start nodes with the result.
    """
    try:
        return configuration.load(path)
    except ConfigError as error:
        try:
            tables = parse_toml(read_text(path))
            if "security" not in tables:  # later releases always save this table
                return _placement(tables, path.parent)
        except (OSError, ValueError, LookupError, TypeError, AttributeError):
            raise error from None
        raise


def _placement(tables: Mapping[str, Any], directory: Path) -> Config:
    nodes = tuple(
        NodeConfig(node["id"], node["host"], node["port"], zone=node.get("zone", ""), weight=node.get("weight", 1.0))
        for node in tables["nodes"]
    )
    stores = {configuration.DEFAULT_STORE: StoreConfig()}
    for name, table in tables.get("stores", {}).items():
        stores[name] = StoreConfig(name, **{key: table[key] for key in _QUORUM_KEYS if key in table})
    cluster = tables["cluster"]
    partitions = cluster.get("partitions", Config.partitions)
    return Config(cluster["name"], nodes, directory, partitions=partitions, stores=stores)
