"""Runs the gateway examples in docs/examples unmodified, and Dapr's JavaScript SDK across failures.

Each program asserts its own results.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from support.gateways import Gateway, make_settings, run_gateway, run_gateway_process
from support.real_clusters import RealCluster, kvnode

from kvnode.local import plan, statefile

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
PACKAGES_VARIABLE = "KVNODE_NODE_PACKAGES"
"""Names a directory whose node_modules contains @dapr/dapr. If it is unset, the tests try to install that with npm."""


def run(gateway: Gateway, *command: str, cwd: Path | None = None) -> str:
    """Run an example to completion and return its output."""
    http_port, grpc_port = gateway.address.rpartition(":")[2], gateway.grpc_address.rpartition(":")[2]
    environment = {
        **os.environ,
        "DAPR_HTTP_ENDPOINT": gateway.url,
        "DAPR_HTTP_PORT": http_port,
        "DAPR_GRPC_ENDPOINT": gateway.grpc_address,
        "DAPR_GRPC_PORT": grpc_port,
        "NODE_NO_WARNINGS": "1",  # the warnings of Node.js itself depend on its version
    }
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, env=environment, cwd=cwd, check=False)
    assert done.returncode == 0, done.stderr + done.stdout
    # Dapr's JavaScript SDK logs each ordinary conflict.
    assert re.sub(r".* ERROR \[HTTPClient, State\] .*etag mismatch.*\n", "", done.stderr) == ""
    return done.stdout


def need(*programs: str) -> None:
    """Skip the test unless all of `programs` are on the PATH."""
    for program in programs:
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed on this machine")


@pytest.mark.parametrize("name", ["requests", "httpx", "dapr_sdk"])
def test_the_python_examples_run(gateway: Gateway, name: str) -> None:
    output = run(gateway, sys.executable, str(EXAMPLES / f"state_with_{name}.py"))
    assert "4 writers added 5 each" in output


def test_one_command_starts_a_cluster_for_the_stateful_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    config = plan.on_free_ports(plan.default(3))
    plan.DEFAULT_CONFIG.write_text(config.to_toml())
    monkeypatch.setenv("DAPR_HTTP_ENDPOINT", config.gateway.url)
    try:
        up = kvnode("up", "-d", "--store", "redis-store")
        assert up.returncode == 0, up.stderr
        assert max(map(len, up.stdout.splitlines())) <= 80
        command = [sys.executable, EXAMPLES / "stateful_service.py"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        undeclared = httpx.get(f"{config.gateway.url}/v1.0/state/other/k", timeout=30)
    finally:
        kvnode("down")
    assert (done.returncode, done.stderr) == (0, "")
    for result in ("returns 40", "returns nothing", "[True, False]", "[409, 204]", "leave 30"):
        assert result in done.stdout
    assert undeclared.json()["errorCode"] == "ERR_STATE_STORE_NOT_FOUND"


def test_the_curl_example_runs(gateway: Gateway) -> None:
    need("bash", "curl")
    if "--json" not in subprocess.run(["curl", "--help", "all"], capture_output=True, text=True, check=False).stdout:
        pytest.skip("the installed curl is older than 7.82 and has no --json option")
    assert "tally is 9" in run(gateway, "bash", str(EXAMPLES / "state_with_curl.sh"))


def test_the_javascript_example_without_packages_runs(gateway: Gateway) -> None:
    need_node()
    assert "clicks is 20" in run(gateway, "node", str(EXAMPLES / "state_with_fetch.mjs"))


def need_node() -> None:
    """Skip the test unless Node.js 26 or later is installed."""
    need("node")
    done = subprocess.run(["node", "-p", "process.versions.node"], capture_output=True, text=True, check=True)
    if int(done.stdout.partition(".")[0]) < 26:
        pytest.skip("the installed Node.js is older than 26")


@pytest.fixture(scope="module")  # the tests of a module fixture share a worker, so npm runs once
def node_packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory in which Dapr's SDK for JavaScript is installed."""
    need_node()
    if given := os.environ.get(PACKAGES_VARIABLE):
        if not Path(given, "node_modules/@dapr/dapr").is_dir():
            pytest.skip(f"{PACKAGES_VARIABLE} is {given}, which has no node_modules/@dapr/dapr")
        return Path(given).absolute()
    need("npm")
    directory = tmp_path_factory.mktemp("node")
    install = ["npm", "install", "--no-audit", "--no-fund", "--ignore-scripts", "--prefix", str(directory)]
    try:
        done = subprocess.run(
            [*install, "@dapr/dapr@3"], capture_output=True, text=True, timeout=180, cwd=directory, check=False
        )
    except subprocess.TimeoutExpired:
        pytest.skip("npm did not install Dapr's JavaScript SDK within 180 s")
    if done.returncode != 0:
        pytest.skip(f"npm could not install Dapr's JavaScript SDK: {done.stderr.strip().splitlines()[-1:]}")
    return directory


def test_the_javascript_sdk_example_runs_over_http_and_grpc(
    gateway: Gateway, node_packages: Path, tmp_path: Path
) -> None:
    shutil.copy(EXAMPLES / "state_with_dapr_sdk.mjs", tmp_path)
    (tmp_path / "node_modules").symlink_to(node_packages / "node_modules")
    output = run(gateway, "node", "state_with_dapr_sdk.mjs", cwd=tmp_path)
    for way in ("HTTP", "gRPC"):
        assert "likes is 12" in output.partition(f"{way}: 3 writers")[2].splitlines()[0], output


def test_every_gateway_example_has_a_test() -> None:
    """An example that is never run will eventually break unnoticed."""
    names = {path.name for path in EXAMPLES.glob("state_with_*")}
    run_here = {f"state_with_{name}.py" for name in ("requests", "httpx", "dapr_sdk")}
    assert names == run_here | {"state_with_curl.sh", "state_with_fetch.mjs", "state_with_dapr_sdk.mjs"}


def test_the_javascript_sdk_locks_and_follows_configuration(
    gateway: Gateway, node_packages: Path, tmp_path: Path
) -> None:
    shutil.copy(EXAMPLES / "locks_with_dapr_sdk.mjs", tmp_path)
    (tmp_path / "node_modules").symlink_to(node_packages / "node_modules")
    output = run(gateway, "node", "locks_with_dapr_sdk.mjs", cwd=tmp_path)
    for line in ("HTTP: locked and unlocked", "gRPC: locked and unlocked", "gRPC: the theme has changed"):
        assert line in output


def test_the_javascript_sdk_keeps_a_lock_when_its_gateway_dies_and_a_subscription_when_a_node_dies(
    cluster: RealCluster, node_packages: Path, tmp_path: Path
) -> None:
    program = shutil.copy(Path(__file__).with_name("failover_with_dapr_sdk.mjs"), tmp_path)
    (tmp_path / "node_modules").symlink_to(node_packages / "node_modules")
    settings, victim = make_settings(cluster), statefile.running(cluster.directory).nodes[0]
    with run_gateway_process(settings) as killed:  # The block ends with SIGKILL.
        run(killed, "node", program, cwd=tmp_path)
    with run_gateway(settings) as gateway:
        assert "survived" in run(gateway, "node", program, str(victim.pid), cwd=tmp_path)
    assert statefile.running(cluster.directory).nodes[0].state == "down"
