"""Helpers that run Dapr's own programs: sidecars that use a real cluster, and the services that actors need."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from kvnode.dapr.settings import ComponentSettings
from kvnode.local.plan import free_ports
from support.gateways import run_process
from support.real_clusters import RealCluster

HOST = "127.0.0.1"
START_S = 30.0


def needs(*programs: str) -> pytest.MarkDecorator:
    """Return a marker that skips a test if any of `programs` is not on the PATH."""
    missing = [program for program in programs if shutil.which(program) is None]
    return pytest.mark.skipif(bool(missing), reason=f"needs Dapr's {', '.join(missing)} on the PATH")


@contextmanager
def run(directory: Path, program: str, **flags: object) -> Iterator[subprocess.Popen[bytes]]:
    """Run a Dapr program and kill it when the block ends. Its output goes to `<program>.log` in `directory`."""
    arguments = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
    environment = os.environ | {"DAPR_HOST_IP": HOST, "DAPR_COMPONENTS_SOCKETS_FOLDER": str(directory / "sockets")}
    with (directory / f"{program}.log").open("ab") as log:
        command = [program, "--enable-metrics=false", *arguments]
        started = subprocess.Popen(command, env=environment, stdout=log, stderr=log, cwd=directory)
        try:
            yield started
        finally:
            started.kill()
            started.wait()


@contextmanager
def run_component(directory: Path, cluster: RealCluster, file: str) -> Iterator[None]:
    """Run the component for the sidecars that use `directory`, and write `file` as their component file."""
    for name in ("resources", "sockets"):
        (directory / name).mkdir()
    (directory / "resources/statestore.yaml").write_text(file)
    socket = directory / "sockets/kvnode.sock"
    name = cluster.config.cluster_name
    settings = ComponentSettings(tuple(cluster.addresses), name, directory / "state", socket)
    with run_process("kvnode.dapr.component.service", settings):
        yield


@contextmanager
def run_actor_services(directory: Path) -> Iterator[dict[str, str]]:
    """Run Dapr's placement and scheduler services, and yield the sidecar flags that point to them."""
    placement, scheduler, raft, etcd, peers, *health = free_ports(7)
    with (
        run(
            directory, "placement", port=placement, listen_address=HOST, healthz_port=health[0],
            initial_cluster=f"dapr-placement-0={HOST}:{raft}",
        ),
        run(
            directory, "scheduler", port=scheduler, listen_address=HOST, healthz_port=health[1],
            override_broadcast_host_port=f"{HOST}:{scheduler}", etcd_data_dir=directory / "scheduler",
            etcd_client_port=etcd, etcd_initial_cluster=f"dapr-scheduler-server-0=http://localhost:{peers}",
            identity_directory_write=directory / "identity",
        ),
    ):  # fmt: skip
        yield {
            "placement_host_address": f"{HOST}:{placement}",
            "scheduler_host_address": f"{HOST}:{scheduler}",
        }


@dataclass(frozen=True)
class Sidecar:
    """A running sidecar: a client of its HTTP API, and the environment variables that point an app to it."""

    http: httpx.Client
    environment: dict[str, str]


@contextmanager
def run_sidecar(directory: Path, app_id: str, *, has_port: bool = False, **flags: object) -> Iterator[Sidecar]:
    """Run a sidecar that uses the component in `directory`. With `has_port`, the sidecar also calls its app."""
    http, grpc, internal, app = free_ports(4)
    if has_port:
        flags["app_port"] = app
    ports = {"DAPR_HTTP_PORT": str(http), "DAPR_GRPC_PORT": str(grpc), "APP_PORT": str(app)}
    # Connection retries, with a delay that starts at half a second and grows.
    transport = httpx.HTTPTransport(retries=8)
    with (
        run(
            directory, "daprd", app_id=app_id, resources_path=directory / "resources", dapr_listen_addresses=HOST,
            dapr_http_port=http, dapr_grpc_port=grpc, dapr_internal_grpc_port=internal, **flags,
        ),
        httpx.Client(base_url=f"http://{HOST}:{http}", timeout=START_S, transport=transport) as client,
    ):  # fmt: skip
        yield Sidecar(client, ports)
