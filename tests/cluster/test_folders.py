"""A local cluster belongs to its folder, and can be stopped whatever happens to that folder."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from support.real_clusters import kvnode

import kvclient.sync
from kvnode import config as configuration
from kvnode.local import daemon, discovery, plan, statefile
from kvnode.local.statefile import LocalError
from kvnode.tools.admin import target

pytestmark = pytest.mark.slow
OWN_ENDPOINTS = {"gateway": ("--http-port=0", "--grpc-port=0"), "component": ("--socket=kvnode.sock",)}


def up() -> statefile.State:
    daemon.start(plan.make(), ["--no-gateway"])
    return statefile.running(plan.DEFAULT_DATA_DIR)


def follow(error: Exception) -> None:
    done = kvnode(*shlex.split(re.findall(r"`kvnode (down[^`]*)`", str(error))[0]))
    assert done.returncode == 0, done.stderr


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The current directory, which has a cluster file. Only the clusters of this test are discovered."""
    folder, everywhere = tmp_path / "Ada's shop", discovery.clusters
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setattr(
        discovery, "clusters", lambda: {at: each for at, each in everywhere().items() if at.is_relative_to(tmp_path)}
    )
    plan.DEFAULT_CONFIG.write_text(plan.on_free_ports(plan.default(1)).to_toml().replace(f"{folder}/", ""))
    yield folder
    for directory in discovery.clusters():
        daemon.stop(directory)


@pytest.mark.remedy("port in use")
def test_a_copy_of_a_running_project_neither_uses_nor_stops_the_original(shop: Path) -> None:
    original = up()
    os.chdir(shutil.copytree(shop, shop.with_name("trial"), ignore=shutil.ignore_patterns("*.sock", "n1")))
    with pytest.raises(LocalError, match="no cluster is running"):
        daemon.stop(target.find_directory_to_stop(None, None))
    for _ in ("with data", "without data"):
        with pytest.raises(LocalError, match=r"shop/\.kvnode has its ports"):
            target.find()
        for command in ("gateway", "component"):
            assert "has its ports" in kvnode(command, *OWN_ENDPOINTS[command]).stderr
        shutil.rmtree(".kvnode", ignore_errors=True)
    assert target.find(config=plan.DEFAULT_CONFIG).names == ("n1",)
    with pytest.raises(LocalError, match="port in use") as refusal:
        up()
    assert original.orphans()
    follow(refusal.value)
    assert target.find().address_texts == (up().nodes[0].address,)


@pytest.mark.parametrize("copy", [shutil.copy2, os.link])
def test_down_in_a_copy_spares_an_original_without_a_state_file(shop: Path, copy: Callable[[str, str], object]) -> None:
    original, trial = up(), shop.with_name("trial")
    shutil.copytree(shop, trial, ignore=shutil.ignore_patterns("*.sock", "n1"), copy_function=copy)
    Path(".kvnode", statefile.STATE_FILE).unlink()
    with pytest.raises(LocalError):
        daemon.stop(trial / ".kvnode")
    assert original.orphans()
    shutil.rmtree(trial)


def test_only_nodes_and_gateways_are_taken_for_orphans(shop: Path) -> None:
    daemon.start(plan.make(), ["--config", str(shop / "cluster.toml"), "--no-gateway"])
    assert list(discovery.clusters()) == [shop / ".kvnode"]


def test_a_renamed_project_stops_and_then_starts_with_its_data(shop: Path) -> None:
    (node,), supervisor = up().nodes, statefile.lock_holder(plan.DEFAULT_DATA_DIR)
    with kvclient.sync.connect(node.address) as kv:
        kv.put("ada", 1815)
    plan.DEFAULT_CONFIG.unlink()
    shop.rename(shop.with_name("renamed"))
    assert statefile.wait_until_gone((node, supervisor), 60)
    up()
    with kvclient.sync.connect(node.address) as kv:
        assert kv.get("ada").value == 1815
    assert not shop.exists()
    plan.DEFAULT_CONFIG.write_text("[broken")
    assert target.find_directory_to_stop(None, None) == shop.with_name("renamed") / ".kvnode"


