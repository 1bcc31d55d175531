"""Determine which cluster a command addresses, and which credentials it uses.

The cluster comes from `--address`, `--config`, `--data-dir`, KVNODE_URL or the current directory, in this order.
Conflicting options are rejected. For a running local cluster, commands use the configuration from its start, because
`up --nodes 5` can add nodes that the user's own file does not list.

If an address or a URL names the cluster that runs for the current directory, commands also get its files and its
supervisor, but not its administrator's certificate.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from kvclient import ConfigError, InvalidRequest
from kvclient.internal import Address, Url, from_environment, is_url, parse_seeds, parse_url
from kvclient.net.addressing import credentials
from kvclient.net.addressing.credentials import VARIABLES
from kvnode import config as configuration
from kvnode.config import Config
from kvnode.config.cluster import canonical_address, parent_hint
from kvnode.local import discovery, plan, saved_config, statefile
from kvnode.local.statefile import LocalError
from kvnode.tools.admin import output

_CA_VARIABLE = VARIABLES[0]
_IDENTITY_VARIABLES = VARIABLES[1:]
"""The environment variables that say who a client is: its certificate, its key, its token and its token file."""

ADMIN = "admin"
"""The name of the default user for commands. It applies unless the environment already holds credentials.

This user normally has a certificate, because `kvnode certs` creates one for every user in the cluster file.
"""


@dataclass(frozen=True, slots=True)
class Target:
    """The addresses of a cluster's nodes, with the cluster name and node names where known."""

    addresses: tuple[Address, ...]
    names: tuple[str, ...]
    cluster: str = ""
    data_dir: Path | None = None
    config: Config | None = None
    """The parsed cluster file, if the cluster was found through one or runs for the current directory."""
    options: Mapping[str, Any] = field(default_factory=dict, compare=False)
    """Keyword arguments for `kvclient.connect` that were given in the cluster's URL, except for credentials."""
    source: Path | None = None
    """The path of the cluster file that the user edits, if the cluster runs on a copy made by `kvnode up`.

    `config` then holds the content of the copy.
    """
    file: Path | None = None
    """The path from which `config` was read."""
    is_recognized: bool = False
    """Whether an address or a URL has selected the cluster that runs for the current directory."""

    @property
    def address_texts(self) -> tuple[str, ...]:
        """The addresses as "host:port" strings."""
        return tuple(map(str, self.addresses))

    def with_all_nodes(self) -> Target:
        """Return the target with the names of the nodes in `config`, and their addresses after the selected ones."""
        if self.config is None:
            return self
        listed = {canonical_address(node.host, node.port): node for node in self.config.nodes}
        names = {}
        for address in self.addresses:
            node = listed.pop(canonical_address(*address), None)
            names[address] = node.id if node else str(address)
        names |= {Address(node.host, node.port): node.id for node in listed.values()}
        return replace(self, addresses=tuple(names), names=tuple(names.values()))

    def starting_at(self, index: int) -> Target:
        """Return the target with the nodes before `index` moved to the end, so that they are asked last."""
        addresses = self.addresses[index:] + self.addresses[:index]
        names = self.names[index:] + self.names[:index]
        return replace(self, addresses=addresses, names=names)

    def describe(self, name: str) -> str:
        """Return the words that identify the cluster in a question, given the `name` that its nodes report."""
        return f"cluster {name!r} at {self.addresses[0]}"


def find(addresses: tuple[str, ...] = (), config: Path | None = None, data_dir: Path | None = None) -> Target:
    """Return the cluster that these options select. Raises InvalidRequest, ConfigError or LocalError."""
    if addresses and (config is not None or data_dir is not None):
        other = "--config" if config is not None else "--data-dir"
        raise InvalidRequest(f"--address and {other} both select a cluster; use only one of them")
    if (url := selected_url(addresses, config, data_dir)) is not None:
        return _with_own_files(_from_url(url))
    if addresses:
        seeds = parse_seeds([each for listed in addresses for each in listed.split(",")]).addresses
        return _with_own_files(Target(seeds, tuple(str(seed) for seed in seeds)))
    path = find_config(config, data_dir)
    found = from_file(path)
    if found.config is not None:
        _check_ports_are_own(found.config, config, data_dir)
        use_credentials(found.config, ADMIN)
    source = config or (None if data_dir else plan.DEFAULT_CONFIG)
    is_derived = source is not None and source != path and source.is_file() and statefile.is_supervised(path.parent)
    return replace(found, source=source) if is_derived else found


def folder_config() -> Config | None:
    """Return the configuration of the cluster that runs for the current directory, if there is one."""
    with suppress(ConfigError, LocalError, OSError):  # a broken file here must not keep a command from another cluster
        directory = find_directory(config=None, data_dir=None)
        if statefile.is_supervised(directory):
            return saved_config.load(directory / statefile.CONFIG_FILE)
    return None


