"""`kvnode.LocalCluster`: a cluster that runs for the duration of a script or a notebook.

It is the cluster of `kvnode up` without the gateway: real node processes under a supervisor, which stops them if the
Python process that started it dies.
"""

from __future__ import annotations

import os
import tempfile
from contextlib import ExitStack
from pathlib import Path

from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import daemon, plan, saved_config, statefile
from kvnode.local.statefile import LocalError


class LocalCluster:
    """A context manager that runs a kvnode cluster on this machine and yields its URL.

    For example: `with kvnode.LocalCluster() as url, kvclient.sync.connect(url) as kv`. Where a `with` block is
    inconvenient, as in a notebook, call `start` and `stop`. The nodes listen on free ports of 127.0.0.1, without
    authentication.

    Args:
        nodes: The number of nodes. With three or more, every key has three replicas.
        directory: Where the data and the logs are kept. A later cluster in the same directory has the same data and
            URL. None uses a temporary directory, which is deleted when the cluster stops.
    """

    def __init__(self, nodes: int = 1, directory: str | os.PathLike[str] | None = None) -> None:
        self._nodes = nodes
        self._given = None if directory is None else Path(directory).absolute()
        self._running: ExitStack | None = None
        self.url: str = ""
        """The URL to pass to `kvclient.connect`, once the cluster has started."""
        self.directory: Path | None = self._given
        """The data directory to pass to `kvnode --data-dir`, once the cluster has started."""

    def start(self) -> str:
        """Start the nodes, wait until all are serving, and return the cluster's URL.

        Raises:
            ConfigError: `nodes` is out of range.
            LocalError: A node did not start, or the directory is in use or holds a different cluster.
        """
        if self._running is not None:
            raise LocalError("this cluster is already running: stop it first, or use its `url`")
        with ExitStack() as stack:
            directory = self._given or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvnode-")))
            config = self._config(directory)
            stack.enter_context(daemon.cluster(config))
            self._running = stack.pop_all()
        self.directory, self.url = directory, "kvnode://" + ",".join(node.address for node in config.nodes)
        return self.url

    def _config(self, directory: Path) -> Config:
        saved = directory / statefile.CONFIG_FILE
        if not saved.exists():
            return plan.on_free_ports(configuration.local(self._nodes, directory))
        if not saved_config.is_saved_copy(saved):
            raise LocalError(
                f"{saved} would be overwritten: use an empty directory, or that of an earlier LocalCluster"
            )
        config = configuration.load(saved)
        if len(config.nodes) != self._nodes:
            raise LocalError(
                f"{directory} holds a cluster of a different size: pass nodes={len(config.nodes)}, or another directory"
            )
        return config

    def stop(self) -> None:
        """Stop the nodes. Calling it again has no effect."""
        running, self._running = self._running, None
        if running is not None:
            running.close()

    def __enter__(self) -> str:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()