def test_down_needs_neither_the_cluster_file_nor_the_state_file(shop: Path) -> None:
    elsewhere = shop / "data"
    daemon.start(plan.make(data_dir=elsewhere), ["--no-gateway", "--data-dir", "data"])
    assert target.find().names == ("n1",)
    plan.DEFAULT_CONFIG.write_text("[broken")
    with pytest.raises(LocalError, match="was started here") as refusal:
        target.find_directory_to_stop(None, None)
    (elsewhere / statefile.STATE_FILE).write_text("broken")
    follow(refusal.value)
    statefile.check_not_running(elsewhere)


def test_nodes_without_a_supervisor_and_a_directory_are_named_and_can_be_stopped(shop: Path) -> None:
    state = up()
    if shutil.which("ps"):
        assert dict(discovery._lines_of_ps())[state.nodes[0].pid].endswith(state.config)
    os.kill(state.pid, signal.SIGKILL)
    shutil.rmtree(".kvnode")
    with pytest.raises(LocalError, match="port in use") as refusal:
        up()
    follow(refusal.value)
    plan.prepare(plan.make())


def test_the_saved_paths_of_a_copy_lead_into_the_copy(shop: Path) -> None:
    config = plan.make()
    plan.prepare(config)
    Path(".kvnode", statefile.LOCK_FILE).touch()
    Path("keys").mkdir()
    saved = replace(config, security=replace(config.security, certs=str(shop / "keys")))
    plan.DEFAULT_CONFIG.rename(".kvnode/cluster.toml").write_text(saved.to_toml())
    os.chdir(trial := shutil.copytree(shop, shop.with_name("trial")))
    assert (plan.make().data_dir, plan.make().ca.parent) == (trial / ".kvnode", trial / "keys")


def test_git_ignores_data_and_keys_but_not_the_files_of_the_user(shop: Path) -> None:
    subprocess.run(["git", "init", "--quiet"], check=True)
    assert kvnode("certs").returncode == 0
    for directory in (shop, shop / "data"):
        plan.prepare_directory(directory)
    Path("data/rows").touch()
    assert subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"]) == b"cluster.toml\n"


def must(line: str, code: int = 0) -> str:
    done = kvnode(*line.split())
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def test_the_options_of_up_survive_a_reload_and_a_start_says_what_changes(shop: Path) -> None:
    plan.DEFAULT_CONFIG.write_text(plan.on_free_ports(plan.default(2)).to_toml())
    lines = must("up -d --no-gateway -w 2 --store extra").splitlines()
    [advice] = [line for line in lines if len(line) > 80]  # a message is wrapped only on a terminal
    assert "can lose an acknowledged write" in advice
    assert "not in effect" not in must("restart n1")  # an option is not an edit
    assert must("reload").splitlines()[1:] == []
    must("down")
    restarted = must("up -d --no-gateway -r 2")
    assert "[stores.default] r: 1 -> 2" in restarted
    assert "[stores.extra] is removed" in restarted
    must("down")
    resumed = must("up -d --no-gateway --data-dir .kvnode")  # this does not read the file, so the option lasts
    assert "R=2" in resumed
    assert "not in effect" not in resumed


