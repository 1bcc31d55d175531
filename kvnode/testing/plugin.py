"""The fixtures and options that `kvclient.testing` gives to pytest.  Nothing starts before a test asks for it."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest

from kvclient.net import credentials
from kvnode.config import Config, local
from kvnode.testing.faults import Faults
from kvnode.testing.real import Cluster, Processes, RealFaults
from kvnode.testing.simulated import Simulator


def pytest_addoption(parser: pytest.Parser) -> None:
    """Let the command line choose the seeds."""
    group = parser.getgroup("kvclient")
    group.addoption("--kv-seed", type=int, metavar="SEED", help="replay simulated scenarios with this seed alone")
    group.addoption("--kv-seeds", type=int, metavar="COUNT", help="run each simulated scenario with so many seeds")


def pytest_configure(config: pytest.Config) -> None:
    """Refuse a count of seeds that would test nothing."""
    count = config.getoption("kv_seeds")
    if count is not None and count < 1:
        raise pytest.UsageError(f"--kv-seeds must be 1 or more, not {count}")


@pytest.fixture(scope="session")
def kv_config() -> Config:
    """Three nodes with the stores of `kvnode up`.  Override it for another number of nodes, other stores or limits."""
    return local(3)


@pytest.fixture(scope="session")
def _kv_processes(kv_config: Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    with closing(Processes(_likeness(kv_config), tmp_path_factory.mktemp("kvnode"))) as processes:
        yield processes


@pytest.fixture
def _kv_anonymous(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the credentials of the developer's own cluster: with them a client insists on TLS, which these lack."""
    for variable in credentials.VARIABLES:
        monkeypatch.delenv(variable, raising=False)


@pytest.fixture
def kv_cluster(_kv_processes: Processes, _kv_anonymous: None) -> Cluster:
    """Real nodes, all serving and with empty stores: `kvclient.connect(kv_cluster.address)`."""
    return _kv_processes.fresh()


@pytest.fixture
def kv_faults(kv_cluster: Cluster, _kv_processes: Processes) -> Faults:
    """Hurts `kv_cluster`: kill, restart, pause, resume, partition, slow, heal.  No fault reaches the next test."""
    return RealFaults(_kv_processes)


@pytest.fixture
def simulated(kv_config: Config, request: pytest.FixtureRequest, _kv_anonymous: None) -> Simulator:
    """Runs a coroutine function against a whole cluster on virtual time: `simulated(scenario, seeds=50)`."""
    seed, count = request.config.getoption("kv_seed"), request.config.getoption("kv_seeds")
    file = os.path.relpath(request.path, request.config.invocation_params.dir)
    command = shlex.join(["pytest", f"{file}::{request.node.nodeid.partition('::')[2]}"])
    return Simulator(_likeness(kv_config), command, range(count or 0) if seed is None else [seed])


def _likeness(config: object) -> Config:
    """Return a cluster like this one without its hosts, directories and users, which may be those of production."""
    if not isinstance(config, Config):
        raise TypeError(f"kv_config must return kvnode.config.load(PATH) or kvnode.config.local(NODES), not {config!r}")
    return replace(local(len(config.nodes)), stores=config.stores, limits=config.limits)
