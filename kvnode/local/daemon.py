"""Start a supervisor in the background (`kvnode up --detach`), and stop any supervisor (`kvnode down`)."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvclient.errors import ConfigError
from kvclient.internal import runtime
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import discovery, plan, saved_config, statefile
from kvnode.local.statefile import LocalError
from kvnode.util import files

START_TIMEOUT_S = 90.0
"""Seconds that `start` waits for the supervisor. This exceeds the supervisor's own `START_TIMEOUT_S`."""
STOP_MARGIN_S = 15.0
"""Seconds that `stop` waits in addition to the nodes' drain timeout.

Within this time, the supervisor kills any node that is still running.
"""
LOG_NAME = "supervisor.log"
NO_GATEWAY = "--no-gateway"


def start(config: Config, options: list[str], variables: Mapping[str, str] | None = None) -> dict[str, Any]:
    """Run `kvnode up` with `options` in the background. Return its status once each node is serving or has failed.

    `config` must be the configuration that `options` select, with an absolute data directory. `variables` are added to
    the environment. Raises LocalError with the supervisor's log output if the supervisor exits.
    """
    supervisor, status = _start(config, options, variables)
    supervisor.returncode = 0  # it is meant to outlive this process, so Popen must not warn that it still runs
    return status


def _start(
    config: Config, options: list[str], variables: Mapping[str, str] | None
) -> tuple[subprocess.Popen[bytes], dict[str, Any]]:
    plan.prepare(config, with_gateway=NO_GATEWAY not in options)
    directory = config.data_dir
    log = directory / statefile.LOGS / LOG_NAME
    with files.open_own(log, append=True) as output:
        log_from = output.tell()
        supervisor = subprocess.Popen(
            [sys.executable, "-P", "-m", "kvnode", "up", *options],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=output,
            env={**os.environ, **(variables or {})},
            start_new_session=True,
        )
    try:
        return supervisor, _wait_for_nodes(directory, supervisor, log, log_from)
    except KeyboardInterrupt:  # Ctrl-C does not reach a process in another session
        supervisor.terminate()
        supervisor.wait()
        raise


def _wait_for_nodes(directory: Path, supervisor: subprocess.Popen[bytes], log: Path, log_from: int) -> dict[str, Any]:
    _wait_for_control(directory, supervisor, log, log_from)
    try:
        return statefile.send_request(directory, START_TIMEOUT_S, do="wait")
    except LocalError:
        raise _startup_error(supervisor, log, log_from) from None


def _wait_for_control(directory: Path, supervisor: subprocess.Popen[bytes], log: Path, log_from: int) -> None:
    deadline = runtime.monotonic_s() + START_TIMEOUT_S
    while True:
        state = statefile.load(directory)
        if state is not None and state.pid == supervisor.pid:
            return
        if supervisor.poll() is not None or runtime.monotonic_s() > deadline:
            raise _startup_error(supervisor, log, log_from)
        time.sleep(statefile.POLL_S)


def _startup_error(supervisor: subprocess.Popen[bytes], log: Path, log_from: int) -> LocalError:
    try:
        supervisor.wait(STOP_MARGIN_S)  # it logs the reason and stops the nodes that did start
    except subprocess.TimeoutExpired:
        return LocalError(f"the supervisor (pid {supervisor.pid}) is not responding, see {log}")
    lines = [line.removeprefix("kvnode: ") for line in statefile.tail(log, 20, log_from)]
    return LocalError("\n".join(lines) or f"the supervisor exited with code {supervisor.returncode}, see {log}")


def stop(directory: Path) -> list[str]:
    """Stop the cluster in `directory`, wait for it to exit, and return a list of messages for the user.

    The list is normally empty. If the supervisor has died or cannot be reached, this function signals the processes
    itself, and adds a message for each that it has to kill. Raises LocalError if nothing is running in `directory`.
    """
    grace_s = _drain_timeout_s(directory) + STOP_MARGIN_S
    try:
        statefile.send_request(directory, grace_s, do="down")
    except LocalError:
        if supervisor := statefile.lock_holder(directory):
            killed = statefile.stop_orphans((supervisor,), grace_s)
            return killed + statefile.stop_orphans(_orphans(directory), grace_s)
        if statefile.is_supervised(directory) or not (orphans := _orphans(directory)):
            raise
        return statefile.stop_orphans(orphans, grace_s)
    deadline = runtime.monotonic_s() + grace_s
    while statefile.is_supervised(directory):
        if runtime.monotonic_s() > deadline:
            raise LocalError(f"the supervisor of {directory} did not stop in {grace_s:g} s")
        time.sleep(statefile.POLL_S)
    return []


def _orphans(directory: Path) -> tuple[statefile.NodeState, ...]:
    with suppress(LocalError):
        if (state := statefile.load_trusted(directory)) and (recorded := state.orphans()):
            return recorded
    return tuple(discovery.clusters().get(directory.resolve(), ()))


def _drain_timeout_s(directory: Path) -> float:
    try:
        return configuration.load(directory / statefile.CONFIG_FILE).limits.drain_timeout_s
    except ConfigError:
        return configuration.Limits().drain_timeout_s


@contextmanager
def cluster(
    config: Config, *options: str, with_gateway: bool = False, variables: Mapping[str, str] | None = None
) -> Iterator[statefile.State]:
    """Run a cluster under a separate supervisor process until the block ends or this process dies.

    This is meant for scripts and tests. `options` are extra options for `kvnode up`. Raises LocalError, with the nodes'
    log tails, unless every node starts serving.
    """
    directory = config.data_dir.absolute()
    config = replace(config, data_dir=directory)
    plan.prepare(config, with_gateway=with_gateway)
    saved_config.save(directory, config)
    ours = ["--data-dir", str(directory), "--owner", str(os.getpid()), *([] if with_gateway else [NO_GATEWAY])]
    supervisor, reply = _start(config, [*ours, *options], variables)
    try:
        idle = [child.id for child in statefile.parse_children(reply) if child.state != "serving"]
        if idle:
            tails = "".join(reply["last_words"].get(name, "") for name in idle)
            raise LocalError(f"{', '.join(idle)} did not start serving{tails}")
        if with_gateway and reply["gateway"] is None:
            raise LocalError(f"the gateway was not started: {config.missing_api_token()}")
        yield statefile.running(directory)
    finally:
        if statefile.is_supervised(directory):
            stop(directory)
        with suppress(subprocess.TimeoutExpired):  # it releases the directory shortly before it exits
            supervisor.wait(STOP_MARGIN_S)
