"""Fixtures for real clusters: supervised node processes on free ports, in a temporary directory."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kvnode import config as configuration
from kvnode import is_compiled
from kvnode.config import Config
from kvnode.config.security import SecurityConfig, UserConfig
from kvnode.local import daemon, plan, statefile

ROOT = Path(__file__).parents[2]
PROGRAM = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)
from kvnode.tools.cli import main
main()
"""


class RealCluster:
    """A running cluster, with helpers to run CLI commands against it."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.directory = config.data_dir

    @property
    def addresses(self) -> list[str]:
        """Every node's address, for `kvclient.connect`."""
        return [node.address for node in self.config.nodes]

    def node(self, name: str) -> statefile.NodeState:
        """Return the supervisor's state of a node."""
        return next(node for node in statefile.running(self.directory).nodes if node.id == name)

    def kvnode(self, *arguments: str, stdin: bytes = b"", cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
        """Run a command against this cluster."""
        return kvnode(*arguments, "--data-dir", str(self.directory), stdin=stdin, cwd=cwd)

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start a command against this cluster without waiting for it.

        The child installs its own SIGINT handler, so that Ctrl-C works even if a shell runs the tests in the background
        with SIGINT ignored. A `preexec_fn` would fork this process while threads of other tests are running.
        """
        command = [sys.executable, "-c", PROGRAM, *arguments, "--data-dir", str(self.directory)]
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def control(self, what: str, node: str) -> None:
        """Have the supervisor kill, pause, resume or restart a node, and wait until it is done."""
        statefile.send_request(self.directory, 60, do=what, node=node)


def confirmed(words: Sequence[str]) -> list[str]:
    """Add --yes to a command that changes the cluster's ring or settings, as an operator who agrees would."""
    return [*words, "--yes"] if words[0] in ("join", "leave", "replace", "abort", "apply") else list(words)


def kvnode(*arguments: str, stdin: bytes = b"", cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run a kvnode command to completion. Its output is decoded as UTF-8, with invalid bytes as surrogates."""
    done = subprocess.run(
        [sys.executable, "-m", "kvnode", *arguments],
        input=stdin,
        capture_output=True,
        timeout=120,
        cwd=cwd,
        check=False,
    )
    texts = (stream.decode("utf-8", "surrogateescape") for stream in (done.stdout, done.stderr))
    return subprocess.CompletedProcess(done.args, done.returncode, *texts)


ALL_PORTS = plan.FREE_PORTS
"""The undivided range. `own_packages` runs once for each module that imports it."""


@pytest.fixture(scope="session", autouse=True)
def own_packages() -> Iterator[None]:
    """Put this checkout on the PYTHONPATH of child processes, and give each pytest-xdist worker its own ports."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(plan, "FREE_PORTS", ALL_PORTS[worker % workers :: workers])
        if not is_compiled():  # otherwise the children must run the installed wheel too
            patch.setenv("PYTHONPATH", os.pathsep.join((str(ROOT), str(ROOT / "client"))), prepend=os.pathsep)
        yield


@contextmanager
def run_cluster(
    directory: Path,
    nodes: int = 3,
    store: dict[str, Any] | None = None,
    users: dict[str, UserConfig] | None = None,
    *,
    proxied: bool = False,
    **limits: Any,
) -> Iterator[RealCluster]:
    """Run a cluster for the duration of the block.

    `store` overrides settings of every store, and `limits` those of [limits]. If `users` is given, only they have
    access.
    """
    config = configuration.local(nodes, directory)
    stores = {name: replace(settings, **(store or {})) for name, settings in config.stores.items()}
    config = replace(config, stores=stores, limits=replace(config.limits, **limits))
    config = plan.on_free_ports(config)
    if users is not None:
        config = replace(config, security=SecurityConfig(clients="users"), users=users)
    with daemon.cluster(config, *(["--proxied"] if proxied else [])):
        yield RealCluster(config)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[RealCluster]:
    """A three-node cluster for one test, which may kill, pause and restart its nodes."""
    with run_cluster(tmp_path / "cluster") as running:
        yield running


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    """A three-node cluster shared by a module's tests, which must leave all nodes running and use distinct keys."""
    with run_cluster(tmp_path_factory.mktemp("shared") / "cluster") as running:
        yield running


@pytest.fixture
def new_cluster(tmp_path: Path) -> Callable[..., AbstractContextManager[RealCluster]]:
    """A factory for clusters with custom settings: `with new_cluster("name", nodes=5) as cluster`."""

    def start(name: str, **settings: Any) -> AbstractContextManager[RealCluster]:
        return run_cluster(tmp_path / name, **settings)

    return start


@pytest.fixture
def command() -> Callable[..., subprocess.CompletedProcess[str]]:
    """The `kvnode` function, for commands that select their own cluster."""
    return kvnode
