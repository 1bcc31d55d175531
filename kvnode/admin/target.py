"""Which cluster a command means: `--address`, `--config`, `--data-dir`, or what is found in the current directory.  And
as whom it comes, if that cluster asks.

Decides: the order of these, that two which contradict each other are refused, and that the cluster that runs on a data
directory is described by the configuration that it was started with (`up --nodes 5` adds nodes that no file names).
Leaves to others: connecting.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from kvclient.errors import InvalidRequest
from kvclient.net.addresses import Address, parse_seeds
from kvclient.net.credentials import VARIABLES
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.local import plan, statefile
from kvnode.local.statefile import LocalError

ADMIN = "admin"
"""As whom commands come; `kvnode certs` makes a certificate for every user of the cluster file."""


@dataclass(frozen=True, slots=True)
class Target:
    """A cluster: its addresses, and its name and nodes' names as far as they are known."""

    addresses: tuple[Address, ...]
    names: tuple[str, ...]
    cluster: str = ""
    data_dir: Path | None = None
    config: Config | None = None
    """What the cluster file says, if the cluster was found in one."""

    @property
    def address_texts(self) -> tuple[str, ...]:
        """The addresses as people write them."""
        return tuple(map(str, self.addresses))


def find(addresses: tuple[str, ...] = (), config: Path | None = None, data_dir: Path | None = None) -> Target:
    """Return the cluster that these options name.  Raises InvalidRequest, ConfigError or LocalError."""
    if addresses:
        if config is not None or data_dir is not None:
            other = "--config" if config is not None else "--data-dir"
            raise InvalidRequest(f"--address and {other} both select a cluster; use only one of them")
        seeds = parse_seeds(addresses).addresses
        return Target(seeds, tuple(str(seed) for seed in seeds))
    found = from_file(find_config(config, data_dir))
    if found.config is not None:
        use_credentials(found.config, ADMIN)
    return found


def use_credentials(config: Config, user: str) -> None:
    """Let this process use a cluster as a user, by the certificate that lies beside the nodes', unless its environment
    says as whom."""
    if config.security.clients != "users":
        return
    os.environ.setdefault(VARIABLES[0], str(config.ca))
    cert, key = config.pair(user)
    if cert.exists() and not any(name in os.environ for name in VARIABLES[1:]):
        os.environ |= {VARIABLES[1]: str(cert), VARIABLES[2]: str(key)}


def find_config(config: Path | None, data_dir: Path | None) -> Path:
    """Return the configuration file that counts.  Raises LocalError if there is none, InvalidRequest for two."""
    _check_one_cluster(config, data_dir)
    if data_dir is not None:
        path = data_dir / statefile.CONFIG_FILE
        if not path.exists():
            raise LocalError(
                f"no cluster has been started in {data_dir}; start one with `kvnode up`, or pass --address"
            )
        return path
    path = config or plan.DEFAULT_CONFIG
    if config is None and not path.exists():
        path = plan.DEFAULT_DATA_DIR / statefile.CONFIG_FILE
        if not path.exists():
            raise LocalError("no cluster found; pass --config or --address, or start one here with `kvnode up`")
    return _effective(path)


def _check_one_cluster(config: Path | None, data_dir: Path | None) -> None:
    """Raise InvalidRequest if a file and a data directory name different clusters; `up` may have joined the two."""
    if config is None or data_dir is None or not (data_dir / statefile.CONFIG_FILE).exists():
        return
    configured, started = from_file(config), from_file(data_dir / statefile.CONFIG_FILE)
    nodes = dict(zip(configured.names, configured.addresses, strict=True))
    shared = [
        nodes[name] == address for name, address in zip(started.names, started.addresses, strict=True) if name in nodes
    ]
    if configured.cluster != started.cluster or not shared or not all(shared):
        raise InvalidRequest(
            f"--config {config} and --data-dir {data_dir} refer to different clusters; use only one of them"
        )


def _effective(path: Path) -> Path:
    """Return what the cluster that runs on this configuration's data directory was started with, if one runs there."""
    directory = configuration.load(path).data_dir
    effective = directory / statefile.CONFIG_FILE
    return effective if statefile.is_supervised(directory) and effective.exists() else path


def from_file(path: Path) -> Target:
    """Return the cluster that a configuration file describes.  Raises ConfigError."""
    config = configuration.load(path)
    addresses = tuple(Address(node.host, node.port) for node in config.nodes)
    return Target(addresses, tuple(node.id for node in config.nodes), config.cluster_name, config.data_dir, config)


def find_directory(config: Path | None, data_dir: Path | None) -> Path:
    """Return the data directory of the local cluster that these options name.  Raises ConfigError, InvalidRequest."""
    _check_one_cluster(config, data_dir)
    if data_dir is not None:
        return data_dir.absolute()
    if config is None and plan.DEFAULT_CONFIG.exists():
        plan.check_file_owner(plan.DEFAULT_CONFIG)
    path = config or (plan.DEFAULT_CONFIG if plan.DEFAULT_CONFIG.exists() else None)
    return (configuration.load(path).data_dir if path else plan.DEFAULT_DATA_DIR).absolute()
