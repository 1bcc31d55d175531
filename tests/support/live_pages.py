"""Real clusters whose gateway serves the live page, with a token and with buttons that inject faults."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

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
