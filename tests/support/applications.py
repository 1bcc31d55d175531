"""Helpers that run real applications on a cluster: gunicorn, background load, and the loss of each node."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NoReturn

import pytest

import kvclient.sync
from kvnode.local.plan import free_ports
from support.real_clusters import ROOT, RealCluster

APPS = ROOT / "tests" / "integrations" / "apps"
WAIT_S = 90.0


def unavailable(reason: str) -> NoReturn:
    """Skip the test, or fail it in CI, where a skip would hide that a backend is untested."""
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason)


def require(*modules: str) -> None:
    for module in modules:
        if find_spec(module) is None:
            unavailable(f"{module} is not installed: pip install -r .ci/requirements.lock")


def url_of(cluster: RealCluster) -> str:
    return f"kvnode://{','.join(cluster.addresses)}"


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline_s, f"timed out waiting for {what}"
        time.sleep(0.02)


def restart(cluster: RealCluster, node: str) -> None:
    """Restart a node, and wait until all nodes serve and are connected, so that another one may fail."""
    cluster.control("restart", node)
    with kvclient.sync.connect(cluster.addresses) as kv:

        def is_whole() -> bool:
            nodes = kv.status().values()
            return all(each.get("state") == "serving" and set(each["peers"].values()) == {"up"} for each in nodes)

        wait_until(is_whole, f"{node} to rejoin")


@contextmanager
def run_module(*arguments: str, cwd: Path, environment: dict[str, str], **options: Any) -> Iterator[None]:
    """Run `python -m` for the duration of the block, and then kill it with its workers. pytest captures its output."""
    command = [sys.executable, "-m", *arguments]
    with subprocess.Popen(command, cwd=cwd, env=os.environ | environment, start_new_session=True, **options) as process:
        try:
            yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def redis_server(directory: Path, *options: str, port_option: str = "--port") -> Iterator[int]:
    """Run a Redis server in `directory` for the duration of the block, and yield its port."""
    require("redis")
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not on PATH; on Debian, install the package redis-server")
    (port,) = free_ports(1)
    log = directory / f"redis-{port}.log"
    command = ["redis-server", "--bind", "127.0.0.1", port_option, str(port), "--save", "", "--logfile", log, *options]
    with subprocess.Popen(command, cwd=directory) as server:
        try:
            wait_until(
                lambda: server.poll() or (log.exists() and "eady to accept" in log.read_text()), "Redis to start"
            )
            assert server.poll() is None, log.read_text()
            yield port
        finally:
            server.kill()


@contextmanager
def gunicorn(directory: Path, *arguments: str, **environment: str) -> Iterator[str]:
    """Serve an application with three preloaded workers, and yield its URL. Requests wait until it has started."""
    with socket.create_server(("127.0.0.1", free_ports(1)[0])) as listener:
        options = ("--bind", f"fd://{listener.fileno()}", "--workers", "3", "--preload", "--no-control-socket")
        with run_module(
            "gunicorn", *options, *arguments, cwd=directory, environment=environment, pass_fds=[listener.fileno()]
        ):
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            listener.close()  # so that requests fail at once if gunicorn exits
            yield url


class Load:
    """Repeats each step in a thread of its own while the block runs. A step that raises fails the test."""

    def __init__(self, *steps: Callable[[], None]) -> None:
        self._stop = threading.Event()
        self._rounds = [0] * len(steps)
        self._threads = ThreadPoolExecutor(len(steps))
        self._running = [self._threads.submit(self._repeat, *each) for each in enumerate(steps)]

    def _repeat(self, index: int, step: Callable[[], None]) -> None:
        while not self._stop.is_set():
            step()
            self._rounds[index] += 1

    def _check(self) -> None:
        for thread in self._running:
            if thread.done():
                thread.result()

    def advance(self, rounds: int) -> None:
        """Wait until every step has run `rounds` more times."""
        goals = [done + rounds for done in self._rounds]

        def has_advanced() -> bool:
            self._check()
            return all(done >= goal for done, goal in zip(self._rounds, goals, strict=True))

        wait_until(has_advanced, "the load to advance")

    def __enter__(self) -> Load:
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._threads.shutdown()
        self._check()
