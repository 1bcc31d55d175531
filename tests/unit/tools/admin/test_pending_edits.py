"""Every edit of a local cluster's file is named, with the command that applies it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from kvnode import config as configuration
from kvnode.config import NodeConfig
from kvnode.config.security import UserConfig, users_digest
from kvnode.local import discovery, overrides, statefile
from kvnode.local.replication import Replication
from kvnode.tools.admin import budget_notices, pending_edits
from kvnode.tools.admin.in_effect import InEffect
from kvnode.tools.admin.start_report import StartReport
from kvnode.tools.cli.app import cli

RUNNING = configuration.local(3)
N1, *OTHERS = RUNNING.nodes


def messages(path="cluster.toml", effect=None, options=overrides.NO_OVERRIDES, **changes):
    found = pending_edits.not_in_effect(Path(path), replace(RUNNING, **changes), effect or InEffect(RUNNING), options)
    return [each.message for each in found]


def reply(**settings):
    report = {"users": users_digest({}), "stores_differ": [], "reason": ""} | settings
    return {"node": "n1", "storage_engine": "rocksdb", "settings": report}


def stores(**changes):
    return {name: replace(store, **changes) for name, store in RUNNING.stores.items()}


def test_an_unchanged_file_has_no_edits():
    assert messages() == []


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"stores": stores(w=2)}, '; [stores.default] w: "majority" -> 2, also in 4 other stores): run `kvnode apply`'),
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
    assert messages("my file", stores=stores(ttl_s=3))[0].endswith("`kvnode apply --config 'my file'`")
    (message,) = messages(data_dir=Path("elsewhere"), undeclared_stores="refuse")
    assert message.endswith("`kvnode down --data-dir .kvnode` and `kvnode up --config cluster.toml --data-dir .kvnode`")


@pytest.mark.patches
@pytest.mark.parametrize(("port", "is_own"), [(configuration.LOCAL_PORT, True), (9001, False)])
def test_a_data_directory_is_compared_only_with_its_own_file(tmp_path, monkeypatch, port, is_own):
    directory, origin = tmp_path / "data", tmp_path / "cluster.toml"
    directory.mkdir()
    (directory / "cluster.toml").write_text(RUNNING.to_toml())
    origin.write_text(replace(configuration.local(3, port=port), undeclared_stores="refuse").to_toml())
    monkeypatch.setattr(discovery, "origin", lambda _: origin)
    assert pending_edits.user_file(directory, None, directory) == (origin if is_own else None)


@pytest.mark.parametrize(("engine", "count"), [("auto", 0), ("rocksdb", 0), ("sqlite", 1)])
def test_only_an_engine_that_a_node_does_not_use_needs_a_rebuild(engine, count):
    found = messages(effect=InEffect(RUNNING, [reply()]), storage_engine=engine)
    assert len(found) == count
    assert all("is not in effect on n1; it needs a rebuild" in message for message in found)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"stores": stores(ttl_s=60)}, '`kvnode apply`, but first edit the file ([stores.default] r: "majority" -> 1'),
        ({"users": {"ann": UserConfig()}}, "other users than those in effect: run `kvnode reload`"),
        ({"undeclared_stores": "refuse"}, "run `kvnode down` and `kvnode up -w2`"),
        ({"stores": stores(w=3)}, "w: 2 -> 3, also in 4 other stores): run `kvnode apply`"),
    ],
)
def test_advice_keeps_an_option_unless_the_file_has_superseded_it(changes, expected):
    options = overrides.of_options(RUNNING, None, Replication(w=2), ())
    effect = InEffect(replace(RUNNING, stores=stores(w=2)), [reply()])
    (message,) = messages(effect=effect, options=options, **changes)
    assert expected in message


@pytest.mark.parametrize("nodes", [1, 2, 30])
def test_the_option_nodes_is_no_edit(nodes):
    resized = configuration.local(nodes)
    assert messages(effect=InEffect(resized), options=overrides.of_options(RUNNING, resized, Replication(), ())) == []


def test_an_edit_that_the_nodes_have_refused_has_their_reason():
    effect = InEffect(RUNNING, [reply(stores_differ=["hash_tags"], reason="the store has data")])
    (message,) = messages(effect=effect, stores=stores(hash_tags=True))
    assert message.endswith("The nodes have tried, but the store has data")


@pytest.mark.parametrize("is_recorded", [False, True])
def test_advice_warns_of_a_lower_w_if_the_options_of_the_start_are_not_recorded(is_recorded):
    options = overrides.of_options(RUNNING, None, Replication(), ()) if is_recorded else overrides.NO_OVERRIDES
    (message,) = messages(effect=InEffect(replace(RUNNING, stores=stores(w=3))), options=options)
    assert ("lowers W or R" in message) != is_recorded


def test_edited_users_are_named_although_no_node_has_reported_its_own():
    (message,) = messages(effect=InEffect(RUNNING, unknown="no node serves"), users={"ann": UserConfig()})
    assert message.endswith("run `kvnode reload`")


@pytest.mark.patches
def test_a_node_that_has_joined_is_no_difference_for_status(tmp_path, monkeypatch):
    (file := tmp_path / "cluster.toml").write_text(RUNNING.to_toml())
    monkeypatch.setattr(pending_edits, "_overrides", lambda _: overrides.Overrides(nodes=("n4",)))
    assert pending_edits.describe_overrides(InEffect(configuration.local(4)), file) == ""


@pytest.mark.patches
def test_a_reload_that_no_node_confirms_still_names_a_lower_w(tmp_path, monkeypatch):
    config = replace(RUNNING, data_dir=tmp_path / "data")
    config.data_dir.mkdir()
    (copy := config.data_dir / statefile.CONFIG_FILE).write_text(replace(config, stores=stores(w=3)).to_toml())
    (file := tmp_path / "cluster.toml").write_text(config.to_toml())

    def reload(*_, **__):
        copy.write_text(file.read_text())
        return {"nodes": []}

    monkeypatch.setattr(statefile, "send_request", reload)
    monkeypatch.setattr(statefile, "running", lambda _: None)
    monkeypatch.setattr(budget_notices, "warn_about_budgets", lambda *_: None)
    printed = CliRunner().invoke(cli, ["reload", "--config", str(file)], catch_exceptions=False).output
    assert 'requested: [stores.default] w: 3 -> "majority"' in printed


@pytest.mark.patches
@pytest.mark.parametrize("has_data", [False, True])
async def test_a_first_start_on_existing_node_directories_is_not_called_empty(tmp_path, capsys, monkeypatch, has_data):
    if has_data:
        (tmp_path / "n1").mkdir()
    report = StartReport(replace(RUNNING, data_dir=tmp_path), None, tmp_path, is_restored=False)
    child = SimpleNamespace(id="n1", state="serving", address=N1.address, pid=1)
    monkeypatch.setattr(statefile, "parse_children", lambda _: [child])
    await report.print({}, pytest.fail, with_settings=False)
    assert ("new, empty" in capsys.readouterr().out) != has_data
