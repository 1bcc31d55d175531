"""Every edit of a local cluster's file is named, with the command that applies it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from kvnode import config as configuration
from kvnode.config import NodeConfig
from kvnode.local import discovery
from kvnode.tools.admin import pending_edits

RUNNING = configuration.local(3)
N1, *OTHERS = RUNNING.nodes


def messages(path="cluster.toml", **changes):
    return [each.message for each in pending_edits.not_in_effect(Path(path), replace(RUNNING, **changes), RUNNING)]


def stores(**changes):
    return {name: replace(store, **changes) for name, store in RUNNING.stores.items()}


def test_an_unchanged_file_has_no_edits():
    assert messages() == []


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"stores": stores(w=2)}, "([stores.default] w: 1 -> 2, also in 4 other stores): run `kvnode apply`"),
        ({"stores": stores(replicas=2)}, "([stores.default] replicas: 3 -> 2): run `kvnode apply`"),
        ({"nodes": (replace(N1, weight=2.0), *OTHERS)}, "([[nodes]] n1 weight: 1.0 -> 2.0): run `kvnode apply`"),
        ({"nodes": (N1, *OTHERS, NodeConfig("n4", "127.0.0.1", 1))}, "([[nodes]] n4 is added): run `kvnode apply`"),
        ({"nodes": OTHERS}, "omits members (n1): add them to it, or remove each with `kvnode leave NODE`"),
        ({"nodes": (replace(N1, port=1), *OTHERS)}, "([[nodes]] n1: port): run `kvnode down` and `kvnode up`"),
        ({"nodes": (replace(N1, id="db1"), *OTHERS)}, "a node cannot be renamed (n1 -> db1)"),
        ({"gateway": replace(RUNNING.gateway, http_port=1)}, "([gateway] http_port): run `kvnode down` and"),
        ({"cluster_name": "shop"}, "[cluster] name cannot change from local to shop"),
        ({"partitions": 64}, "[cluster] partitions cannot change from 256 to 64"),
    ],
)
def test_an_edit_gets_one_message_with_its_remedy(changes, expected):
    (message,) = messages(**changes)
    assert expected in message


def test_the_commands_select_the_same_file_and_cluster():
    assert messages("my file", stores=stores(w=2))[0].endswith("`kvnode apply --config 'my file'`")
    (message,) = messages(data_dir=Path("elsewhere"), undeclared_stores="refuse")
    assert message.endswith("`kvnode down --data-dir .kvnode` and `kvnode up --config cluster.toml --data-dir .kvnode`")


@pytest.mark.patches
@pytest.mark.parametrize(("port", "count"), [(configuration.LOCAL_PORT, 1), (9001, 0)])
def test_a_data_directory_is_compared_only_with_its_own_file(tmp_path, monkeypatch, port, count):
    directory, origin = tmp_path / "data", tmp_path / "cluster.toml"
    directory.mkdir()
    (directory / "cluster.toml").write_text(RUNNING.to_toml())
    origin.write_text(replace(configuration.local(3, port=port), undeclared_stores="refuse").to_toml())
    monkeypatch.setattr(discovery, "origin", lambda _: origin)
    assert len(pending_edits.of_cluster(directory, None, directory)) == count
