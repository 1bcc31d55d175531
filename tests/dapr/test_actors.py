"""Dapr actors and workflows, configured as in docs/how-to/use-dapr.md, on a cluster whose nodes fail.

Skipped unless Dapr's runtime is on the PATH.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import httpx
import pytest
from support.dapr_sidecars import needs, run_actor_services, run_component, run_sidecar
from support.real_clusters import ROOT, RealCluster

pytestmark = needs("daprd", "placement", "scheduler")

SECTION = (ROOT / "docs/how-to/use-dapr.md").read_text().partition("\n## Actors and workflows\n")[2]
SHOPS = 50

App = tuple[httpx.Client, IO[str]]
"""An HTTP client of the app's sidecar, and the app's standard output."""


@pytest.fixture
def run_app(cluster: RealCluster, short_path: Path) -> Iterator[Callable[..., Any]]:
    """A factory that runs a program from docs/examples with its own sidecar, and kills both when the block ends."""
    [file] = re.findall(r"^```yaml\n(.*?)^```", SECTION, re.MULTILINE | re.DOTALL)
    with run_component(short_path, cluster, file), run_actor_services(short_path) as services:

        @contextmanager
        def run(program: str, *arguments: str, has_port: bool = False) -> Iterator[App]:
            command = [sys.executable, str(ROOT / "docs/examples" / program), *arguments]
            with run_sidecar(short_path, "example", has_port=has_port, **services) as sidecar:
                environment = os.environ | sidecar.environment
                with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as app:
                    assert app.stdout is not None
                    try:
                        yield sidecar.http, app.stdout
                    finally:
                        app.kill()

        yield run


def lose_the_quorum(cluster: RealCluster, sidecar: httpx.Client) -> None:
    """Kill one node permanently, and pause another until saves through the sidecar have failed.

    Two saves must fail, so that a save that the app started slightly later has failed too.
    """
    cluster.control("kill", "n3")
    cluster.control("pause", "n2")
    saves = [{"operation": "upsert", "request": {"key": key, "value": 1}} for key in "ab"]
    for _ in range(2):
        assert sidecar.post("/v1.0/state/statestore/transaction", json={"operations": saves}).is_server_error
    cluster.control("resume", "n2")


@pytest.mark.parametrize("host_dies", [False, True], ids=["host survives", "host dies"])
def test_a_workflow_completes_while_nodes_fail(
    run_app: Callable[..., Any], cluster: RealCluster, host_dies: bool
) -> None:
    program = "workflow_with_dapr.py"
    with run_app(program, "monday") as (sidecar, stdout):
        assert all(stdout.readline().endswith("responded\n") for _ in range(10))
        lose_the_quorum(cluster, sidecar)
        if not host_dies:
            *_, result = stdout
    if host_dies:
        with run_app(program, "monday") as (_, stdout):
            *_, result = stdout
    name, status, output = result.split(maxsplit=2)
    assert (name, status) == ("monday", "COMPLETED")
    assert ast.literal_eval(output) == [shop * shop for shop in range(SHOPS)]


def test_an_actor_counts_each_coin_once_while_nodes_and_its_host_fail(
    run_app: Callable[..., Any], cluster: RealCluster
) -> None:
    def call(sidecar: httpx.Client, method: str, **data: int) -> httpx.Response:
        return sidecar.put(f"/v1.0/actors/ParkingMeter/harbour/method/{method}", json=data)

    def pay(sidecar: httpx.Client, coins: range) -> None:
        for coin in coins:
            # A retry is safe: the coin's number deduplicates it.
            while not call(sidecar, "pay", number=coin, minutes=1).is_success:
                pass

    with run_app("actor_with_dapr.py", has_port=True) as (sidecar, stdout):
        pay(sidecar, range(1, 6))
        assert stdout.readline().startswith("harbour ")  # Printed by the timer.
        lose_the_quorum(cluster, sidecar)
        pay(sidecar, range(6, 11))
    with run_app("actor_with_dapr.py", has_port=True) as (sidecar, stdout):
        pay(sidecar, range(11, 16))
        assert stdout.readline().startswith("harbour ")
        while (meter := call(sidecar, "read").json())["used"] < 15:  # Advanced by the reminder.
            pass
    assert meter == {"coins": 15, "paid": 15, "used": 15}
