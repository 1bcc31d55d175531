"""Parse, validate and write the [stores.*] tables of a cluster file, for `cluster`.

Every store inherits most of what [stores.default] states. Unsafe combinations are rejected, such as quorums that do not
intersect (R26: q1 + q2 > N). `store_tables` has the form in which the nodes store and send these settings.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from kvclient.errors import ConfigError
from kvclient.wire.stores import MAJORITY
from kvclient.wire.values import STORE_BYTES_MAX
from kvnode.config.schema import (
    format_table,
    format_value,
    is_store,
    read_table,
    to_table,
    used_keys,
)
from kvnode.config.tables import (
    DEFAULT_STORE,
    GC_GRACE_MIN_S,
    OWN_FIELDS,
    Limits,
    StoreConfig,
)

LEVEL_KEYS = ("w", "r", "consistency")
"""The store settings that together decide how a call without options reads and writes."""


def read_stores(raw: Mapping[str, Any]) -> dict[str, StoreConfig]:
    """Parse the [stores.*] tables.

    Each store inherits the keys that [stores.default] sets explicitly, except for `OWN_FIELDS`.
    Derived values, such as default quorum sizes, are not inherited. A store that evicts keys creates a tombstone for
    most puts, so its `gc_grace` defaults to the minimum.
    """
    shared = read_table(StoreConfig, raw.get(DEFAULT_STORE, {}), f"[stores.{DEFAULT_STORE}]")
    stores = {DEFAULT_STORE: _store(shared)}
    shared = {key: value for key, value in shared.items() if key not in OWN_FIELDS}
    if shared.get("consistency") == "eventual":  # it stands for `r = 1`, which a store with another level inherits too
        shared.setdefault("r", 1)
    for name, table in raw.items():
        own = read_table(StoreConfig, table, _store_heading(name))
        if own.get("when_full") == "evict" and name != DEFAULT_STORE:  # undeclared stores share the default's gc_grace
            own.setdefault("gc_grace_s", shared.get("gc_grace_s", GC_GRACE_MIN_S))
        stores[name] = _store({**shared, **own, "name": name})
    return stores


def _store(stated: Mapping[str, Any]) -> StoreConfig:
    """Return the store that states or inherits the settings `stated`. Raises ConfigError."""
    store = StoreConfig(**{"r": default_r(stated), **stated})
    if stated.get("r") == MAJORITY and store.w != MAJORITY:
        raise ConfigError(
            f'{_store_heading(store.name)} r = "majority" needs w = "majority", but w is {store.w}; remove that w, or'
            " give this store a number for r"
        )
    return store


def default_r(stated: Mapping[str, Any]) -> int | str:
    """Return the R of a store that states or inherits the settings `stated`, if they have no `r` (R265)."""
    is_weak = stated.get("w", MAJORITY) != MAJORITY or stated.get("consistency") == "eventual"
    return 1 if is_weak else MAJORITY


def check_store_name_and_type(store: StoreConfig) -> None:
    """Raise ConfigError if the store's name is invalid, or if it is the default store and holds CRDTs."""
    where = _store_heading(store.name)
    if not is_store(store.name):
        raise ConfigError(f"{where}: a store name must be 1 to {STORE_BYTES_MAX} bytes of UTF-8 without NUL")
    if store.name == DEFAULT_STORE and store.type != StoreConfig.type:
        raise ConfigError(
            f'{where} type = "{store.type}": the default store must have type "value"; define a separate store'
        )


def check_budget(store: StoreConfig) -> None:
    """Raise ConfigError if the store has `when_full = "evict"`, but has no `bytes_max` or holds CRDTs."""
    where = f'{_store_heading(store.name)} when_full = "evict"'
    if store.when_full == "evict" and not store.bytes_max:
        raise ConfigError(f"{where} needs a budget; set bytes_max in the same table, or remove when_full")
    if store.when_full == "evict" and store.type != StoreConfig.type:
        raise ConfigError(
            f'{where} does not work with type = "{store.type}", because a deleted CRDT keeps its metadata;'
            ' set when_full = "refuse"'
        )


def check_store(store: StoreConfig, nodes: int) -> None:
    """Raise ConfigError unless the store's settings fit each other and a cluster of `nodes` nodes."""
    check_store_name_and_type(store)
    check_budget(store)
    where = _store_heading(store.name)
    n = store.replicas
    if n > nodes:
        raise ConfigError(f"{where} replicas = {n} is more than the {nodes} nodes; add nodes or lower replicas")
    for key, size in {"q1": store.q1, "q2": store.q2, "r": store.read_copies, "w": store.write_copies}.items():
        if size > n:
            raise ConfigError(f"{where} {key} = {size} is more than replicas = {n}; expected 1 to {n}")
    if store.q1 + store.q2 <= n:
        raise ConfigError(
            f"{where} q1 + q2 = {store.q1} + {store.q2} = {store.q1 + store.q2} <= replicas = {n}: quorums that do not"
            f" intersect can lose a strong write; q1 + q2 must be at least {n + 1}"
        )


def check_grace(store: StoreConfig, limits: Limits) -> None:
    """Raise ConfigError unless a stalled link times out well before the store's tombstones are purged.

    Without this check, a write that is delayed on such a link could resurrect a deleted key (R37).
    """
    if limits.link_silence_s > store.gc_grace_s / 2:
        raise ConfigError(
            f"{_store_heading(store.name)} gc_grace = {store.gc_grace_s} is less than twice [limits] link_silence_s ="
            f" {limits.link_silence_s:g}: a write delayed on a stalled link could resurrect a purged key;"
            " raise gc_grace or lower link_silence_s"
        )


def stated_keys(store: StoreConfig, default: StoreConfig) -> dict[str, Any]:
    """Return the keys of a store's table. Most keys that it would inherit are stated, even at their default."""
    stated = used_keys(store).keys() | used_keys(default.inherited_by(store.name)).keys()
    table = to_table(store)
    inherited = {} if store.name == DEFAULT_STORE else needed_levels(to_table(default), {})
    levels = needed_levels(table, inherited)
    return {key: value for key, value in table.items() if key in levels or (key in stated and key not in LEVEL_KEYS)}


def needed_levels(table: Mapping[str, Any], inherited: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of `LEVEL_KEYS` that a file must state for the store `table`, beside the `inherited` ones.

    A file must not state their defaults: `consistency = "eventual"` would change the default of `r`, and release 0.13
    refuses `r = "majority"` after a rollback (R257).
    """
    implied = {"w": MAJORITY, "consistency": StoreConfig.consistency, **inherited}
    needed = {key: table[key] for key in ("w", "consistency") if table[key] != implied[key]}
    if table["r"] != inherited.get("r", default_r({**inherited, **needed})):
        needed["r"] = table["r"]
    return needed


def format_store(name: str, keys: Mapping[str, Any]) -> str:
    """Format the table of the store `name` with `keys` for a cluster file."""
    heading = name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else format_value(name)
    return format_table(f"[stores.{heading}]", keys)


def _store_heading(name: str) -> str:
    """Return the heading of a store's table for a message. A name with control characters is quoted as in the file."""
    return f"[stores.{name if name.isprintable() else format_value(name)}]"
