"""The store settings that the cluster has agreed on, and how edits to one node's file are merged in (R120, R122).

The settings are plain tables, as in the cluster file: `{"sessions": {"ttl": 60, ...}, ...}`. Only `type`, `hash_tags`,
`bytes_max`, `when_full`, `w` and `r` get special treatment, so a new setting needs no change here. `replicas`, `q1` and
`q2` are stored in the ring instead.

The settings are part of each epoch, the cluster's numbered configuration (`core.membership`). `StoreRecord` also notes
the epoch in which each setting last changed. The three-way merge needs that, because comparing values could not tell a
setting that never changed from one that was changed and then changed back.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from kvclient.wire.stores import MAJORITY, NOT_INHERITED

Value = int | float | str
Tables = Mapping[str, Mapping[str, Value]]
"""Maps each store's name to a mapping of its setting names to their values.

It covers every store that the configuration declares, including "default", and lists all settings of each.
"""
ChangedIn = Mapping[str, Mapping[str, int]]
"""Maps a store name and then a setting name to the epoch in which that setting last changed.

Settings that never changed are omitted.
"""

DECLARED: Final = "declared"
"""Name of a pseudo-setting that is true if a store has its own `[stores.NAME]` table in the configuration."""
NO_BUDGET: Final[Mapping[str, Value]] = {"bytes_max": 0, "when_full": "refuse"}
LAYOUT_KEYS: Final = ("type", "hash_tags")
"""The store settings that determine how keys are encoded and placed. They can change only while the store is empty.

See R121 and R163.
"""
_REMOVED_MAX: Final = 256
"""Maximum number of removed stores for which a `StoreRecord` keeps a change history. The oldest are dropped first."""
_AGREED_MAX: Final = 4096
"""Maximum number of cluster-wide setting changes that a node remembers seeing in its file (`FileMemory.agreed`).

