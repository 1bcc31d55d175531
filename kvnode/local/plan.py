"""Build the effective configuration for `kvnode up` from a cluster file, a data directory and the options.

The configuration comes from the first of these sources that exists:

1. The file that `--config` names.
2. The configuration that was last started in `--data-dir`.
3. `./cluster.toml`.
4. The configuration that was last started in `./.kvnode`.
5. A default of three nodes on ports 7401 to 7403.

Once nodes have served, their stored ring defines the membership (`server.process.ring_snapshot`). Planning writes no
data to the data directory. The second half of this module finds free ports, and checks that a plan can start.
"""

from __future__ import annotations

import atexit
import errno
import logging
import os
import random
import shlex
import socket
import tempfile
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from string import ascii_lowercase
from typing import Any

from kvclient.errors import ConfigError
from kvnode import config as configuration
from kvnode.config import Config, GatewayConfig, NodeConfig
from kvnode.local import discovery, saved_config, statefile, stored_ring
from kvnode.local.replication import AS_CONFIGURED, Replication
from kvnode.local.statefile import CONFIG_FILE, LOGS, LocalError
from kvnode.util import files

DEFAULT_CONFIG = Path("cluster.toml")
DEFAULT_DATA_DIR = statefile.DEFAULT_DATA_DIR
NODES_DEFAULT = 3
AUTO = 0
"""The value of `nodes` that requests one node per CPU core. A node is one process and can use only one core."""
CPU_QUOTA = Path("/sys/fs/cgroup/cpu.max")
"""The path of the file that holds the cgroup's CPU limit, as a quota and a period in microseconds."""
METRICS_PORT = 9401
FREE_PORTS = range(12_000, 32_000)
"""The range from which free ports are picked.

It is below the kernel's ephemeral port range, so that no outgoing connection takes the port of a node that is down.
"""
CLAIMS_MAX = 64
"""Number of ports from `free_ports` that a process keeps reserved. Each takes a file descriptor."""
_claims: dict[int, socket.socket] = {}
"""The reservations by port, oldest first."""

_REPLACE_COPY = "correct that saved copy, or delete it and start with your own cluster file"
_WRITE_OWN_FILE = "Each start overwrites that file; write your own with `kvnode init`, edit it, and run `kvnode apply`"

_log = logging.getLogger("kvnode")


def make(
    file: Path | None = None,
    data_dir: Path | None = None,
    nodes: int | None = None,
    replication: Replication = AS_CONFIGURED,
    stores: Iterable[str] = (),
) -> Config:
    """Return the configuration that `kvnode up` should start, with an absolute `data_dir`.

    `nodes=AUTO` means one node per core, but at least three and at least as many as the file lists. A cluster that was
    started before keeps its size, even if the number of cores has changed. `stores` names further stores to declare.

    Raises ConfigError, LocalError or StorageError with a message for the user.
    """
    source = find_source(file, data_dir)
    nodes_min = max(NODES_DEFAULT, replication.replicas or 0)
    size = max(nodes_min, cores()) if nodes == AUTO else nodes or nodes_min
    config = _as_written(source, size, data_dir, stores)
    before = _started_with(config.data_dir)
    if before and before.cluster_name != config.cluster_name:
        raise LocalError(
            f'{config.data_dir} belongs to the cluster "{before.cluster_name}", not to "{config.cluster_name}":'
            " keep its name, or choose another --data-dir, or delete that directory with its data"
        )
    # Once a node has served, the data is placed by the stored ring, which neither file nor options may change (R27).
    if (served := _from_saved_ring(config, before, source, nodes, replication)) is not None:
        return stored_ring.with_stored_types(served, before)
    if nodes == AUTO:
        nodes = len(before.nodes) if before else max(size, len(config.nodes))
    if nodes is not None:
        config = replace(config, nodes=resized(config.nodes, nodes))
    return checked(replication.applied_to(config))


def _as_written(source: Path | None, size: int, data_dir: Path | None, stores: Iterable[str]) -> Config:
    """Return the cluster of the file `source`, or else a default one of `size` nodes, with `data_dir` and `stores`."""
    config = default(size) if source is None else _load(source)
    config = replace(config, data_dir=(data_dir or config.data_dir).absolute())
    return checked(with_stores(config, stores)) if stores else config


