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
"""By store and key, the epoch in which a setting last changed. Settings that never changed are omitted."""

DECLARED: Final = "declared"
"""The pseudo-key whose value says whether a store has a table."""
NO_BUDGET: Final[Mapping[str, Value]] = {"bytes_max": 0, "when_full": "refuse"}
NOT_INHERITED: Final[Mapping[str, Value]] = {**NO_BUDGET, "hash_tags": False}
"""The settings that an undeclared store does not take from "default" (R130, R162)."""
LAYOUT_KEYS: Final = ("type", "hash_tags")
"""The settings that decide how rows are read and where they are, and so change only in an empty store (R121, R163)."""
_REMOVED_MAX: Final = 256
"""Number of removed stores whose removal the record remembers. The oldest are forgotten first."""
_AGREED_MAX: Final = 4096
"""Limit of `FileMemory.agreed`. Beyond it the memory stays as it is, so that the node proposes less."""


class StoreRecord(NamedTuple):
    """The store settings of one epoch."""

    tables: Tables
    """Empty until the first change. Until then, each node uses its own settings (R122)."""
    changed_in: ChangedIn
    fenced: tuple[str, ...] = ()
    """The stores that serve no requests, because their type or `hash_tags` is about to change (R121)."""

    @property
    def added(self) -> list[str]:
        """The declared stores that a change of the record has added."""
        return [store for store in self.tables if DECLARED in self.changed_in.get(store, {})]


NO_RECORD: Final = StoreRecord({}, {})


class Change(NamedTuple):
    """A setting in which two sets of tables differ."""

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
        """Describe the difference, where `subject` has the value `now` and `other` has `was`."""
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
    """Return the stores whose `LAYOUT_KEYS` differ. That includes adding or removing a store with CRDTs or tags."""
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
    """Return the record in which `changes` lead to `tables` in `epoch`."""
    changed_in = {store: dict(keys) for store, keys in record.changed_in.items()}
    for change in changes:
        changed_in.setdefault(change.store, {})[change.key] = epoch
    removed = sorted((keys.get(DECLARED, 0), store) for store, keys in changed_in.items() if store not in tables)
    for _, store in removed[:-_REMOVED_MAX]:
        del changed_in[store]
    return StoreRecord(tables, changed_in)


def record_from_list(plain: Any) -> StoreRecord:
    """Decode `list(record)`. Raises ValueError, TypeError or AttributeError if it is malformed."""
    tables, changed_in, fenced = plain
    return StoreRecord(
        tables_from_plain(tables) if tables else {},
        {str(store): {str(key): int(epoch) for key, epoch in keys.items()} for store, keys in changed_in.items()},
        tuple(str(store) for store in fenced),
    )


def tables_from_plain(plain: Any) -> Tables:
    """Return decoded input as tables. Raises ValueError if it has another shape."""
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
    """What a node remembers of its cluster file: the base of the three-way merge."""

    tables: Tables
    """The file's settings at the node's last start or reload."""
    changed_in: ChangedIn
    """The changes of the record that the file has caught up with, or that preceded that start or reload."""
    agreed: tuple[tuple[str, str, Value], ...] = ()
    """The (store, key, value) that the file and the record have shared since then. They are not edits."""


def merge(memory: FileMemory, file: Tables, current: Tables, changed_in: ChangedIn) -> Tables:
    """Return `current` with each setting that the file has changed and the record has not (R122)."""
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
    """Return `memory` with the changes of the record that the file on disk has caught up with.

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
