"""The wheels and the files of scripts/deploy. Checks that need root or take minutes are in check.py there."""

from __future__ import annotations

import os
import shlex
import shutil
import socket
import subprocess
import sys
import sysconfig
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from zipfile import ZipFile

import pytest
import yaml

from kvclient.errors import ConfigError
from kvnode import __version__
from kvnode import config as configuration
from kvnode.local import plan
from kvnode.server.process import systemd
from kvnode.util import files

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "scripts/deploy"


def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=120)


# -- wheels


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> dict[str, ZipFile]:
    folder = tmp_path_factory.mktemp("wheels")
    for project in (ROOT, ROOT / "client"):
        build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder]
        subprocess.run(build, cwd=project, env=os.environ | {"KVNODE_COMPILE": "0"}, check=True)
    return {path.name.partition("-")[0]: ZipFile(path) for path in folder.iterdir()}


def python_with(site: Path, code: str) -> subprocess.CompletedProcess[str]:
    """Run code that sees what is installed in `site`, and our dependencies, but not the checkout."""
    paths = f"import site, sys; site.addsitedir({str(site)!r}); sys.path.append({sysconfig.get_path('purelib')!r})"
    return run(sys.executable, "-I", "-S", "-c", f"{paths}; {code}")


@pytest.mark.slow
def test_the_wheels_have_no_file_in_common(wheels: dict[str, ZipFile]) -> None:
    assert not set(wheels["kvnode"].namelist()) & set(wheels["kvclient"].namelist())


@pytest.mark.parametrize("name", ["kvnode", "kvclient"])
def test_each_wheel_has_the_licence(wheels: dict[str, ZipFile], name: str) -> None:
    assert wheels[name].read(f"{name}-{__version__}.dist-info/licenses/LICENSE") == (ROOT / "LICENSE").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["kvnode", "kvclient"])
def test_each_wheel_alone_gives_programs_a_client(wheels: dict[str, ZipFile], name: str, tmp_path: Path) -> None:
    wheels[name].extractall(tmp_path)
    assert python_with(tmp_path, "import kvclient; print(kvclient.__file__)").stdout.startswith(str(tmp_path))


@pytest.mark.slow
def test_a_node_never_runs_with_a_client_of_another_version(wheels: dict[str, ZipFile], tmp_path: Path) -> None:
    for wheel in wheels.values():
        wheel.extractall(tmp_path)
    assert python_with(tmp_path, "import kvclient, kvnode").returncode == 0
    (tmp_path / "kvclient/__init__.py").write_text("__version__ = '99'")
    assert python_with(tmp_path, "import kvclient; print(kvclient.__version__)").stdout == "99\n"
    assert python_with(tmp_path, "import kvnode, kvclient; print(kvclient.__version__)").stdout == f"{__version__}\n"
    assert "import kvnode before kvclient" in python_with(tmp_path, "import kvclient, kvnode").stderr


@pytest.mark.slow
def test_a_compiled_build_beside_the_client_loads_its_recorder_but_no_node(
    wheels: dict[str, ZipFile], tmp_path: Path
) -> None:
    for wheel in wheels.values():
        wheel.extractall(tmp_path)
    (tmp_path / "kvnode/_client/kvclient/compiled.so").touch()
    assert python_with(tmp_path, "import kvclient, kvnode.testing.history.recording.connections").stderr == ""
    assert "import kvnode before" in python_with(tmp_path, "import kvclient, kvnode; kvnode.LocalCluster").stderr


# -- keys