def _load(source: Path) -> Config:
    try:
        config = saved_config.load_to_start(source)
        return with_new_defaults(source.parent, config) if saved_config.is_saved_copy(source) else config
    except ConfigError as error:
        if saved_config.is_saved_copy(source):
            raise ConfigError(f"{error}; {_REPLACE_COPY}") from error
        raise


def with_new_defaults(directory: Path, copy: Config) -> Config:
    """Return the saved `copy` of `directory` without the former defaults that the user has not chosen (R257)."""
    requested = default(1)
    with suppress(ConfigError, LocalError):
        # Options are recorded only for a start with a file, so this also shows that the file at `origin` was used.
        if (state := statefile.load(directory)) and state.overrides.data_dir:
            requested = configuration.load(state.origin)
            saved_default = copy.stores[configuration.DEFAULT_STORE]
            from_options = {key: getattr(saved_default, key) for key in ("w", "r") if key in state.overrides.quorums}
            stores = {name: replace(store, **from_options) for name, store in requested.stores.items()}
            requested = replace(requested, stores=stores)
    return saved_config.with_new_defaults(directory / CONFIG_FILE, copy, requested)


def default(nodes: int) -> Config:
    """Return the local cluster that `kvnode init` describes, and that `kvnode up` starts without a file."""
    config = configuration.local(nodes, DEFAULT_DATA_DIR)
    lettered = [replace(node, zone=letter) for node, letter in zip(config.nodes, ascii_lowercase, strict=False)]
    members = (*lettered, *config.nodes[len(lettered) :])
    return replace(config, nodes=members, partitions=configuration.partitions_for(nodes))


def with_stores(config: Config, names: Iterable[str]) -> Config:
    """Return `config` with the stores `names` declared. Those that are new inherit the default store's settings."""
    inherited = config.stores[configuration.DEFAULT_STORE].inherited_by
    added = {name: inherited(name) for name in names if name not in config.stores}
    return replace(config, stores={**config.stores, **added})


def last_served(directory: Path) -> Config | None:
    """Return the cluster that has its data in `directory`, or None if no node has served there. Raises LocalError."""
    if (before := _started_with(directory)) is None:
        return None
    from kvnode.server.process import ring_snapshot

    snapshot = ring_snapshot.latest_snapshot(directory, before.cluster_name, before)
    return None if snapshot is None else stored_ring.with_ring(before, snapshot)


def _started_with(directory: Path) -> Config | None:
    """Return the configuration that `kvnode up` last started in the data directory, or None if there is none.

    Raises LocalError if it is unreadable.
    """
    path = directory / CONFIG_FILE
    if not path.exists():
        return None
    try:
        return saved_config.load(path)
    except ConfigError as error:
        raise LocalError(
            f"cannot read the configuration saved by an earlier `kvnode up`: {error}; {_REPLACE_COPY}"
        ) from error


def _from_saved_ring(
    config: Config, before: Config | None, source: Path | None, nodes: int | None, replication: Replication
) -> Config | None:
    """Return `config` with the nodes, partitions and replica counts of the ring stored in its data directory.

    If the file `source` describes another ring, its W and R were chosen for that ring, so the stored ones stay too.
    `before` is the configuration of the previous start. Returns None if no node has served. Raises LocalError if the
    options contradict the ring.
    """
    # Imported lazily because it loads the storage engine, which client commands do not need.
    from kvnode.server.cluster.view import ring_record
    from kvnode.server.process import ring_snapshot

    snapshot = ring_snapshot.latest_snapshot(config.data_dir, config.cluster_name, before)
    if snapshot is None:
        return None
    stored = stored_ring.with_ring(config, snapshot, before.nodes if before else ())
    _check_options(stored, nodes, replication)
    # `--nodes` matches the stored ring, as just checked, so the file's own list of nodes makes no difference then.
    requested = replication.applied_to(config if nodes is None else replace(config, nodes=stored.nodes))
    difference = ring_snapshot.parse_ring(snapshot).difference(ring_record(requested))
    if difference:
        stored = stored_ring.with_last_w_and_r(stored, before, source)
    if replication.w or replication.r:  # the options may change W and R, but not N
        stored = checked(replace(replication, replicas=None).applied_to(stored))
    if difference and source:
        _log.warning(
            "%s has %s = %s, but the ring in use has %s. Starting the stored cluster%s",
            *(source, difference.field, difference.now, difference.was),
            f". {_WRITE_OWN_FILE}" if saved_config.is_saved_copy(source) else "",
        )
    return stored


