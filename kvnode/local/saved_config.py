"""Read the copy of the configuration that `kvnode up` saves in a data directory.

A copy that release 0.1 saved may be invalid today, for example if it has public node addresses and no [security] table.
The copy stays invalid, because users correct only their own cluster file. The copy must still be readable, because it
records how the data was placed on the nodes.

A copy states nearly every setting, so it has the defaults of the release that saved it, whether or not the user chose
them: `w = 1` before release 0.13, and `r = 1` before 0.14. Its first line tells these releases apart.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvclient.errors import ConfigError
from kvclient.net.addressing.files import parse_toml, read_text
from kvclient.wire.stores import MAJORITY
from kvnode import config as configuration
from kvnode.config import Config, NodeConfig, StoreConfig
from kvnode.local.statefile import CONFIG_FILE, LOCK_FILE, STATE_FILE
from kvnode.util import files

_QUORUM_KEYS = ("replicas", "q1", "q2")
_HEADING = "# kvnode saved this copy of its settings, and overwrites it at each start.\n"
"""Release 0.13 wrote another comment, and earlier releases wrote none."""
_FORMER_LIMITS = {"commit_delay_s": 0.02, "registers_max": 65536, "register_bytes_max": 64 << 20}
"""The defaults of release 0.12 that have changed."""


def save(directory: Path, config: Config) -> None:
    """Atomically replace the copy in the data directory `directory`."""
    files.replace(directory / CONFIG_FILE, (_HEADING + config.to_toml()).encode())


def with_new_defaults(path: Path, copy: Config, requested: Config) -> Config:
    """Return the `copy` from `path` with today's defaults, if an earlier release saved it (R257).

    `requested` has what the user is known to have chosen, in a file or an option. That is kept.
    """
    text = read_text(path)
    if text.startswith(_HEADING):
        return copy
    is_before_0_13 = not text.startswith("#")
    if is_before_0_13:
        outdated = [name for name, former in _FORMER_LIMITS.items() if getattr(copy.limits, name) == former]
        limits = replace(copy.limits, **{name: getattr(requested.limits, name) for name in outdated})
        copy = replace(_with_majority("w", copy, requested), limits=limits)
    return _with_majority("r", copy, requested)


def _with_majority(key: str, copy: Config, requested: Config) -> Config:
    """Return `copy` with "majority" in place of the former default of `key`, unless `requested` has a number."""

    def switched(store: StoreConfig) -> StoreConfig:
        written = requested.stores.get(store.name, requested.stores[configuration.DEFAULT_STORE])
        # Only a file can give one store a 1 beside a larger default.
        is_former_default = getattr(store, key) == getattr(copy.stores[configuration.DEFAULT_STORE], key) == 1
        changed: dict[str, Any] = {key: MAJORITY} if is_former_default and getattr(written, key) == MAJORITY else {}
        return replace(store, **changed)

    return replace(copy, stores={name: switched(store) for name, store in copy.stores.items()})


def is_saved_copy(path: Path) -> bool:
    """Return whether `path` is the configuration that `kvnode up` saved in a data directory, not a user's own file."""
    return path.name == CONFIG_FILE and any(path.with_name(name).exists() for name in (LOCK_FILE, STATE_FILE))


def load(path: Path) -> Config:
    """Load the configuration that `kvnode up` saved in a data directory, only to find or identify its cluster.

    Raises ConfigError.

    A configuration that release 0.1 saved may no longer be valid. The result then has only the cluster's name, nodes,
    partitions and quorums. Never start nodes with the result.
    """
    try:
        return _moved(configuration.load(path), path.parent)
    except ConfigError as error:
        try:
            tables = parse_toml(read_text(path))
            if "security" not in tables:  # later releases always save this table
                return _placement(tables, path.parent)
        except OSError, ValueError, LookupError, TypeError, AttributeError:
            raise error from None
        raise


def load_to_start(path: Path) -> Config:
    """Load a user's cluster file, or a saved copy, which describes the directory that it is in. Raises ConfigError."""
    config = configuration.load(path)
    return _moved(config, path.parent) if is_saved_copy(path) else config


def _moved(config: Config, directory: Path) -> Config:
    """Return `config` for the data in `directory`. Other paths follow if they were moved or copied along with it."""
    old = config.data_dir.absolute()
    new = directory.absolute()
    if new in old.parents and old.exists():  # a user's own file, in a folder that once was a data directory
        return config

    def followed(path: str) -> str:
        for was, now in ((old, new), (old.parent, new.parent)):
            if path and Path(path).is_relative_to(was) and (moved := now / Path(path).relative_to(was)).exists():
                return str(moved)
        return path

    return replace(
        config,
        data_dir=new,
        security=replace(config.security, certs=followed(config.security.certs)),
        gateway=replace(config.gateway, resources_path=followed(config.gateway.resources_path)),
    )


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