@pytest.mark.parametrize(
    ("owner", "reader", "mode", "remedy"),
    [
        (0, 7, 0o440, ""),
        (0, 7, 0o640, ""),
        (0, 7, 0o644, "chmod 640"),
        (0, 7, 0o660, "chmod 640"),
        (0, 0, 0o640, "chmod 600"),
        (7, 7, 0o640, "chmod 600"),
        (8, 7, 0o640, "chmod 600"),
    ],
)
def test_only_a_root_owned_key_may_be_group_readable(
    owner: int, reader: int, mode: int, remedy: str, tmp_path: Path
) -> None:
    """S8."""
    key = tmp_path / "n1.key"
    key.write_bytes(b"secret")
    with pytest.MonkeyPatch.context() as patch:  # only root could change the owner
        patch.setattr(Path, "stat", lambda _: os.stat_result((mode, 0, 0, 1, owner, 7, 0, 0, 0, 0)))
        patch.setattr(os, "geteuid", lambda: reader)
        if remedy:
            with pytest.raises(ConfigError, match=remedy):
                files.read_key(key)
        else:
            assert files.read_key(key) == b"secret"


# -- systemd


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
@pytest.mark.parametrize("file", ["kvnode@.service", "kvnode-follower.service"])
def test_systemd_accepts_the_unit_file(tmp_path: Path, file: str) -> None:
    unit = tmp_path / file.replace("@", "@n1")
    (programs := tmp_path / "bin").symlink_to(sysconfig.get_path("scripts"))  # the clone's path may have a space
    text = (DEPLOY / file).read_text().replace("/opt/kvnode/bin", str(programs))
    unit.write_text(text)
    unit.chmod(0o644)
    verified = run("systemd-analyze", "verify", unit)
    assert verified.returncode == 0, verified.stderr
    assert unit.name not in verified.stderr
    unit.write_text(text.replace("ProtectHome", "ProtectHouse"))  # that is only a warning
    assert unit.name in run("systemd-analyze", "verify", unit).stderr


@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
@pytest.mark.slow
def test_a_node_notifies_systemd_when_it_starts_serves_and_stops(short_path: Path) -> None:
    file = short_path / "cluster.toml"
    file.write_text(plan.on_free_ports(configuration.local(3, short_path / "data")).to_toml())
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, ExitStack() as stack:

        def start(name: str, address: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "kvnode", "node", name, "--config", file]
            process = stack.enter_context(subprocess.Popen(command, env=os.environ | {"NOTIFY_SOCKET": address}))
            stack.callback(process.kill)
            return process

        manager.bind("")
        manager.settimeout(60)
        first = start("n1", "@" + manager.getsockname()[1:].decode())
        assert manager.recv(1024) == b"STATUS=waiting for the other nodes"
        assert manager.recv(1024) == b"READY=1"
        start("n2", "")
        start("n3", "")
        assert manager.recv(1024).startswith(b"STATUS=kvnode n1 serves on")
        first.terminate()
        assert manager.recv(1024) == b"STOPPING=1\nSTATUS=draining"
        assert first.wait(60) == 0


@pytest.mark.slow
def test_the_reload_command_of_the_unit_fails_if_the_node_rejects_the_file(short_path: Path) -> None:
    file = short_path / "cluster.toml"
    config = plan.on_free_ports(configuration.local(1, short_path / "data"))
    file.write_text(config.to_toml())
    unit = (DEPLOY / "kvnode@.service").read_text().replace("\\\n", " ").replace("$$", "$")
    reload = shlex.split(unit.partition("ExecReload=")[2].splitlines()[0])
    environment = ["env", f"RUNTIME_DIRECTORY={short_path}"]
    command = [*environment, sys.executable, "-m", "kvnode", "node", "n1", "--config", file]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node, ExitStack() as stack:
        stack.callback(node.kill)
        assert b"serves on" in node.stdout.readline()
        foreign = replace(config, cluster_name="other").to_toml()
        for text, code in (("[users", 1), ("[users", 1), (foreign, 1), (config.to_toml(), 0)):
            file.write_text(text)
            done = run(*environment, f"MAINPID={node.pid}", *reload)
            assert done.returncode == code, done
            assert done.stdout.count("reload failed") == code


def test_a_failed_systemd_notification_is_only_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", "/nowhere")
    systemd.notify(READY=1)
    assert "NOTIFY_SOCKET=/nowhere" in caplog.text


