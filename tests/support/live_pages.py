"""Real clusters whose gateway serves the live page, with a token and with buttons that inject faults."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import httpx
import pytest

from kvnode import config as configuration
from kvnode.local import daemon, plan
from support.real_clusters import RealCluster

TOKEN = "sesame"


@contextmanager
def proxied(directory: Path, nodes: int, *options: str, **changes: Any) -> Iterator[RealCluster]:
    """Run a cluster with the gateway of the application "app". `changes` replace parts of its configuration."""
    config = plan.on_free_ports(configuration.local(nodes, directory / "cluster"))
    config = replace(config, gateway=replace(config.gateway, app_id="app"), **changes)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DAPR_API_TOKEN", TOKEN)
        with daemon.cluster(config, "--proxied", *options, with_gateway=True):
            patch.undo()
            yield RealCluster(config)


def caller(cluster: RealCluster) -> httpx.Client:
    """Return a client of the cluster's gateway that has the token."""
    return httpx.Client(base_url=cluster.config.gateway.url, headers={"dapr-api-token": TOKEN}, timeout=30)


def read_state(http: httpx.Client) -> Any:
    """Return the next state that the gateway sends to a live page."""
    with http.stream("GET", "/live/events") as stream:
        _history, state = islice((line for line in stream.iter_lines() if line.startswith("data:")), 2)
        return json.loads(state.removeprefix("data:"))
