"""Editing the cluster file cannot hide acknowledged data, because a data directory keeps the ring that it served."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.config import Config, NodeConfig, StoreConfig, local
from kvnode.core.membership import Epoch
from kvnode.core.model.record import EMPTY_KEY_STATE, Entry
from kvnode.server.cluster.view import initial_epoch
from kvnode.server.coordinator.hints.store import HintStore
from kvnode.server.process import bootstrap
from kvnode.server.storage.data_dir import DataDirectory
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.memory import MemoryEngine

Change = Callable[[Config], Config]


def start(
    config: Config,
    name: str = "n1",
    *,
    serves: bool = True,
    saves_ring: bool = True,
    snapshot: bootstrap.Snapshot | None = None,
) -> None:
    """Simulate starting and stopping a node of `config`. Older versions, with `saves_ring` false, save no snapshot."""
    directory = DataDirectory.open(
        config.data_dir / name,
        cluster=config.cluster_name,
        node=name,
        random_bits=lambda bits: bits,
        volatile=False,
    )
    if serves and saves_ring:
        directory.save_ring(snapshot or bootstrap.make_snapshot(initial_epoch(config)))
    if serves:
        directory.mark_bound()
    directory.close()


def with_store(config: Config, store: StoreConfig) -> Config:
    return replace(config, stores={**config.stores, store.name: store})


def renamed(config: Config) -> Config:
    return replace(config, nodes=tuple(replace(node, id=f"a{node.id}") for node in config.nodes))


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return local(3, tmp_path / "data")


def names(epoch: Epoch) -> list[str]:
    return [node.id for node in epoch.ring.nodes]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda config: replace(config, partitions=128), "[cluster] partitions = 128, but the ring in use has 256;"),
        (
            lambda config: replace(config, nodes=(*config.nodes, NodeConfig("n4", "127.0.0.1", 9000))),
            "[[nodes]] = n1, n2, n3, n4, but the ring in use has n1, n2, n3;",
        ),
        (renamed, "[[nodes]] = an1, an2, an3, but the ring in use has n1, n2, n3;"),
        (
            lambda config: with_store(config, StoreConfig("new", replicas=1)),
            "[stores.new] replicas = 1, but the ring in use has 3;",
        ),
    ],
)
def test_saved_ring_overrides_an_edited_file_and_the_difference_is_reported(
    config: Config, change: Change, expected: str
) -> None:
    """R26, R27: reads still go to the replicas that have the acknowledged writes."""
    start(config)
    edited = change(config)
    epoch = bootstrap.first_epoch(edited, "n1")
    assert epoch.ring == initial_epoch(config).ring
    assert bootstrap.difference(config, epoch.ring) == ""
    assert expected in bootstrap.difference(edited, epoch.ring)


def test_address_comes_from_the_file_or_else_from_the_snapshot(config: Config) -> None:
    start(config)
    moved = replace(config, nodes=(replace(config.nodes[0], host="db1", port=1), config.nodes[1]))
    assert bootstrap.first_epoch(moved, "n1").addresses == {
        "n1": ("db1", 1), "n2": ("127.0.0.1", 7402), "n3": ("127.0.0.1", 7403)
    }  # fmt: skip


def test_cluster_file_can_be_corrected_until_a_node_serves(config: Config) -> None:
    start(replace(config, partitions=8), serves=False)
    assert bootstrap.first_epoch(config, "n1").ring.partitions == 256
    start(config)
    assert bootstrap.first_epoch(replace(config, partitions=8), "n1").ring.partitions == 256


def test_new_directory_prefers_sibling_snapshots_to_a_file_with_renamed_nodes(
    config: Config,
) -> None:
    """Otherwise the renamed nodes would start an empty cluster next to the acknowledged data."""
    start(config)
    assert names(bootstrap.first_epoch(renamed(config), "an1")) == ["n1", "n2", "n3"]
    assert names(bootstrap.first_epoch(replace(renamed(config), cluster_name="other"), "an1")) == ["an1", "an2", "an3"]


def test_directory_without_a_snapshot_uses_the_startup_config_or_the_file(config: Config) -> None:
    start(config, saves_ring=False)
    assert bootstrap.first_epoch(config, "n1") == initial_epoch(config)
    assert bootstrap.latest_snapshot(config.data_dir, "local") is None
    assert bootstrap.latest_snapshot(config.data_dir, "local", config) == bootstrap.make_snapshot(initial_epoch(config))


@pytest.mark.parametrize("has_hosts", [True, False])
def test_a_directory_keeps_its_placement_even_if_the_snapshot_is_lost(tmp_path: Path, has_hosts: bool) -> None:
    """R124."""
    config = local(4, tmp_path / "data")
    nodes = [replace(node, host=f"127.0.0.{max(index, 1)}", zone="") for index, node in enumerate(config.nodes)]
    shared = replace(config, nodes=tuple(nodes))
    assert bootstrap.first_epoch(shared, "n1").ring.has_hosts
    start(shared if has_hosts else replace(config, nodes=tuple(replace(node, zone="") for node in config.nodes)))
    assert bootstrap.first_epoch(shared, "n1").ring.has_hosts == has_hosts
    (config.data_dir / "n1" / "ring.json").unlink()
    assert bootstrap.first_epoch(shared, "n1").ring.has_hosts == has_hosts


def test_snapshot_without_addresses_is_accepted(config: Config) -> None:
    """Versions without membership changes saved no addresses."""
    snapshot = bootstrap.make_snapshot(initial_epoch(config))
    for node in snapshot["nodes"]:
        del node["address"]
    start(config, snapshot=snapshot)
    assert json.loads((config.data_dir / "n1" / "ring.json").read_text())["epoch"] == 1
    assert bootstrap.first_epoch(config, "n1") == initial_epoch(config)


def test_latest_snapshot_wins_and_damaged_ones_are_ignored(config: Config) -> None:
    start(config)
    start(config, "n2", snapshot={**bootstrap.make_snapshot(initial_epoch(config)), "epoch": 7})
    latest = bootstrap.latest_snapshot(config.data_dir, "local")
    assert latest is not None
    assert latest["epoch"] == 7
    (config.data_dir / "n1" / "identity.json").write_text("{}")
    (config.data_dir / "n2" / "ring.json").write_text("rotten")
    assert bootstrap.latest_snapshot(config.data_dir, "local") is None


def test_store_type_cannot_change_while_it_has_rows() -> None:
    """R89: a plain value cannot be read as a counter."""
    engine, plain = MemoryEngine(lambda then: then(), lambda error: None), Config("c", (), Path("x"))
    typed = with_store(plain, StoreConfig("likes", type="counter"))
    for config in (plain, typed, plain, typed):
        bootstrap.check_store_types(config, engine)
    engine.put(b"\0\7likes\0k", EMPTY_KEY_STATE._replace(overlay=Entry(b"\3" + bytes(61))), sync=True, callback=None)
    bootstrap.check_store_types(typed, engine)
    with pytest.raises(
        StorageError, match=r'"likes" holds data of type = "counter", .* has "value"; restore "counter"'
    ):
        bootstrap.check_store_types(plain, engine)


@pytest.mark.parametrize("has_tags", [False, True])
def test_hash_tags_cannot_change_while_a_store_has_rows(has_tags: bool) -> None:
    """R163"""
    engine, plain = MemoryEngine(lambda then: then(), lambda error: None), Config("c", (), Path("x"))
    was, now = (with_store(plain, StoreConfig("s", hash_tags=each)) for each in (has_tags, not has_tags))
    for config in (now, was):
        bootstrap.check_store_types(config, engine)
    engine.put(b"\0\7s\0k", EMPTY_KEY_STATE._replace(overlay=Entry(b"\1" + bytes(61))), sync=True, callback=None)
    bootstrap.check_store_types(was, engine)
    with pytest.raises(StorageError, match=f"placed with hash_tags = {str(has_tags).lower()}; restore"):
        bootstrap.check_store_types(now, engine)


def test_store_type_cannot_change_while_hints_hold_its_writes() -> None:
    """R89: the replicas would receive a plain value in a counter store."""
    engine, plain = MemoryEngine(lambda then: then(), lambda error: None), Config("c", (), Path("x"))
    HintStore(["n1"], engine).put(0, b"\0\7likes\0a/b", 1, Entry(b"\1" + bytes(61)))
    with pytest.raises(StorageError, match='"likes" holds data of type = "value"'):
        bootstrap.check_store_types(with_store(plain, StoreConfig("likes", type="counter")), engine)


@pytest.mark.parametrize("was_typed", [False, True])
def test_a_predefined_crdt_store_with_plain_values_stays_a_value_store(was_typed: bool) -> None:
    """R89: release 0.1 had no store types, so its users may have values in a store named `counters`."""
    engine, config = MemoryEngine(lambda then: then(), lambda error: None), local(3)
    if was_typed:
        bootstrap.check_store_types(config, engine)
    row = EMPTY_KEY_STATE._replace(overlay=Entry(b"\1" + bytes(61)))
    engine.put(b"\0\7counters\0k", row, sync=True, callback=None)
    for _ in range(2):
        kept = bootstrap.keep_value_stores(config, engine, config.partitions)
        bootstrap.check_store_types(kept, engine)
        assert (kept.stores["counters"].type, kept.stores["sets"].type) == ("counter" if was_typed else "value", "set")
