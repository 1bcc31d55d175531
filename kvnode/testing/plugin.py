"""The pytest fixtures and options of `kvclient.testing`. No cluster starts until a test requests one."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from kvclient.internal import url
from kvclient.net.addressing import credentials
from kvnode.config import Config, local
from kvnode.faults.interface import Faults
from kvnode.testing.real import Cluster, Processes, RealFaults
from kvnode.testing.simulated import URL_VARIABLE, Simulator, simulated_url
from kvnode.util import forkserver
from kvnode.util.system import NODE_PLATFORMS


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that select simulation seeds."""
    group = parser.getgroup("kvclient")
    group.addoption("--kv-seed", type=int, metavar="SEED", help="replay simulated scenarios with only this seed")
    group.addoption("--kv-seeds", type=int, metavar="COUNT", help="run each simulated scenario with this many seeds")


def pytest_configure(config: pytest.Config) -> None:
    """Reject a seed count below 1, which would run nothing."""
    count = config.getoption("kv_seeds")
    if count is not None and count < 1:
        raise pytest.UsageError(f"--kv-seeds must be 1 or more, not {count}")


@pytest.fixture(scope="session")
def kv_config() -> Config:
    """The test cluster's configuration: three nodes with the default stores of `kvnode up`.

    Override this fixture to change the number of nodes, the stores or the limits.
    """
    return local(3)


@pytest.fixture(scope="session")
def _kv_processes(kv_config: Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    if sys.platform == "win32":  # a skip would let a suite pass that has tested nothing
        pytest.fail(f"real nodes need {NODE_PLATFORMS}; on Windows, use the fixture `simulated`", pytrace=False)
    with closing(Processes(_local_copy(kv_config), tmp_path_factory.mktemp("kvnode"))) as processes:
        yield processes


@pytest.fixture
def _kv_anonymous(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the developer's kvnode credentials from the environment for the duration of a test.

    With credentials, the client would require TLS, which the test cluster does not use.
    """
    for variable in credentials.VARIABLES:
        monkeypatch.delenv(variable, raising=False)


@pytest.fixture
def kv_cluster(_kv_processes: Processes, _kv_anonymous: None, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A cluster of real nodes, all serving and with empty stores. During the test, `KVNODE_URL` names it."""
    cluster = _kv_processes.fresh()
    monkeypatch.setattr(url, "replaced_by_test", url.from_environment())
    monkeypatch.setenv(URL_VARIABLE, f"kvnode://{cluster.address}")
    forkserver.pass_on(URL_VARIABLE, *credentials.VARIABLES)
    return cluster


@pytest.fixture
def kv_faults(kv_cluster: Cluster, _kv_processes: Processes) -> Faults:
    """Injects faults into `kv_cluster`: kill, restart, pause, resume, partition, slow. They end with the test."""
    return RealFaults(_kv_processes)


@pytest.fixture
def simulated(
    kv_config: Config, request: pytest.FixtureRequest, _kv_anonymous: None, monkeypatch: pytest.MonkeyPatch
) -> Simulator:
    """Runs an async function against a simulated cluster in virtual time: `simulated(scenario, seeds=50)`."""
    seed = request.config.getoption("kv_seed")
    count = request.config.getoption("kv_seeds")
    file = request.path
    with suppress(ValueError):  # on Windows, no relative path leads to another drive
        file = Path(os.path.relpath(file, request.config.invocation_params.dir))
    command = shlex.join(["pytest", f"{file.as_posix()}::{request.node.nodeid.partition('::')[2]}"])
    config = _local_copy(kv_config)
    if "kv_cluster" not in request.fixturenames:  # the test may also connect before or after its scenario
        monkeypatch.setenv(URL_VARIABLE, simulated_url(config))
    return Simulator(config, command, range(count or 0) if seed is None else [seed])


def _local_copy(config: object) -> Config:
    """Return a local configuration with the node count, stores, limits and storage engine of `config`.

    Hosts, paths and users are not copied, because they may be those of a production cluster.
    """
    if not isinstance(config, Config):
        raise TypeError(f"kv_config must return kvnode.config.load(PATH) or kvnode.config.local(NODES), not {config!r}")
    return replace(
        local(len(config.nodes)),
        stores=config.stores,
        limits=config.limits,
        undeclared_stores=config.undeclared_stores,
        storage_engine=config.storage_engine,
    )
