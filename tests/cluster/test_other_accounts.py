"""What other accounts of the machine can do with a cluster and its gateway (S4, S17), on real processes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import httpx
import pytest
from support.accounts import UNPRIVILEGED_UID
from support.real_clusters import kvnode
from support.skips import needs_root

from kvnode import config as configuration
from kvnode.config import Config
from kvnode.config.security import Rule, SecurityConfig, UserConfig
from kvnode.local import daemon, plan, statefile
from kvnode.local.network import PEERS_FILE

pytestmark = pytest.mark.slow

TOKEN = "sesame"
USERS = {"admin": UserConfig(may=(Rule("admin"),)), "gateway": UserConfig(may=(Rule("write", "statestore"),))}
CALLER = f"""
import json, os, sys
import grpc, httpx
import kvclient.sync

at = json.loads(sys.argv[1])
headers = {{"dapr-api-token": at["token"]}}

def connect(address):
    try:
        with kvclient.sync.connect(address, connect_timeout=30) as kv:
            kv.get("card")
    except kvclient.KvError as error:
        return str(error)
    return "served"

def get(url):
    response = httpx.get(url, headers=headers, timeout=30, verify=False)
    return "served" if response.is_success else f"{{response.status_code}} {{response.text}}"

def call(address):
    with grpc.insecure_channel(address, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        try:
            channel.unary_unary("/dapr.proto.runtime.v1.Dapr/GetMetadata")(b"", metadata=[*headers.items()])
        except grpc.RpcError as error:
            return error.details()
    return "served"

def try_all():
    paths = {{"http": "/v1.0/state/statestore/card", "page": "/live/stores", "health": "/v1.0/healthz"}}
    results = {{name: get(at["http"] + path) for name, path in paths.items()}}
    results |= {{"metrics": get(at["metrics"]), "grpc": call(at["grpc"])}}
    return results | {{name: connect(at[name]) for name in ("node", "proxy")}}

assert set((results := try_all()).values()) == {{"served"}}, results  # it also imports all that the calls need
os.setuid({UNPRIVILEGED_UID})
print(json.dumps(try_all()))
"""


def results_of_another_account(folder: Path, clients: str, token: str) -> dict[str, str]:
    """Start a cluster as root, and return what `nobody` gets at each of its ports."""
    config = replace(plan.on_free_ports(configuration.local(2, folder)), security=SecurityConfig(clients=clients))
    config = replace(config, metrics=configuration.MetricsConfig())
    with daemon.cluster(config, "--proxied", with_gateway=True, variables={"DAPR_API_TOKEN": token}):
        addresses = {
            "node": config.nodes[0].address,
            "proxy": "{}:{}".format(*json.loads((folder / PEERS_FILE).read_text())["n1"]["n2"]),
            "http": config.gateway.url,
            "grpc": f"127.0.0.1:{config.gateway.grpc_port}",
            "metrics": statefile.send_request(folder, 30, do="status")["metrics"]["n1"],
            "token": token,
        }
        done = subprocess.run([sys.executable, "-c", CALLER, json.dumps(addresses)], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


@needs_root
@pytest.mark.remedy("a local cluster admits only the account that runs it")
@pytest.mark.parametrize(
    ("clients", "token", "refusing"),
    [
        ("local", "", {"node", "proxy", "http", "page", "grpc"}),
        ("local", TOKEN, {"node", "proxy"}),
        ("open", "", set()),
    ],
    ids=["default", "with the gateway's token", "open"],
)
def test_another_account_gets_only_health_and_metrics_unless_it_is_let_in(
    tmp_path: Path, clients: str, token: str, refusing: set[str]
) -> None:
    results = results_of_another_account(tmp_path / "cluster", clients, token)
    assert {name for name, result in results.items() if result != "served"} == refusing, results
    for name in refusing:
        assert f"comes from user id {UNPRIVILEGED_UID}" in results[name]
        assert ('clients = "users"' if name in ("node", "proxy") else "DAPR_API_TOKEN") in results[name]


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Config]:
    """The configuration of one node, which is stopped after the test. The test runs in its parent folder."""
    monkeypatch.chdir(tmp_path)
    for name in ("DAPR_API_TOKEN", "DAPR_API_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)
    made = plan.on_free_ports(configuration.local(1, tmp_path / "data"))
    yield made
    with suppress(statefile.LocalError):
        daemon.stop(made.data_dir)


def output(*arguments: str, code: int = 0) -> str:
    done = kvnode(*arguments)
    assert done.returncode == code, done.stderr
    return " ".join(done.stderr.split())


@pytest.mark.remedy("the gateway was not started")
def test_the_gateway_of_a_cluster_with_users_runs_only_with_a_token(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("cluster.toml").write_text(replace(config, security=SecurityConfig(clients="users"), users=USERS).to_toml())
    assert "the gateway was not started: the cluster has users" in output("up", "--detach")
    assert statefile.running(config.data_dir).gateway is None
    assert "set DAPR_API_TOKEN or DAPR_API_TOKEN_FILE" in output("gateway", code=2)
    output("down")

    Path("api-token").touch(0o600)
    Path("api-token").write_text(TOKEN)
    monkeypatch.setenv("DAPR_API_TOKEN_FILE", "api-token")
    assert "not started" not in output("up", "--detach")
    with httpx.Client(base_url=config.gateway.url, timeout=30) as http:
        statuses = [http.get(path).status_code for path in ("/v1.0/state/statestore/k", "/", "/v1.0/healthz")]
        assert statuses == [401, 401, 204]
        assert http.get("/v1.0/state/statestore/k", headers={"dapr-api-token": TOKEN}).status_code == 204


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_only_a_cluster_that_outlives_its_caller_records_its_ports(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S19."""
    monkeypatch.setenv("HOME", os.getcwd())
    with daemon.cluster(config):
        assert not Path(".local").exists()
    output("up", "--detach", "--no-gateway", "--data-dir", "data")
    output("down", "--data-dir", "data")
    assert Path(f".local/state/kvnode/ports/{config.nodes[0].port}").samefile(config.data_dir)


def test_a_start_says_if_the_system_cannot_tell_accounts(config: Config, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("cluster.toml").write_text(config.to_toml())
    Path("site").mkdir()
    Path("site/sitecustomize.py").write_text(
        "from kvclient.net.addressing import socket_owners\nsocket_owners.find_lookup = lambda: None\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(Path("site").absolute()), prepend=":")
    assert "cannot tell which account" in output("up", "--detach")
    state = statefile.running(config.data_dir)
    assert state.gateway is not None
    for child in (*state.nodes, state.gateway):
        assert "cannot tell which account" in Path(child.log).read_text()
    output("put", "card", "4111")