def test_a_cluster_without_a_file_grows_through_init_and_apply(shop: Path) -> None:
    must("up -d --no-gateway")
    etag = must("put k 1 --concurrency first-write --timeout 30")
    must("down")
    plan.DEFAULT_CONFIG.unlink()
    assert "nodes: 1 -> 3\n  replicas: 1 -> 3" in must("init --nodes 3")
    plan.DEFAULT_CONFIG.write_text(plan.on_free_ports(configuration.load(plan.DEFAULT_CONFIG)).to_toml())
    assert "`kvnode apply`" in must("up -d --no-gateway")
    assert "has n1, n2, n3" in must("apply --yes")
    must("put k 2 --concurrency first-write --timeout 30", 3)
    must(f"delete k --concurrency first-write --etag={etag} --timeout 30")
    assert 'unknown node "n9"' in must("kill n2 n9", 1)
    assert must("kill n2 n3") == "n2: down\nn3: down\n"
    dead = configuration.load(plan.DEFAULT_CONFIG).node("n2")
    nodes = json.loads(must(f"status --json --address localhost:{dead.port}", 1))["nodes"]
    assert [node["node"] for node in nodes] == ["n2", "n1", "n3"]
    assert "n1: down" in must("kill n2 n1", 1)
    assert must("restart n1 n2 n3").count("serving") == 3


def test_up_says_that_the_variable_points_elsewhere(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = plan.free_ports(1)
    monkeypatch.setenv("KVNODE_URL", f"kvnode://127.0.0.1:{port}")
    assert f"KVNODE_URL points to 127.0.0.1:{port}," in must("up -d --no-gateway")
    assert target.find().data_dir is None


def test_a_node_that_the_user_has_started_is_not_started_again(shop: Path) -> None:
    Path("two.toml").write_text(plan.with_node(configuration.load(plan.DEFAULT_CONFIG.absolute()), "n2", "").to_toml())
    must("certs --config two.toml")
    address = up().nodes[0].address
    command = [sys.executable, "-m", "kvnode", "node", "n2", "--config", "two.toml"]
    with subprocess.Popen(command) as node:
        try:
            assert any("waiting to join" in must("ring") for _ in range(100))
            assert "n2 has joined" in must(f"join n2 --yes --address {address}")
            assert [each.id for each in statefile.running(plan.DEFAULT_DATA_DIR).nodes] == ["n1"]
        finally:
            node.kill()


def test_a_denied_join_starts_no_node(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = plan.free_ports(1)
    plan.DEFAULT_CONFIG.write_text(
        f'nodes = [{{ id = "n1", host = "127.0.0.1", port = {port} }}]\n'
        'cluster.name = "shop"\n'
        "stores.default.replicas = 1\n"
        'security.clients = "users"\n'
        'users.admin.may = [{ do = "admin" }]\n'
        'users.reader.may = [{ do = "read", store = "default" }]\n'
    )
    must("certs")
    join = f"join n2 --yes --address {up().nodes[0].address}"
    listed = plan.with_node(configuration.load(plan.DEFAULT_CONFIG.absolute()), "n2", "")
    plan.DEFAULT_CONFIG.write_text(listed.to_toml())
    monkeypatch.setenv("KVNODE_CA", ".kvnode/certs/ca.pem")
    assert "requires authentication" in must(join, 1)
    monkeypatch.setenv("KVNODE_CERT", ".kvnode/certs/reader.pem")
    monkeypatch.setenv("KVNODE_KEY", ".kvnode/certs/reader.key")
    assert "may not do this" in must(join, 4)
    assert [each.id for each in statefile.running(plan.DEFAULT_DATA_DIR).nodes] == ["n1"]


def test_a_join_by_address_starts_only_a_node_that_the_folder_lists(shop: Path) -> None:
    join = f"join n2 --yes --address {up().nodes[0].address}"
    assert "select the cluster with --config cluster.toml" in must(join, 4)
    assert [each.id for each in statefile.running(plan.DEFAULT_DATA_DIR).nodes] == ["n1"]
    assert "would be started" in must("join n2 --dry-run --config cluster.toml")
    listed = plan.with_node(configuration.load(plan.DEFAULT_CONFIG.absolute()), "n2", "")
    plan.DEFAULT_CONFIG.write_text(listed.to_toml())
    assert "n2 has joined" in must(join)
