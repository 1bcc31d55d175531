"""The gateway through which a program in any language uses the temporary cluster.

It inherits the recording like any process of the program, so its calls are recorded and get faults.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from kvclient import ConfigError
from kvnode import config as configuration
from kvnode.dapr import listen
from kvnode.local import daemon, statefile
from kvnode.tools.chaos.program import POLL_S, Program
from kvnode.util import logs

HOST: Final = "127.0.0.1"
_HOST_VARIABLES: Final = ("DAPR_RUNTIME_HOST", "DAPR_HOST")


def _variables(http_port: int, grpc_port: int) -> dict[str, str]:
    return {
        "DAPR_HTTP_PORT": str(http_port),
        "DAPR_GRPC_PORT": str(grpc_port),
        "DAPR_HTTP_ENDPOINT": f"http://{HOST}:{http_port}",
        "DAPR_GRPC_ENDPOINT": f"http://{HOST}:{grpc_port}",  # the .NET SDK requires the scheme
        **{name: HOST for name in _HOST_VARIABLES if name in os.environ},
    }


def variables_in_use() -> list[str]:
    """Return the environment variables that already lead to a sidecar."""
    return [name for name in _variables(0, 0) if os.environ.get(name)]


def require_free(http_port: int) -> None:
    """Raise ConfigError if the port is taken, because the program's calls would reach whatever listens there."""
    try:
        listen.check(HOST, http_port, "--http-port")
    except listen.AddressError as error:
        raise ConfigError(str(error)) from error


@contextmanager
def running(directory: Path, http_port: int | None, cluster_file: Path | None) -> Iterator[dict[str, str]]:
    """Run a gateway for the cluster in `directory`, and yield Dapr's variables for it. Raises LocalError."""
    saved = directory / statefile.CONFIG_FILE
    free_ports = configuration.load(saved).gateway
    http_port = http_port or free_ports.http_port
    command = [sys.executable, "-P", "-m", "kvnode", "gateway", f"--config={saved}", f"--http-port={http_port}"]
    command.append("--ignore-shutdown")  # a job may stop its sidecar, but its next run needs this one
    if cluster_file is not None:
        given = configuration.load(cluster_file).gateway
        options = {"--app-id": given.app_id, "--resources-path": given.resources_path}
        command += [f"{option}={value}" for option, value in options.items() if value]
    with tempfile.NamedTemporaryFile(dir=directory) as log:
        gateway = Program(command, os.environ, umask=-1, stdout=log.fileno(), stderr=log.fileno())
        try:
            _wait_until_serving(gateway, Path(log.name))
            yield _variables(http_port, free_ports.grpc_port)
        finally:
            gateway.stop()


def _wait_until_serving(gateway: Program, log: Path) -> None:
    until_s = time.monotonic() + daemon.START_TIMEOUT_S
    while logs.readiness_line("gateway", logs.SERVES, "") not in log.read_text(errors="replace"):
        if gateway.exit_code() is not None or time.monotonic() > until_s:
            last_line = log.read_text(errors="replace").strip().rpartition("\n")[2].removeprefix("kvnode: ")
            raise statefile.LocalError(f"the gateway did not start: {last_line or 'it has logged nothing'}")
        time.sleep(POLL_S)
