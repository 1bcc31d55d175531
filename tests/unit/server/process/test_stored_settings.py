"""A node does not start with a store type or `hash_tags` under which its rows could not be read or found."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.config import Config, StoreConfig, local
from kvnode.core.model.record import EMPTY_KEY_STATE, Entry
from kvnode.server.coordinator.hints.store import HintStore
from kvnode.server.process import stored_settings
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.memory import MemoryEngine


def with_store(config: Config, store: StoreConfig) -> Config:
    return replace(config, stores={**config.stores, store.name: store})


def test_store_type_cannot_change_while_it_has_rows() -> None:
    """R89: a plain value cannot be read as a counter."""
    engine, plain = MemoryEngine(lambda then: then(), lambda error: None), Config("c", (), Path("x"))
    typed = with_store(plain, StoreConfig("likes", type="counter"))
    for config in (plain, typed, plain, typed):
        stored_settings.check_store_types(config, engine)
    engine.put(b"\0\7likes\0k", EMPTY_KEY_STATE._replace(overlay=Entry(b"\3" + bytes(61))), sync=True, callback=None)
    stored_settings.check_store_types(typed, engine)
    with pytest.raises(
        StorageError, match=r'"likes" holds data of type = "counter", .* has "value"; restore "counter"'
    ):
        stored_settings.check_store_types(plain, engine)


@pytest.mark.parametrize("has_tags", [False, True])
def test_hash_tags_cannot_change_while_a_store_has_rows(has_tags: bool) -> None:
    """R163"""
    engine, plain = MemoryEngine(lambda then: then(), lambda error: None), Config("c", (), Path("x"))
    was, now = (with_store(plain, StoreConfig("s", hash_tags=each)) for each in (has_tags, not has_tags))
    for config in (now, was):
        stored_settings.check_store_types(config, engine)
    engine.put(b"\0\7s\0k", EMPTY_KEY_STATE._replace(overlay=Entry(b"\1" + bytes(61))), sync=True, callback=None)
    stored_settings.check_store_types(was, engine)
    with pytest.raises(StorageError, match=f"placed with hash_tags = {str(has_tags).lower()}; restore"):
        stored_settings.check_store_types(now, engine)


def test_store_type_cannot_change_while_hints_hold_its_writes() -> None:
    """R89: the replicas would receive a plain value in a counter store."""
    engine, plain = MemoryEngine(lambda then: then(), lambda error: None), Config("c", (), Path("x"))
    HintStore(["n1"], engine).put(0, b"\0\7likes\0a/b", 1, Entry(b"\1" + bytes(61)))
    with pytest.raises(StorageError, match='"likes" holds data of type = "value"'):
        stored_settings.check_store_types(with_store(plain, StoreConfig("likes", type="counter")), engine)


@pytest.mark.parametrize("was_typed", [False, True])
def test_a_predefined_crdt_store_with_plain_values_stays_a_value_store(was_typed: bool) -> None:
    """R89: release 0.1 had no store types, so its users may have values in a store named `counters`."""
    engine, config = MemoryEngine(lambda then: then(), lambda error: None), local(3)
    if was_typed:
        stored_settings.check_store_types(config, engine)
    row = EMPTY_KEY_STATE._replace(overlay=Entry(b"\1" + bytes(61)))
    engine.put(b"\0\7counters\0k", row, sync=True, callback=None)
    for _ in range(2):
        kept = stored_settings.keep_value_stores(config, engine, config.partitions)
        stored_settings.check_store_types(kept, engine)
        assert (kept.stores["counters"].type, kept.stores["sets"].type) == ("counter" if was_typed else "value", "set")