def _with_own_files(given: Target) -> Target:
    """Return `given` with the files of the current directory's running cluster, if it names that cluster."""
    own = folder_config()
    if own is None or given.cluster not in ("", own.cluster_name):
        return given
    listed = {canonical_address(node.host, node.port) for node in own.nodes}
    others = [address for address in given.addresses if canonical_address(*address) not in listed]
    # A URL may still list a local node that has left.
    if len(others) == len(given.addresses) or not all(configuration.is_loopback(each.host) for each in others):
        return given
    source = plan.DEFAULT_CONFIG if plan.DEFAULT_CONFIG.is_file() else None
    file = own.data_dir / statefile.CONFIG_FILE
    return replace(given, data_dir=own.data_dir, config=own, source=source, file=file, is_recognized=True)


def variable_elsewhere(config: Config | None) -> str:
    """Return words such as "points to db1:7401" if KVNODE_URL is set and names no node of `config`, or else ""."""
    try:
        url = selected_url(addresses=(), config=None, data_dir=None)
    except InvalidRequest:
        return "is not a valid URL"
    listed = {canonical_address(node.host, node.port) for node in config.nodes} if config else set()
    if url is None or any(canonical_address(*address) in listed for address in url.addresses):
        return ""
    return f"points to {url.addresses[0]}"


def load_config(config: Path | None, data_dir: Path | None) -> Config:
    """Return the selected cluster's configuration, for a server that is its client. Raises as `find` does."""
    loaded = _load(find_config(config, data_dir))
    _check_ports_are_own(loaded, config, data_dir)
    return loaded


def _check_ports_are_own(loaded: Config, config: Path | None, data_dir: Path | None) -> None:
    """Raise LocalError if another folder's local cluster has the addresses of the selected cluster, `loaded`.

    A file without data of its own may be meant to describe that cluster. It gets only a warning, unless it was found
    implicitly and the cluster is known to come from another folder.
    """
    own = loaded.data_dir.resolve()
    if statefile.is_supervised(own):
        return
    other = discovery.listening_on({(node.host, node.port) for node in loaded.nodes})
    if other is None or other == own:
        return
    file = plan.origin(config)
    origin = discovery.origin(other)
    if data_dir is None and origin == file:
        return
    fact = f"the cluster in {own} is not running, and the cluster in {other} has its ports"
    if (own / statefile.CONFIG_FILE).exists() or (config is None and origin and origin.parent != file.parent):
        raise LocalError(
            f"{fact}; stop that with {statefile.down_command(other)}, or use it with"
            f" --data-dir {shlex.quote(str(other))}"
        )
    output.notice(f"warning: {fact}; this command uses the latter")


def selected_url(addresses: tuple[str, ...], config: Path | None, data_dir: Path | None) -> Url | None:
    """Return the cluster URL that the user gave, or None if there is none. Raises InvalidRequest if it is malformed.

    The URL is the only --address value, or the variable KVNODE_URL if none of the three options is given.
    """
    if len(addresses) == 1 and is_url(addresses[0]):
        return parse_url(addresses[0])
    if addresses or config is not None or data_dir is not None or not (text := from_environment()):
        return None
    try:
        return parse_url(text)
    except InvalidRequest as error:
        raise InvalidRequest(f"KVNODE_URL: {error}") from None


def _from_url(url: Url) -> Target:
    """Return the cluster that `url` describes, and move the URL's credentials into environment variables.

    Every connection of this process reads its credentials from those variables.
    """
    options = dict(url.options)
    if options.keys() & {"cert", "key", "token"}:  # the URL's identity replaces that of the environment
        for name in _IDENTITY_VARIABLES:
            os.environ.pop(name, None)
    for option, name in zip(("ca", "cert", "key", "token"), VARIABLES, strict=False):
        if option in options:
            os.environ[name] = options.pop(option)
    if url.seeds.ca:
        os.environ.setdefault(_CA_VARIABLE, url.seeds.ca)
    cluster = options.pop("cluster", url.seeds.cluster)
    return Target(url.addresses, tuple(map(str, url.addresses)), cluster, options=options)


def use_credentials(config: Config, user: str) -> None:
    """Set the credential environment variables to `user`'s certificate, unless they already specify an identity."""
    if config.security.clients != "users":
        return
    os.environ.setdefault(_CA_VARIABLE, str(config.ca))
    os.environ |= dict(zip(_IDENTITY_VARIABLES, _default_pair(config, user), strict=False))


def admin_credentials(config: Config) -> credentials.Credentials:
    """Return the credentials of a command, without changing the environment, which a supervisor's gateway inherits."""
    if config.security.clients != "users":
        return credentials.find()
    return credentials.find("", *_default_pair(config, ADMIN), known_ca=str(config.ca))