# -- Kubernetes


@pytest.mark.extras
def test_the_manifest_fits_its_schema() -> None:
    kubernetes_validate = pytest.importorskip("kubernetes_validate", reason="needs .ci/requirements.lock")
    version = kubernetes_validate.utils.latest_version()
    for resource in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()):
        kubernetes_validate.validate(resource, version, strict=True)
    resource["spec"]["template"]["spec"]["containers"][0]["readynessProbe"] = {}
    with pytest.raises(kubernetes_validate.ValidationError, match="readynessProbe"):
        kubernetes_validate.validate(resource, version, strict=True)


@pytest.mark.extras
@pytest.mark.parametrize("file", ["kubernetes-gateway.yaml", "kubernetes-backup.yaml", "kubernetes-dapr-app.yaml"])
def test_the_manifests_of_clients_fit_their_schema(file: str) -> None:
    kubernetes_validate = pytest.importorskip("kubernetes_validate", reason="needs .ci/requirements.lock")
    for resource in yaml.safe_load_all((DEPLOY / file).read_text()):
        if resource["kind"] != "Component":
            kubernetes_validate.validate(resource, kubernetes_validate.utils.latest_version(), strict=True)


@pytest.mark.parametrize("file", ["kubernetes.yaml", "kubernetes-gateway.yaml", "kubernetes-dapr-app.yaml"])
def test_the_pods_of_each_manifest_are_spread_over_zones_and_hosts(file: str) -> None:
    *_, workload = yaml.safe_load_all((DEPLOY / file).read_text())
    pod = workload["spec"]["template"]
    labels = pod["metadata"]["labels"]
    assert [
        (each["topologyKey"], each["maxSkew"], each["whenUnsatisfiable"], each["labelSelector"]["matchLabels"])
        for each in pod["spec"]["topologySpreadConstraints"]
    ] == [(key, 1, "DoNotSchedule", labels) for key in ("topology.kubernetes.io/zone", "kubernetes.io/hostname")]


def test_the_gateway_and_the_component_match_the_cluster_file() -> None:
    config = configuration.load(DEPLOY / "cluster.toml")
    config.check_gateway_user()
    service, _, gateway = yaml.safe_load_all((DEPLOY / "kubernetes-gateway.yaml").read_text())
    assert service["spec"]["selector"] == gateway["spec"]["template"]["metadata"]["labels"]
    assert service["metadata"]["name"] in config.gateway_hosts
    assert [port["port"] for port in service["spec"]["ports"]] == [config.gateway.http_port, config.gateway.grpc_port]
    component, app = yaml.safe_load_all((DEPLOY / "kubernetes-dapr-app.yaml").read_text())
    pod = app["spec"]["template"]
    assert component["spec"]["metadata"][0]["value"] in config.stores
    assert component["scopes"] == [pod["metadata"]["annotations"]["dapr.io/app-id"]]
    assert pod["metadata"]["annotations"]["dapr.io/pluggable-components"] == pod["spec"]["containers"][-1]["name"]


def test_pods_find_each_other_before_they_are_ready() -> None:
    service, budget, stateful = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    config, spec = configuration.load(DEPLOY / "cluster.toml"), stateful["spec"]
    assert (spec["podManagementPolicy"], service["spec"]["publishNotReadyAddresses"]) == ("Parallel", True)
    assert spec["serviceName"] == service["metadata"]["name"]
    labels = spec["template"]["metadata"]["labels"]
    assert labels == service["spec"]["selector"] == budget["spec"]["selector"]["matchLabels"]
    pods = [f"{stateful['metadata']['name']}-{number}" for number in range(spec["replicas"])]
    assert {node.id: node.host for node in config.nodes} == {pod: f"{pod}.{spec['serviceName']}" for pod in pods}
    assert spec["template"]["spec"]["terminationGracePeriodSeconds"] > config.limits.drain_timeout_s