def _check_options(stored: Config, nodes: int | None, replication: Replication) -> None:
    """Raise LocalError if the options ask for other numbers of nodes or replicas than the stored cluster has."""
    has = f"the cluster in {stored.data_dir} has"
    anew = "for a new, empty cluster, choose another --data-dir"
    if nodes not in (None, AUTO, len(stored.nodes)):
        raise LocalError(
            f"{has} {len(stored.nodes)} nodes, not {nodes}: start it without --nodes, then resize it with"
            f" `kvnode join NODE` or `kvnode leave NODE`; {anew}"
        )
    if replication.replicas not in (None, replicas := stored.stores[configuration.DEFAULT_STORE].replicas):
        raise LocalError(
            f"{has} {replicas} replicas, not {replication.replicas}: start it without --replicas, set replicas in"
            f" its cluster file (`kvnode init` writes one), and run `kvnode apply`; {anew}"
        )


def find_source(file: Path | None, data_dir: Path | None) -> Path | None:
    """Return the cluster file that `kvnode up` uses with these options, or None if there is none.

    Raises LocalError if a file that was found implicitly belongs to another user.
    """
    if file is not None:
        return file
    saved = None if data_dir is None else data_dir / CONFIG_FILE
    candidates = (DEFAULT_CONFIG, DEFAULT_DATA_DIR / CONFIG_FILE) if saved is None else (saved, DEFAULT_CONFIG)
    found = next((path for path in candidates if path.exists()), None)
    if found is None:
        return None
    check_file_owner(found)
    if found == saved and _is_superseded(found):
        check_file_owner(DEFAULT_CONFIG)
        return DEFAULT_CONFIG
    return found


def origin(file: Path | None) -> Path:
    """Return the resolved path of the user's cluster file for a command with `--config file`. It need not exist."""
    return (DEFAULT_CONFIG if file is None or saved_config.is_saved_copy(file) else file).resolve()


def _is_superseded(saved: Path) -> bool:
    """Return whether ./cluster.toml should be used instead of `saved`, the configuration from an earlier start.

    That is the case if `saved` no longer passes validation and both files name the same cluster.
    """
    with suppress(ConfigError):
        configuration.load(saved)
        return False
    try:
        return saved_config.load(saved).cluster_name == configuration.load(DEFAULT_CONFIG).cluster_name
    except ConfigError:
        return False