def _default_pair(config: Config, user: str) -> tuple[str, ...]:
    """Return the certificate and key of `user`, or nothing if there is none or the environment has an identity."""
    cert, key = config.pair(user)
    return (
        (str(cert), str(key)) if cert.exists() and not any(name in os.environ for name in _IDENTITY_VARIABLES) else ()
    )


def find_config(config: Path | None, data_dir: Path | None) -> Path:
    """Return the path of the cluster file to use.

    Raises LocalError if there is none, and InvalidRequest if the two options refer to different clusters.
    """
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
            remedy = parent_hint() or "pass --config or --address, or start one here with `kvnode up`"
            raise LocalError(f"no cluster found; {remedy}")
    return _effective(path)


def _check_one_cluster(config: Path | None, data_dir: Path | None) -> None:
    """Raise InvalidRequest if the cluster file and the data directory belong to different clusters."""
    if config is None or data_dir is None or not (data_dir / statefile.CONFIG_FILE).exists():
        return
    configured = from_file(config)
    started = from_file(data_dir / statefile.CONFIG_FILE)
    nodes = dict(zip(configured.names, configured.addresses, strict=True))
    shared = [
        nodes[name] == address for name, address in zip(started.names, started.addresses, strict=True) if name in nodes
    ]
    if configured.cluster != started.cluster or not shared or not all(shared):
        raise InvalidRequest(
            f"--config {config} and --data-dir {data_dir} refer to different clusters; use only one of them"
        )


def _effective(path: Path) -> Path:
    """Return the path of the configuration that is in effect for the cluster file `path`.

    If the cluster is running locally, this is the supervisor's copy in the data directory. Otherwise it is `path`.
    """
    directory = _load(path).data_dir
    effective = directory / statefile.CONFIG_FILE
    return effective if statefile.is_supervised(directory) and effective.exists() else path


def _load(path: Path) -> Config:
    return saved_config.load(path) if saved_config.is_saved_copy(path) else configuration.load(path)


def from_file(path: Path) -> Target:
    """Return the cluster that a cluster file describes. Raises ConfigError."""
    config = _load(path)
    addresses = tuple(Address(node.host, node.port) for node in config.nodes)
    return Target(
        addresses, tuple(node.id for node in config.nodes), config.cluster_name, config.data_dir, config, file=path
    )


def find_directory(config: Path | None, data_dir: Path | None) -> Path:
    """Return the data directory of the selected local cluster. Raises ConfigError or InvalidRequest."""
    _check_one_cluster(config, data_dir)
    if data_dir is not None:
        return data_dir.absolute()
    if config is None and plan.DEFAULT_CONFIG.exists():
        plan.check_file_owner(plan.DEFAULT_CONFIG)
    path = config or (plan.DEFAULT_CONFIG if plan.DEFAULT_CONFIG.exists() else None)
    return (_load(path).data_dir if path else plan.DEFAULT_DATA_DIR).absolute()


def find_directory_to_control(config: Path | None, data_dir: Path | None, remedy: str) -> Path:
    """Return the directory of the local cluster whose processes a command controls.

    If the cluster file describes several hosts, `kvnode up` cannot help, so this raises LocalError with `remedy`.
    """
    directory = find_directory(config, data_dir)
    file = config or plan.DEFAULT_CONFIG
    if data_dir is None and file.exists() and not statefile.is_supervised(directory):
        loaded = _load(file)
        if not loaded.is_local and len({node.host for node in loaded.nodes}) > 1:
            raise LocalError(
                f"{file} describes nodes on several hosts, and this command controls only a local cluster; {remedy}"
            )
    return directory


def find_directory_to_stop(config: Path | None, data_dir: Path | None) -> Path:
    """Return the directory for `kvnode down`, which is ./.kvnode if a cluster runs there and the file is invalid.

    The file may have been edited or deleted since the start. If it no longer leads to a cluster that was started for
    it, this raises LocalError with the command that stops that cluster.
    """
    if data_dir is not None:
        return find_directory(config, data_dir)
    running = discovery.clusters()
    file = plan.origin(config)
    started = sorted(directory for directory in running if discovery.origin(directory) == file)
    try:
        directory = find_directory(config, None)
    except ConfigError as error:
        default = plan.DEFAULT_DATA_DIR.resolve()
        if config is None and (default in running or statefile.is_supervised(default)):
            return default
        if not started:
            raise
        problem = str(error)
    else:
        if not started or directory.resolve() in running or statefile.is_supervised(directory):
            return directory
        problem = f"no cluster is running in {directory}"
    commands = " or ".join(map(statefile.down_command, started))
    raise LocalError(f"{problem}; to stop the cluster that was started here, run {commands}")
