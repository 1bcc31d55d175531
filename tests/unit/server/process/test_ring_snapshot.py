"""Editing the cluster file cannot hide acknowledged data, because a data directory keeps the ring that it served."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.config import Config, NodeConfig, StoreConfig, local
from kvnode.core.membership import Epoch
from kvnode.server.cluster.view import initial_epoch
from kvnode.server.process import ring_snapshot
from kvnode.server.storage.data_dir import DataDirectory

Change = Callable[[Config], Config]


def start(
    config: Config,
    name: str = "n1",
    *,
    serves: bool = True,
    saves_ring: bool = True,
    snapshot: ring_snapshot.Snapshot | None = None,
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
        directory.save_ring(snapshot or ring_snapshot.make_snapshot(initial_epoch(config)))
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
    epoch = ring_snapshot.first_epoch(edited, "n1")
    assert epoch.ring == initial_epoch(config).ring
    assert ring_snapshot.difference(config, epoch.ring) == ""
    assert expected in ring_snapshot.difference(edited, epoch.ring)


def test_address_comes_from_the_file_or_else_from_the_snapshot(config: Config) -> None:
    start(config)
    moved = replace(config, nodes=(replace(config.nodes[0], host="db1", port=1), config.nodes[1]))
    assert ring_snapshot.first_epoch(moved, "n1").addresses == {
        "n1": ("db1", 1), "n2": ("127.0.0.1", 7402), "n3": ("127.0.0.1", 7403)
    }  # fmt: skip


def test_cluster_file_can_be_corrected_until_a_node_serves(config: Config) -> None:
    start(replace(config, partitions=8), serves=False)
    assert ring_snapshot.first_epoch(config, "n1").ring.partitions == 256
    start(config)
    assert ring_snapshot.first_epoch(replace(config, partitions=8), "n1").ring.partitions == 256


def test_new_directory_prefers_sibling_snapshots_to_a_file_with_renamed_nodes(
    config: Config,
) -> None:
    """Otherwise the renamed nodes would start an empty cluster next to the acknowledged data."""
    start(config)
    assert names(ring_snapshot.first_epoch(renamed(config), "an1")) == ["n1", "n2", "n3"]
    assert names(ring_snapshot.first_epoch(replace(renamed(config), cluster_name="other"), "an1")) == [
        "an1",
        "an2",
        "an3",
    ]


def test_directory_without_a_snapshot_uses_the_startup_config_or_the_file(config: Config) -> None:
    start(config, saves_ring=False)
    assert ring_snapshot.first_epoch(config, "n1") == initial_epoch(config)
    assert ring_snapshot.latest_snapshot(config.data_dir, "local") is None
    assert ring_snapshot.latest_snapshot(config.data_dir, "local", config) == ring_snapshot.make_snapshot(
        initial_epoch(config)
    )


@pytest.mark.parametrize("has_hosts", [True, False])
def test_a_directory_keeps_its_placement_even_if_the_snapshot_is_lost(tmp_path: Path, has_hosts: bool) -> None:
    """R124."""
    config = local(4, tmp_path / "data")
    nodes = [replace(node, host=f"127.0.0.{max(index, 1)}", zone="") for index, node in enumerate(config.nodes)]
    shared = replace(config, nodes=tuple(nodes))
    assert ring_snapshot.first_epoch(shared, "n1").ring.has_hosts
    start(shared if has_hosts else replace(config, nodes=tuple(replace(node, zone="") for node in config.nodes)))
    assert ring_snapshot.first_epoch(shared, "n1").ring.has_hosts == has_hosts
    (config.data_dir / "n1" / "ring.json").unlink()
    assert ring_snapshot.first_epoch(shared, "n1").ring.has_hosts == has_hosts


def test_snapshot_without_addresses_is_accepted(config: Config) -> None:
    """Versions without membership changes saved no addresses."""
    snapshot = ring_snapshot.make_snapshot(initial_epoch(config))
    for node in snapshot["nodes"]:
        del node["address"]
    start(config, snapshot=snapshot)
    assert json.loads((config.data_dir / "n1" / "ring.json").read_text())["epoch"] == 1
    assert ring_snapshot.first_epoch(config, "n1") == initial_epoch(config)


def test_latest_snapshot_wins_and_damaged_ones_are_ignored(config: Config) -> None:
    start(config)
    start(config, "n2", snapshot={**ring_snapshot.make_snapshot(initial_epoch(config)), "epoch": 7})
    latest = ring_snapshot.latest_snapshot(config.data_dir, "local")
    assert latest is not None
    assert latest["epoch"] == 7
    (config.data_dir / "n1" / "identity.json").write_text("{}")
    (config.data_dir / "n2" / "ring.json").write_text("rotten")
    assert ring_snapshot.latest_snapshot(config.data_dir, "local") is None