def cores() -> int:
    """Return the number of usable cores, limited by this process's CPU affinity and its container's CPU quota."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    count = min(count, configuration.NODES_MAX)
    try:
        quota, period = map(int, CPU_QUOTA.read_text().split())
    except OSError, ValueError:  # no such file, or "max": there is no quota
        return count
    return max(1, min(count, quota // period))


def check_file_owner(path: Path) -> None:
    """Raise LocalError if a cluster file belongs to another user, as one in /tmp might.

    Call this for a file that was found by searching, not named with `--config`.
    """
    if owner := files.foreign_owner(path):
        quoted = shlex.quote(str(path))
        raise LocalError(f"{path} belongs to another user ({owner}): pass --config {quoted} to use it anyway")


def checked(config: Config) -> Config:
    """Validate `config` by the rules for a cluster file, and return it. Raises ConfigError."""
    return configuration.parse(config.to_toml(), config.data_dir)


def resized(nodes: tuple[NodeConfig, ...], count: int) -> tuple[NodeConfig, ...]:
    """Return exactly `count` nodes, by dropping nodes from the end or adding local ones on the next higher ports."""
    names = {node.id for node in nodes}
    zones = sorted({node.zone for node in nodes})
    free = (f"n{number}" for number in range(1, count + len(nodes) + 1) if f"n{number}" not in names)
    port = max(node.port for node in nodes)
    added = (
        NodeConfig(next(free), "127.0.0.1", port + i, zone=zones[i % len(zones)])
        for i in range(1, count - len(nodes) + 1)
    )
    return (*nodes[:count], *added)


def with_node(config: Config, name: str, like: str = "") -> Config:
    """Return `config` with one more local node. Raises ConfigError if the name is invalid or taken.

    The first of these rules that applies selects the new node's zone:
    - If `like` names a node, the new node joins that node's zone.
    - If there are several nodes and each has its own zone, the new node gets a new zone.
    - Otherwise it joins the zone with the fewest nodes.
    """
    zones = Counter(node.zone for node in config.nodes)
    zone = min(zones, key=lambda zone: (zones[zone], zone))
    if before := [node.zone for node in config.nodes if node.id == like]:
        zone = before[0]
    elif len(zones) == len(config.nodes) > 1:
        zone = next(f"zone{i}" for i in range(1, len(zones) + 2) if f"zone{i}" not in zones)
    node = NodeConfig(name, "127.0.0.1", free_ports(1)[0], zone=zone)
    return checked(replace(config, nodes=(*config.nodes, node)))


def retire_directory(directory: Path) -> Path | None:
    """Rename the data directory of a node that has left the cluster, and return the new path.

    Return None if `directory` holds no node's data.
    """
    if not (directory / "identity.json").exists():
        return None
    taken = {path.name for path in directory.parent.iterdir()}
    name = next(name for i in range(1, len(taken) + 2) if (name := f"{directory.name}.left-{i}") not in taken)
    return directory.rename(directory.with_name(name))


# -- free ports


def on_free_ports(config: Config) -> Config:
    """Return `config` with every node and the gateway moved to currently unused ports on 127.0.0.1."""
    http_port, grpc_port, *ports = free_ports(len(config.nodes) + 2)
    moved = (
        replace(node, host="127.0.0.1", listen="", port=port) for node, port in zip(config.nodes, ports, strict=True)
    )
    gateway = replace(config.gateway, host="127.0.0.1", http_port=http_port, grpc_port=grpc_port)
    return replace(config, nodes=tuple(moved), gateway=gateway, metrics=replace(config.metrics, host=""))


def free_ports(count: int) -> list[int]:
    """Return `count` distinct unused ports on 127.0.0.1, and reserve them against other callers in any process."""
    ports: list[int] = []
    # Avoid the global generator: test runners seed it identically in all workers, which would then try the same ports.
    generator = random.SystemRandom()
    for _ in FREE_PORTS:
        if (port := generator.choice(FREE_PORTS)) in ports:
            continue
        _release_claims(keep=CLAIMS_MAX - 1)
        try:
            _claims[port] = _claim("127.0.0.1", port)
            ports.append(port)
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):  # every other port would fail too
                raise LocalError(f"cannot reserve a port: {error.strerror}; raise the limit (ulimit -n)") from error
        if len(ports) == count:
            return ports
    raise LocalError(f"cannot find {count} free ports between {FREE_PORTS.start} and {FREE_PORTS.stop}")


def _release_claims(*, keep: int) -> None:
    while len(ports := list(_claims)) > keep:
        # A port with a listener goes last, because a long-running cluster needs it again after each restart.
        oldest = next(filter(_is_unused, ports), ports[0])
        if claim := _claims.pop(oldest, None):  # another thread may have released it
            claim.close()


@atexit.register
def _close_claims() -> None:
    """Prevent a ResourceWarning for each reservation at exit."""
    for claim in list(_claims.values()):
        claim.close()


def _is_unused(port: int) -> bool:
    """Probe a port without listening on it, which would keep its own node from starting at that moment."""
    try:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True


def _claim(host: str, port: int) -> socket.socket:
    """Reserve a port until the returned socket is closed. Raises OSError if it is reserved or in use.

    The reservation is a UDP socket with the same port number, so the TCP port stays free for the node. Other processes
    fail to bind that UDP port, so they skip the number even while the node is down.
    """
    claim = socket.socket(type=socket.SOCK_DGRAM)
    try:
        claim.bind(("127.0.0.1", port))
        listen_once(host, port)
    except OSError:
        claim.close()
        raise
    return claim


def claim_metrics_port(config: Config, host: str) -> socket.socket:
    """Reserve the first free metrics port until the returned socket is closed. Raises LocalError if there is none."""
    first = config.metrics.port if config.metrics.port > 0 else METRICS_PORT
    planned = {config.gateway.http_port, config.gateway.grpc_port, *(node.port for node in config.nodes)}
    for port in (port for port in range(first, 65536) if port not in planned):
        try:
            return _claim(host, port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise LocalError(f"cannot listen on {host}:{port}: {error.strerror}; change [metrics]") from error
    raise LocalError(f"no free metrics port at or above {first}; lower [metrics] port")


# -- checks before a start


def check_addresses(config: Config, *, with_gateway: bool = False) -> None:
    """Check that the nodes can listen on their addresses. With `with_gateway`, check the gateway too.

    Raises LocalError if an address is in use or does not belong to this machine. Raises ConfigError if the gateway
    would be exposed without authentication.
    """
    for node in config.nodes:
        try:
            listen_once(node.listens_on, node.port)
        except OSError as error:
            raise LocalError(_address_error(node, error)) from error
    if with_gateway:
        config.check_gateway_user()
        config.gateway.token()
        _check_gateway_addresses(config.gateway)


def _check_gateway_addresses(gateway: GatewayConfig) -> None:
    for key in ("http_port", "grpc_port"):
        number = getattr(gateway, key)
        try:
            listen_once(gateway.host, number)
        except OSError as error:
            reason = "the port is in use" if error.errno == errno.EADDRINUSE else error.strerror or str(error)
            raise LocalError(
                f"the gateway cannot listen on {gateway.host}:{number}: {reason}; set [gateway] {key} in the cluster"
                f" file, or start with --no-gateway{_other_cluster(gateway.host, number)}"
            ) from error


def _address_error(node: NodeConfig, error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return (
            f"port in use: {node.address} of node {node.id}; stop the process that uses it or change the port"
            f"{_other_cluster(node.host, node.port)}"
        )
    if error.errno == errno.EADDRNOTAVAIL or isinstance(error, socket.gaierror):
        return (
            f"{node.address} of node {node.id} is not an address of this machine: "
            f"`kvnode up` starts local nodes only; start {node.id} there with `kvnode node {node.id}`"
        )
    return f"cannot listen on {node.address} of node {node.id}: {error.strerror or error}"


def _other_cluster(host: str, port: int) -> str:
    """Return a sentence to append that names the local cluster that uses an address, or "" if none is known."""
    if other := discovery.listening_on({(host, port)}):
        return f". The cluster in {other} uses it, and {statefile.down_command(other)} stops that"
    return "".join(
        f". A cluster whose files are gone is still running, and {statefile.down_command(directory)} stops it"
        for directory in discovery.clusters()
        if not os.path.exists(directory / CONFIG_FILE)
    )


def listen_once(host: str, port: int) -> None:
    """Check that an address is available by listening on it briefly. Raises OSError if it is not."""
    address: Any
    family = socket.AF_INET
    address = (host, port)
    if host != "127.0.0.1":  # a test that asks for free ports may have replaced the resolver
        family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    with socket.socket(family) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(address)
        listener.listen(1)


def prepare(config: Config, *, with_gateway: bool = False) -> None:
    """Check that the cluster can start, then create its data directory. If a check raises, nothing is created."""
    statefile.check_not_running(config.data_dir)
    check_addresses(config, with_gateway=with_gateway)
    prepare_directory(config.data_dir)


def prepare_directory(directory: Path) -> None:
    """Create the data directory and its log directory. Raises LocalError if it is not writable."""
    try:
        is_ours = directory.name == DEFAULT_DATA_DIR.name or not directory.exists() or not any(directory.iterdir())
        (directory / LOGS).mkdir(parents=True, exist_ok=True)
        if is_ours:
            files.hide_from_git(directory, "*")
        with tempfile.TemporaryFile(dir=directory):
            pass
    except OSError as error:
        raise LocalError(
            f"cannot write the data directory {directory}: {error.strerror}; choose another --data-dir"
        ) from error