At the limit, the node stops recording such changes. It may then mistake a later edit of its file for a conflict with
the cluster's settings, and ignore that edit.
"""


class StoreRecord(NamedTuple):
    """The store settings of one epoch."""

    tables: Tables
    """The settings of each store, by store name.

    It is empty until the cluster first changes a store setting. Until then, each node uses its own file (R122). The
    tables are in their stored form, which `config.store_tables.with_defaults` reads.
    """
    changed_in: ChangedIn
    fenced: tuple[str, ...] = ()
    """The stores that serve no requests, because their type or `hash_tags` is about to change (R121)."""

    @property
    def added(self) -> list[str]:
        """The stores that were declared by a change of the settings, rather than in the initial cluster file."""
        return [store for store in self.tables if DECLARED in self.changed_in.get(store, {})]


NO_RECORD: Final = StoreRecord({}, {})


class Change(NamedTuple):
    """A store setting that differs between two configurations, with both values."""

    store: str
    key: str
    was: Value
    now: Value

    def describe(self) -> str:
        """Describe the change, for example `[stores.sessions] ttl: 0 -> 60`."""
        if self.key == DECLARED:
            return f"[stores.{self.store}] is {'added' if self.now else 'removed'}"
        return f"[stores.{self.store}] {self.key}: {json.dumps(self.was)} -> {json.dumps(self.now)}"

    def contrast(self, subject: str, other: str) -> str:
        """Describe the difference for a message, such as `[stores.a] ttl is 60 in <subject>, but 0 in <other>`.

        `subject` and `other` are the names of the two configurations. The value `self.now` belongs to `subject`, and
        `self.was` belongs to `other`.
        """
        if self.key == DECLARED:
            has, lacks = (subject, other) if self.now else (other, subject)
            return f"[stores.{self.store}] is declared in {has}, but not in {lacks}"
        now = json.dumps(self.now)
        was = json.dumps(self.was)
        return f"[stores.{self.store}] {self.key} is {now} in {subject}, but {was} in {other}"


def _setting(tables: Tables, store: str, key: str) -> Value:
    """Return the value of the setting `key` for `store`.

    A store that is not in `tables` uses the values of the store "default", except for those in `NOT_INHERITED`.
    """
    if key == DECLARED:
        return store in tables
    return tables[store][key] if store in tables else NOT_INHERITED.get(key, tables["default"][key])


def _keys(tables: Tables) -> list[str]:
    return [DECLARED, *tables["default"]]


def differences(before: Tables, after: Tables) -> list[Change]:
    """Return the settings that `after` changes, in order of store name."""
    return [
        Change(store, key, was, now)
        for store in sorted({*before, *after})
        for key in _keys(after)
        if (was := _setting(before, store, key)) != (now := _setting(after, store, key))
    ]


def retyped(before: Tables, after: Tables) -> list[str]:
    """Return the stores whose `type` or `hash_tags` setting differs between `before` and `after`.

    An added or removed store is included if it holds CRDTs or uses hash tags.
    """
    return sorted({change.store for change in differences(before, after) if change.key in LAYOUT_KEYS})


def tagged(tables: Tables) -> list[str]:
    """Return the stores that have hash tags, in order of name."""
    return sorted(store for store, table in tables.items() if table.get("hash_tags"))


def except_stores(wanted: Tables, current: Tables, stores: Iterable[str]) -> Tables:
    """Return the store settings `wanted`, except that each store in `stores` keeps its settings from `current`."""
    kept = set(stores)
    return {name: table for name, table in wanted.items() if name not in kept} | {
        name: table for name, table in current.items() if name in kept
    }


def keeping_r_1(wanted: Tables, current: Tables) -> Tables:
    """Return `wanted`, except that a store with `r = 1` in `current` does not get `r = "majority"` yet (R257)."""
    return {
        store: {**table, "r": 1} if table["r"] == MAJORITY and _setting(current, store, "r") == 1 else table
        for store, table in wanted.items()
    }


def with_classic_r(tables: Tables) -> Tables:
    """Return `tables` with `r = 1` in each store that would have `r = "majority"` beside a number for `w` (R265)."""
    return {
        store: {**table, "r": 1} if table.get("r") == MAJORITY != table.get("w") else table
        for store, table in tables.items()
    }


def next_record(record: StoreRecord, tables: Tables, changes: Iterable[Change], epoch: int) -> StoreRecord:
    """Return a new `StoreRecord` with the settings `tables`, as the successor of `record`.

    The new record keeps the change history of `record`, and adds that `changes` happened in `epoch`.
    """
    changed_in = {store: dict(keys) for store, keys in record.changed_in.items()}
    for change in changes:
        changed_in.setdefault(change.store, {})[change.key] = epoch
    removed = sorted((keys.get(DECLARED, 0), store) for store, keys in changed_in.items() if store not in tables)
    for _, store in removed[:-_REMOVED_MAX]:
        del changed_in[store]
    return StoreRecord(tables, changed_in)


def record_from_list(plain: Any) -> StoreRecord:
    """Decode a `StoreRecord` from a list of its fields. Raises ValueError, TypeError or AttributeError if malformed."""
    tables, changed_in, fenced = plain
    return StoreRecord(
        tables_from_plain(tables) if tables else {},
        {str(store): {str(key): int(epoch) for key, epoch in keys.items()} for store, keys in changed_in.items()},
        tuple(str(store) for store in fenced),
    )


def tables_from_plain(plain: Any) -> Tables:
    """Check that `plain` maps store names to tables of settings, and return it. Raises ValueError otherwise."""
    if not isinstance(plain, dict) or not all(
        isinstance(store, str)
        and isinstance(table, dict)
        and all(isinstance(key, str) and isinstance(value, int | float | str) for key, value in table.items())
        for store, table in plain.items()
    ):
        raise ValueError("malformed store settings: expected a table of numbers and strings for each store")
    return plain


# -- a node's file


class FileMemory(NamedTuple):
    """What a node remembers about the earlier contents of its cluster file.

    The node uses this to detect edits of the file. It is the common ancestor in a three-way merge of the file's store
    settings with the cluster's.
    """

    tables: Tables
    """The store settings that the cluster file had when the node last started or reloaded it."""
    changed_in: ChangedIn
    """Maps each store and setting to the epoch of the latest cluster-wide change that this node knows of.

    A node knows of a change if it has started or reloaded its cluster file since then. It also knows of a change once
    the new value has appeared in that file.
    """
    agreed: tuple[tuple[str, str, Value], ...] = ()
    """The cluster-wide changes that have appeared in the node's file since the last reload, as (store, setting, value).

    The merge does not treat these values as new edits of the file. A restart clears them.
    """


def merge(memory: FileMemory, file: Tables, current: Tables, changed_in: ChangedIn) -> Tables:
    """Merge the edits of this node's `file` into the cluster's store settings `current`, and return the result (R122).

    An edit is a setting that differs between `file` and `memory`, which describes the file as it was earlier. An edit
    is ignored if `changed_in` shows that the cluster has changed the same setting meanwhile.
    """
    agreed = set(memory.agreed)

    def is_known(store: str, key: str) -> bool:
        return _epoch_of(changed_in, store, key) == _epoch_of(memory.changed_in, store, key)

    def is_edit(store: str, key: str) -> bool:
        value = _setting(file, store, key)
        remembered = _setting(memory.tables, store, key)
        # To an earlier release, a file without `w` or `r` meant 1. The default must not undo an `apply` (R257).
        if (remembered, value) == (1, MAJORITY):
            in_effect = _setting(current, store, key)
            if in_effect != 1 and (store, key, in_effect) not in agreed:  # otherwise the file had that number
                return False
        # A number for `w` changes the default of `r` to 1, which must not replace a chosen number either (R265).
        if (key, remembered, value) == ("r", MAJORITY, 1) and _setting(file, store, "w") != MAJORITY:
            return False  # `with_classic_r` replaces "majority"
        is_new = value != remembered and (store, key, value) not in agreed
        return is_new and is_known(store, key)

    merged = dict(current)
    for store in sorted({*file, *current}):
        if store not in file:
            if is_edit(store, DECLARED) and all(is_known(store, key) for key in _keys(file)):
                del merged[store]
        elif store in current:
            merged[store] = {**current[store], **{key: now for key, now in file[store].items() if is_edit(store, key)}}
        elif is_edit(store, DECLARED):
            merged[store] = file[store]
    return with_classic_r(merged)


def after_merge(
    earlier: ChangedIn, file: Tables, on_disk: Tables, current: Tables, changed_in: ChangedIn
) -> FileMemory:
    """Return the base of the next merge, once the cluster has accepted or refused the edits in `file` (R122).

    That takes time, in which the file may have been edited to `on_disk`. Such an edit may precede another node's change
    of the same setting, so that setting keeps its `earlier` epoch, and the next merge sees the conflict.
    """
    known = {store: dict(keys) for store, keys in changed_in.items()}
    for store, key, was, _ in differences(file, on_disk):
        if key in known.get(store, {}) and was != _setting(current, store, key):
            known[store][key] = _epoch_of(earlier, store, key)
    return FileMemory(file, known)


def observe(memory: FileMemory, file: Tables, current: Tables, changed_in: ChangedIn) -> FileMemory:
    """Return an updated copy of `memory` that records which of the cluster's setting changes now appear in `file`.

    `file` holds the store settings of this node's cluster file. `kvnode apply` changes the cluster's settings without
    restarting the nodes, so `memory` can become outdated. Without this update, the next edit of a changed setting in
    the file would be mistaken for a conflict.
    """
    known = {store: dict(keys) for store, keys in memory.changed_in.items() if store in changed_in}
    agreed = dict.fromkeys(memory.agreed)
    for store, keys in changed_in.items():
        for key in _keys(file):
            value = _setting(file, store, key)
            if keys.get(key, 0) > _epoch_of(known, store, key) and value == _setting(current, store, key):
                known.setdefault(store, {})[key] = keys[key]
                agreed[store, key, value] = None
    return FileMemory(memory.tables, known, tuple(agreed)) if len(agreed) <= _AGREED_MAX else memory


def _epoch_of(changed_in: ChangedIn, store: str, key: str) -> int:
    return changed_in.get(store, {}).get(key, 0)
