"""An edited cluster file hides nothing that was acknowledged: a directory keeps the ring that it has served under."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.cluster.view import initial_epoch
from kvnode.config import Config, NodeConfig, StoreConfig, local
from kvnode.coordinator.hints.store import HintStore
from kvnode.core.membership import Epoch
from kvnode.core.model.record import EMPTY_KEY_STATE, Entry
from kvnode.server import bootstrap
from kvnode.storage.data_dir import DataDirectory
from kvnode.storage.errors import StorageError
from kvnode.storage.memory import MemoryEngine

Change = Callable[[Config], Config]


def start(
    config: Config, name: str = "n1", *, serves: bool = True, notes: bool = True, note: bootstrap.Note | None = None
) -> None:
    """Start a node of `config` and stop it again; an earlier version `notes` nothing."""
    directory = DataDirectory.open(
        config.data_dir / name,
        cluster=config.cluster_name,
        node=name,
        random_bits=lambda bits: bits,
        volatile=False,
    )
    if serves and notes:
        directory.save_ring(note or bootstrap.make_snapshot(initial_epoch(config)))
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
    ("change", "said"),
    [
        (lambda config: replace(config, partitions=128), "[cluster] partitions = 128, and the ring 256,"),
        (
            lambda config: replace(config, nodes=(*config.nodes, NodeConfig("n4", "127.0.0.1", 9000))),
            "[[nodes]] = n1, n2, n3, n4, and the ring n1, n2, n3,",
        ),
        (renamed, "[[nodes]] = an1, an2, an3, and the ring n1, n2, n3,"),
        (
            lambda config: with_store(config, StoreConfig("new", replicas=1)),
            "[stores.new] replicas = 1, and the ring 3,",
        ),
    ],
)
def test_the_ring_counts_where_an_edited_file_is_of_another_mind_and_that_is_said(
    config: Config, change: Change, said: str
) -> None:
    """R26, R27: acknowledged writes are looked for where they are."""
    start(config)
    edited = change(config)
    epoch = bootstrap.first_epoch(edited, "n1")
    assert epoch.ring == initial_epoch(config).ring
    assert bootstrap.difference(config, epoch.ring) == ""
    assert said in bootstrap.difference(edited, epoch.ring)


def test_a_node_is_reached_where_the_file_says_and_else_where_it_was(config: Config) -> None:
    start(config)
    moved = replace(config, nodes=(replace(config.nodes[0], host="db1", port=1), config.nodes[1]))
    assert bootstrap.first_epoch(moved, "n1").addresses == {
        "n1": ("db1", 1), "n2": ("127.0.0.1", 7402), "n3": ("127.0.0.1", 7403)
    }  # fmt: skip


def test_a_first_file_that_was_wrong_can_be_corrected_until_a_node_serves(config: Config) -> None:
    start(replace(config, partitions=8), serves=False)
    assert bootstrap.first_epoch(config, "n1").ring.partitions == 256
    start(config)
    assert bootstrap.first_epoch(replace(config, partitions=8), "n1").ring.partitions == 256


def test_a_new_directory_believes_its_neighbours_more_than_a_file_in_which_all_nodes_were_renamed(
    config: Config,
) -> None:
    """Else they would begin an empty cluster beside what was acknowledged."""
    start(config)
    assert names(bootstrap.first_epoch(renamed(config), "an1")) == ["n1", "n2", "n3"]
    assert names(bootstrap.first_epoch(replace(renamed(config), cluster_name="other"), "an1")) == ["an1", "an2", "an3"]


def test_a_directory_of_an_earlier_version_has_no_note_and_goes_by_what_was_started_or_the_file(config: Config) -> None:
    start(config, notes=False)
    assert bootstrap.first_epoch(config, "n1") == initial_epoch(config)
    assert bootstrap.latest_snapshot(config.data_dir, "local") is None
    assert bootstrap.latest_snapshot(config.data_dir, "local", config) == bootstrap.make_snapshot(initial_epoch(config))


def test_a_note_without_addresses_is_read(config: Config) -> None:
    """They are there since the set of nodes can change."""
    note = bootstrap.make_snapshot(initial_epoch(config))
    for node in note["nodes"]:
        del node["address"]
    start(config, note=note)
    assert json.loads((config.data_dir / "n1" / "ring.json").read_text())["epoch"] == 1
    assert bootstrap.first_epoch(config, "n1") == initial_epoch(config)


def test_the_latest_note_counts_and_a_damaged_one_stops_nobody(config: Config) -> None:
    start(config)
    start(config, "n2", note={**bootstrap.make_snapshot(initial_epoch(config)), "epoch": 7})
    latest = bootstrap.latest_snapshot(config.data_dir, "local")
    assert latest is not None
    assert latest["epoch"] == 7
    (config.data_dir / "n1" / "identity.json").write_text("{}")
    (config.data_dir / "n2" / "ring.json").write_text("rotten")
    assert bootstrap.latest_snapshot(config.data_dir, "local") is None


def test_a_store_keeps_its_type_while_it_has_rows() -> None:
    """R89: what is a value cannot be read as a counter."""
    engine, plain = MemoryEngine(lambda then: then(), lambda error: None), Config("c", (), Path("x"))
    typed = with_store(plain, StoreConfig("likes", type="counter"))
    for config in (plain, typed, plain, typed):
        bootstrap.keep_types(config, engine)
    engine.put(b"\0\7likes\0k", EMPTY_KEY_STATE._replace(overlay=Entry(b"\3" + bytes(61))), sync=True, callback=None)
    bootstrap.keep_types(typed, engine)
    with pytest.raises(
        StorageError, match=r'"likes" holds data of type = "counter", .* says "value": put "counter" back'
    ):
        bootstrap.keep_types(plain, engine)


def test_a_write_that_is_kept_for_others_keeps_the_type_too() -> None:
    """R89: its owners would get a plain value among their counters."""
    engine, plain = MemoryEngine(lambda then: then(), lambda error: None), Config("c", (), Path("x"))
    HintStore(["n1"], engine).put(0, b"\0\7likes\0a/b", 1, Entry(b"\1" + bytes(61)))
    with pytest.raises(StorageError, match='"likes" holds data of type = "value"'):
        bootstrap.keep_types(with_store(plain, StoreConfig("likes", type="counter")), engine)
