"""The store settings that the cluster has decided, and the three-way merge of a node's file into them (R120, R122).

The settings are plain tables, as in the cluster file: `{"sessions": {"ttl": 60, ...}, ...}`. This module knows only the
type, `hash_tags` and the budget, so a new setting needs no change here. `replicas`, `q1` and `q2` belong to the ring.

The record is part of the epoch (`core.membership`). It notes the epoch in which each setting last changed. A comparison
of values could not tell a setting that never changed from one that was changed and then changed back.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

Value = int | float | str
Tables = Mapping[str, Mapping[str, Value]]
"""The settings of each declared store, including "default". Every table has all keys."""
ChangedIn = Mapping[str, Mapping[str, int]]
"""By store and setting name, the epoch in which a setting last changed. Settings that never changed are omitted."""

DECLARED: Final = "declared"
"""The name of a pseudo-setting whose value says whether a store is declared, that is, has its own settings table."""
NO_BUDGET: Final[Mapping[str, Value]] = {"bytes_max": 0, "when_full": "refuse"}
NOT_INHERITED: Final[Mapping[str, Value]] = {**NO_BUDGET, "hash_tags": False}
"""The settings that an undeclared store does not take from "default" (R130, R162)."""
LAYOUT_KEYS: Final = ("type", "hash_tags")
"""The settings that decide how rows are read and where they are, and so change only in an empty store (R121, R163)."""
_REMOVED_MAX: Final = 256
"""Number of removed stores whose removal the record remembers. The oldest are forgotten first."""
_AGREED_MAX: Final = 4096
"""Maximum length of `FileMemory.agreed`. An update beyond it is skipped, so the node proposes fewer of its edits."""


class StoreRecord(NamedTuple):
    """The store settings of one epoch."""

    tables: Tables
    """The settings of each store. Empty until the first change; until then each node uses its own (R122)."""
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
        """Describe the setting as having the value `now` in the place named `subject`, and `was` in `other`."""
        if self.key == DECLARED:
            has, lacks = (subject, other) if self.now else (other, subject)
            return f"[stores.{self.store}] is declared in {has}, but not in {lacks}"
        now, was = json.dumps(self.now), json.dumps(self.was)
        return f"[stores.{self.store}] {self.key} is {now} in {subject}, but {was} in {other}"


def _setting(tables: Tables, store: str, key: str) -> Value:
    """Return the value of a setting. An undeclared store has the values of "default", or else `NOT_INHERITED`."""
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
    """Return the stores whose type or `hash_tags` differs, including added or removed stores with CRDTs or tags."""
    return sorted({change.store for change in differences(before, after) if change.key in LAYOUT_KEYS})


def tagged(tables: Tables) -> list[str]:
    """Return the stores that have hash tags, in order of name."""
    return sorted(store for store, table in tables.items() if table.get("hash_tags"))


def except_stores(wanted: Tables, current: Tables, stores: Iterable[str]) -> Tables:
    """Return `wanted`, but with `stores` left as they are in `current`."""
    kept = set(stores)
    return {name: table for name, table in wanted.items() if name not in kept} | {
        name: table for name, table in current.items() if name in kept
    }


def next_record(record: StoreRecord, tables: Tables, changes: Iterable[Change], epoch: int) -> StoreRecord:
    """Return the store record that follows `record`: it has the settings `tables`, and dates `changes` to `epoch`."""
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
    """Return decoded input as settings tables by store name. Raises ValueError if it has another shape."""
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
    """What a node remembers of its cluster file: the base of the three-way merge with the cluster's store settings."""

    tables: Tables
    """The file's settings at the node's last start or reload."""
    changed_in: ChangedIn
    """For each store setting, the epoch of the cluster's latest change that this node's file has accounted for.

    A change counts if it preceded the node's last start or reload, or if the file has since had the same value.
    """
    agreed: tuple[tuple[str, str, Value], ...] = ()
    """Each (store, setting, value) that the file has had in common with the cluster since the last start or reload.

    Such a value in the file does not count as a local edit.
    """


def merge(memory: FileMemory, file: Tables, current: Tables, changed_in: ChangedIn) -> Tables:
    """Return the cluster's store settings `current`, with the edits that were made to this node's `file` (R122).

    `memory` describes the file before those edits. An edit is ignored if the cluster has changed the same setting
    meanwhile.
    """
    agreed = set(memory.agreed)

    def is_known(store: str, key: str) -> bool:
        return _epoch_of(changed_in, store, key) == _epoch_of(memory.changed_in, store, key)

    def is_edit(store: str, key: str) -> bool:
        value = _setting(file, store, key)
        is_new = value != _setting(memory.tables, store, key) and (store, key, value) not in agreed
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
    return merged


def observe(memory: FileMemory, file: Tables, current: Tables, changed_in: ChangedIn) -> FileMemory:
    """Return `memory`, updated with the cluster's changes of store settings that the file on disk now has too.

    After `kvnode apply`, no node restarts. Without this step, the next edit of the same setting would count as a
    conflict with that change.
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
