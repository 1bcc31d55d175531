"""Fixtures for the Dapr integration tests: a real cluster and a gateway, connected over real sockets."""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path

import pytest
from support.gateways import Gateway, Http, make_settings, run_gateway
from support.real_clusters import RealCluster, cluster, own_packages, run_cluster

from kvnode.config import Config, GatewayConfig, local
from kvnode.dapr.settings import GatewaySettings
from kvnode.server.security import certificates

__all__ = ["cluster", "own_packages"]


@pytest.fixture(scope="module")
def real_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    """A three-node cluster shared by the tests of a module. Each test uses its own keys.

    A cluster for the session would idle in each worker until the last test, at a few percent of a core.
    """
    with run_cluster(tmp_path_factory.mktemp("dapr") / "cluster") as running:
        yield running


@pytest.fixture(scope="module")
def settings(real_cluster: RealCluster) -> GatewaySettings:
    """The settings of the shared gateway, from which tests can derive their own."""
    return make_settings(real_cluster)


@pytest.fixture(scope="module")
def gateway(settings: GatewaySettings) -> Iterator[Gateway]:
    """A gateway shared by the tests of a module."""
    with run_gateway(settings) as running:
        yield running


@pytest.fixture(scope="module")
def new_gateway(settings: GatewaySettings) -> Callable[..., AbstractContextManager[Gateway]]:
    """A factory for gateways with modified settings: `with new_gateway(token="x") as gateway`."""
    return lambda **changes: run_gateway(replace(settings, **changes))


@pytest.fixture(scope="module")
def http(gateway: Gateway) -> Iterator[Http]:
    """A client of the shared gateway."""
    with Http(gateway) as client:
        yield client


@pytest.fixture
def certified(tmp_path: Path) -> Config:
    """A configuration with a gateway certificate, for use as `new_gateway(tls=certified.gateway_pair)`."""
    config = replace(local(1, tmp_path), gateway=GatewayConfig(tls="on", allowed_hosts=("shop.example:443",)))
    certificates.make(config)
    return config


@pytest.fixture
def key() -> str:
    """A key that no other test uses."""
    return uuid.uuid4().hex


@pytest.fixture
def no_logged_errors(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fail the test if the gateway logs an error or an exception during it."""
    yield
    assert [record for record in caplog.records if record.levelno >= logging.ERROR or record.exc_info] == []
