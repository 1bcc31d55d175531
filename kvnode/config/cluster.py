"""Parse and validate a cluster file into an immutable `Config`.

This module defines the name, default, unit and bounds of every key in `cluster.toml`, and rejects unsafe combinations,
such as quorums that do not intersect (R26: q1 + q2 > N). The dataclass defaults below are the only defaults.

A `Config` returned by `load` or `local` is consistent and never changes. Each component receives the part that it needs
and does not read the file again.
"""

from __future__ import annotations

import ipaddress
import json
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from kvclient.errors import ConfigError
from kvclient.net.credentials import token_in_file
from kvclient.net.files import parse_toml, read_text
from kvclient.wire.values import STORE_BYTES_MAX, TTL_MS_MAX
from kvnode.config.schema import (
    NAME,
    check_keys,
    check_mapping,
    choice,
    first_duplicate,
    flag,
    integer,
    is_store,
    number,
    optional_integer,
    port,
    read_table,
    table_fields,
    text,
    texts,
)
from kvnode.config.security import Rule, SecurityConfig, UserConfig, check_users, read_security, read_user

KIB, MIB, GIB, TIB = 1 << 10, 1 << 20, 1 << 30, 1 << 40
DEFAULT_STORE = "default"
DAPR_STORE = "statestore"
"""The store name that Dapr's own examples use. The default local cluster defines a store with this name."""
MERGING_STORES = (("counters", "counter"), ("sets", "set"), ("siblings", "siblings"))
"""Names and types of the CRDT stores in the default local cluster, so that CRDTs work without a cluster file."""
BUDGET_KEYS = ("bytes_max", "when_full")
"""The settings for a store's size limit, which other stores do not inherit from [stores.default].

Otherwise, making the default store a cache would make the other stores evict keys too.
"""
GC_GRACE_MIN_S = 60
LOCAL_PORT = 7401
NODES_MAX = 256
"""Maximum cluster size. Every node and every client keeps a link to every node (docs/how-to/scale.md)."""
_ANYWHERE = ("0.0.0.0", "::", "[::]", "*")
_HOST = re.compile(r"(?:[A-Za-z0-9_.-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\])(?::[0-9]{1,5})?")
METRICS_VARIABLE = "KVNODE_METRICS_AT"
"""The environment variable that overrides one node's metrics port. `kvnode up` sets it.

The name does not end in _PORT, because Kubernetes sets variables with that suffix for its services.
"""
TOKEN_VARIABLE = "DAPR_API_TOKEN"
"""Environment variable with the API token that callers of the gateway must send."""
GATEWAY_SERVER = "gateway-tls"
"""Name of the gateway's server certificate.

The gateway also has a user certificate, but cannot serve TLS with it, because it is valid only for client
authentication (S2).
"""


def is_loopback(host: str) -> bool:
    """Return whether `host`, an IP address or a name, is reachable only from this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


SPARE_CONNECTIONS = 16
"""Number of connections that a node accepts beyond `connections_max`, for operators' commands only.

A node also allows this many additional connections that are closing.
"""
_OTHER_USERS_CONNECTIONS = 1024


@dataclass(frozen=True)
class FileLimit:
    """A limit on open files that is too low for the configured `connections_max`."""

    available: int
    needed: int
    connections_max: int


@dataclass(frozen=True)
class Limits:
    """The [limits] table: the queue lengths, sizes and timeouts of a node.

    A request that would exceed a limit is rejected immediately, before anything is sent to a replica.
    """

    value_bytes_max: int = integer(8 * MIB, KIB, 64 * MIB, "bytes")
    merge_bytes_max: int = integer(64 * KIB, KIB, MIB, "bytes")
    connections_max: int = integer(20_000, 8, 65536)
    requests_in_flight_max: int = integer(16384, 16, 1 << 20)
    link_requests_max: int = integer(4096, 1, 1 << 20)
    watchers_max: int = integer(16384, 0, 1 << 20)
    key_queue_max: int = integer(1024, 1, 65536)
    outbox_bytes_max: int = integer(64 * MIB, MIB, 4 * GIB, "bytes")
    clients_bytes_max: int = integer(128 * MIB, MIB, TIB, "bytes")
    registers_max: int = integer(65536, 64, 1 << 24)
    register_bytes_max: int = integer(64 * MIB, MIB, 64 * GIB, "bytes")
    cached_promises_max: int = integer(65536, 0, 1 << 24)
    block_cache_bytes: int = integer(0, 0, TIB, "bytes")
    write_buffer_bytes: int = integer(32 * MIB, MIB, GIB, "bytes")
    files_open_max: int = integer(512, 16, 65536)
    disk_reserve_bytes: int = integer(64 * MIB, 0, TIB, "bytes")
    scan_page_max: int = integer(1000, 1, 100_000)
    handshake_timeout_s: float = number(5.0, 0.1, 60, "seconds")
    frame_timeout_s: float = number(30.0, 0.1, 3600, "seconds")
    timeout_s: float = number(5.0, 0.01, 3600, "seconds")
    timeout_s_max: float = number(3600.0, 0.01, 3600, "seconds")
    max_offset_ms: int = integer(500, 10, 60_000, "milliseconds")
    reconnect_min_s: float = number(0.05, 0.001, 60, "seconds")
    reconnect_max_s: float = number(2.0, 0.001, 600, "seconds")
    heartbeat_s: float = number(1.0, 0.05, 60, "seconds")
    link_silence_s: float = number(5.0, 0.1, 600, "seconds")
    round_timeout_s: float = number(1.0, 0.01, 60, "seconds")
    backoff_min_s: float = number(0.002, 0.0001, 60, "seconds")
    backoff_max_s: float = number(0.25, 0.0001, 60, "seconds")
    hedge_min_s: float = number(0.002, 0.0001, 60, "seconds")
    hedge_max_s: float = number(0.1, 0.0001, 60, "seconds")
    commit_delay_s: float = number(0.02, 0, 10, "seconds")
    drain_timeout_s: float = number(10.0, 0, 600, "seconds")
    resolve_after_s: float = number(1.0, 0.1, 3600, "seconds")
    undecided_max: int = integer(65536, 64, 1 << 24)
    purge_keys_max: int = integer(16384, 64, 1 << 24)
    scan_pause_s: float = number(600.0, 1, 7 * 86_400, "seconds")
    repair_bytes_per_s: int = optional_integer(64 * KIB, TIB, "bytes")
    repair_interval_s: float = number(600.0, 0.1, 30 * 86_400, "seconds")
    tree_rebuild_s: float = number(7 * 86_400.0, 1.0, 365 * 86_400, "seconds")
    tree_leaves_max: int = integer(1 << 20, 1 << 12, 1 << 26)
    repair_operations_per_s: int = optional_integer(10, 1 << 20)
    hint_bytes_max: int = integer(256 * MIB, 0, TIB, "bytes")
    hints_max: int = integer(262_144, 1, 1 << 24)
    hint_age_s: float = number(10_800.0, 1, 86_400, "seconds")
    prefix_watches_max: int = integer(1024, 0, 65536)
    prefix_watch_keys_max: int = integer(4096, 1, 65536)
    file_limit: FileLimit | None = None
    """The process's limit on open files, if it forced the node to lower `connections_max`; otherwise None.

    The node sets this field at startup. It is not a key of the cluster file.
    """

    @cached_property
    def frame_bytes_max(self) -> int:
        """Maximum size of one network frame in bytes.

        The size is chosen so that a Paxos promise fits. A promise can carry three values and a deduplication table,
        besides its other fields.
        """
        return 4 * self.value_bytes_max + MIB

    @property
    def handshakes_max(self) -> int:
        """Maximum number of connections that are still in their handshake, in addition to `connections_max`."""
        return max(8, min(512, self.connections_max // 8))

    @property
    def sockets_max(self) -> int:
        """Maximum number of accepted sockets: clients, spare slots, pending handshakes and closing connections."""
        return self.connections_max + 2 * SPARE_CONNECTIONS + 2 * self.handshakes_max

    @property
    def user_connections_max(self) -> int:
        """Maximum number of connections of one user: half of the configured `connections_max` (S11).

        The node may have lowered `connections_max` to fit its limit on open files. The per-user maximum then shrinks
        only as far as needed to leave room for the other users. That room is half of the lowered total or 1,024
        connections, whichever is less.
        """
        total = self.connections_max
        configured = self.file_limit.connections_max if self.file_limit else total
        return min((configured + 1) // 2, total - min(total // 2, _OTHER_USERS_CONNECTIONS))

    # The names of these two properties in release 0.2.
    strangers_max = handshakes_max
    places_max = sockets_max


@dataclass(frozen=True)
class NodeConfig:
    """A [[nodes]] table: the name, address and placement of one node."""

    id: str = text(1, 64)
    host: str = text(1, 255)
    port: int = port()
    listen: str = text(0, 255, "")
    """The name or address to listen on. If empty, the node listens on `host`, which clients and other
    nodes connect to.
    """
    zone: str = text(0, 64, "")
    weight: float = number(1.0, 0.01, 100)

    @property
    def listens_on(self) -> str:
        """The name or address on which the node listens."""
        return self.listen or self.host

    @property
    def address(self) -> str:
        """The node's address as `host:port`, with an IPv6 host in brackets."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True)
class StoreConfig:
    """A [stores.NAME] table: the replication and request defaults of one store.

    `q1` and `q2`, the quorum sizes of the two Paxos phases, default to a majority of `replicas`. In a running cluster,
    the nodes agree on one value for every field, whatever their own files say; see `store_tables`.
    """

    name: str = DEFAULT_STORE
    replicas: int = integer(3, 1, 7)
    q1: int = integer(0, 1, 7)
    q2: int = integer(0, 1, 7)
    r: int = integer(1, 1, 7)
    w: int = integer(1, 1, 7)
    consistency: str = choice("eventual", "quorum", "strong")
    concurrency: str = choice("last-write", "first-write")
    durability: str = choice("fsync", "os")
    mix: str = choice("allow", "strong-only")
    type: str = choice("value", "counter", "set", "siblings")
    ttl_s: int = integer(0, 0, TTL_MS_MAX // 1000, "seconds", key="ttl")
    gc_grace_s: int = integer(86_400, GC_GRACE_MIN_S, 365 * 86_400, "seconds", key="gc_grace")
    bytes_max: int = integer(0, 0, 1024 * TIB, "bytes")
    """The limit on the total size of the store's keys and values, not counting replication; 0 for none (R130)."""
    when_full: str = choice("refuse", "evict")
    hash_tags: bool = flag()

    def __post_init__(self) -> None:
        """Replace each quorum size of 0 (not set) with a majority of the replicas."""
        for quorum in ("q1", "q2"):
            if not getattr(self, quorum):
                object.__setattr__(self, quorum, self.replicas // 2 + 1)

    def inherited_by(self, name: str) -> StoreConfig:
        """Return the settings that the undeclared store `name` inherits from `self`, the default store."""
        return replace(self, name=name, bytes_max=0, when_full=StoreConfig.when_full, hash_tags=False)

    def with_quorums(self, replicas: int, q1: int, q2: int) -> StoreConfig:
        """Return a copy with another replication factor and quorum sizes; `r` and `w` are capped at `replicas`."""
        return replace(self, replicas=replicas, q1=q1, q2=q2, r=min(self.r, replicas), w=min(self.w, replicas))


@dataclass(frozen=True)
class GatewayConfig:
    """The [gateway] table: the listen address and the limits of the Dapr-compatible API."""

    host: str = text(1, 255, "127.0.0.1")
    http_port: int = port(3500)
    grpc_port: int = port(50001)
    user: str = text(1, 64, "gateway")
    tls: str = choice("auto", "on", "off")
    cert: str = text(0, 4096, "")
    key: str = text(0, 4096, "")
    app_id: str = text(0, 64, "")
    resources_path: str = text(0, 4096, "")
    allowed_hosts: tuple[str, ...] = texts(64)
    body_bytes_max: int = integer(4 * MIB, KIB, 64 * MIB, "bytes")
    bodies_bytes_max: int = integer(256 * MIB, MIB, 64 * GIB, "bytes")
    header_bytes_max: int = integer(16 * KIB, KIB, MIB, "bytes")
    connections_max: int = integer(1024, 1, 65536)
    requests_in_flight_max: int = integer(4096, 1, 1 << 20)
    request_timeout_s: float = number(30.0, 0.1, 3600, "seconds")
    keep_alive_s: float = number(75.0, 0.1, 3600, "seconds")
    live_pages_max: int = integer(16, 0, 1024)

    @property
    def address(self) -> str:
        """The gateway's HTTP URL and gRPC address, formatted for display."""
        return f"{self.url}, grpc {self._at(self.grpc_port)}"

    @property
    def url(self) -> str:
        """The base URL of the gateway's HTTP API."""
        return f"{'https' if self.has_tls else 'http'}://{self._at(self.http_port)}"

    def _at(self, number: int) -> str:
        return f"[{self.host}]:{number}" if ":" in self.host else f"{self.host}:{number}"

    @property
    def has_tls(self) -> bool:
        """Whether the gateway serves its callers over TLS."""
        return self.tls == "on" or (self.tls == "auto" and not is_loopback(self.host))

    def token(self) -> str:
        """Return the API token that callers must send, read from the environment, or "" if none is required.

        Raises:
            ConfigError: The gateway is reachable from other machines and no token is set.
        """
        token = os.environ.get(TOKEN_VARIABLE) or token_in_file(f"{TOKEN_VARIABLE}_FILE")
        if not token and not is_loopback(self.host):
            raise ConfigError(
                f'[gateway] host = "{self.host}" is reachable from other machines, which could read and change all'
                f" data without a token; set {TOKEN_VARIABLE} or {TOKEN_VARIABLE}_FILE to a token that callers must"
                ' send, or set host = "127.0.0.1"'
            )
        return token


@dataclass(frozen=True)
class MetricsConfig:
    """The [metrics] table: where nodes serve /metrics, /livez and /readyz."""

    port: int = integer(-1, 0, 65535)
    """The metrics port of the first node on each host. Further nodes on that host use the following ports.

    0 disables the metrics endpoint. If the port is not set, the endpoint is enabled only under `kvnode up`.
    """
    host: str = text(0, 255, "")
    """The name or address on which to serve metrics. If empty, the node's own listen address is used."""


@dataclass(frozen=True)
class _ClusterTable:
    """The [cluster] table: the cluster's name, partition count, data directory and policy for undeclared stores."""

    name: str = text(1, 64)
    partitions: int = integer(256, 1, 4096)
    data_dir: str = text(1, 4096, ".kvnode")
    undeclared_stores: str = choice("allow", "refuse")


@dataclass(frozen=True)
class Config:
    """A complete, validated cluster file."""

    cluster_name: str
    nodes: tuple[NodeConfig, ...]
    data_dir: Path
    partitions: int = _ClusterTable.partitions
    stores: Mapping[str, StoreConfig] = field(default_factory=lambda: {DEFAULT_STORE: StoreConfig()})
    """The stores that the file defines, by name. Any other store uses the settings of "default"."""
    limits: Limits = Limits()
    gateway: GatewayConfig = GatewayConfig()
    security: SecurityConfig = field(default_factory=SecurityConfig)
    users: Mapping[str, UserConfig] = field(default_factory=dict)
    metrics: MetricsConfig = MetricsConfig()
    undeclared_stores: str = _ClusterTable.undeclared_stores
    """The policy for stores that the cluster file does not declare. With "refuse", nodes reject their requests."""

    def metrics_address(self, node_id: str) -> tuple[str, int]:
        """Return the host and port of a node's metrics endpoint; port 0 means disabled.

        Nodes on the same host use consecutive ports.
        """
        node = self.node(node_id)
        neighbours = [each for each in self.nodes if _address(each.host, 0) == _address(node.host, 0)]
        port = self.metrics.port + neighbours.index(node) if self.metrics.port > 0 else 0
        return self.metrics.host or node.listens_on, port

    @property
    def ca(self) -> Path:
        """Path of the file that holds the cluster's CA certificates."""
        return self._certs / self.security.ca

    @property
    def _certs(self) -> Path:
        return Path(self.security.certs) if self.security.certs else self.data_dir / "certs"

    def pair(self, name: str) -> tuple[Path, Path]:
        """Return the paths of the certificate and the private key of a node or user."""
        cert, key = (self._certs / file.replace("{id}", name) for file in (self.security.cert, self.security.key))
        return cert, key

    @property
    def gateway_pair(self) -> tuple[Path, Path]:
        """Paths of the gateway's server certificate and its private key."""
        cert, key = self.gateway.cert, self.gateway.key
        return (self._certs / cert, self._certs / key) if cert else self.pair(GATEWAY_SERVER)

    @property
    def gateway_hosts(self) -> list[str]:
        """Host names for the gateway's certificate. If it listens on all interfaces, these include every
        node's host.
        """
        own = [node.host for node in self.nodes] if self.gateway.host in _ANYWHERE else [self.gateway.host]
        allowed = [re.sub(r":[0-9]+$", "", name).strip("[]") for name in self.gateway.allowed_hosts]
        return [*own, *allowed, "localhost", "127.0.0.1", "::1"]

    def check_reload(self, edited: Config) -> None:
        """Raise ConfigError unless nodes running with this configuration can reload their users from `edited`."""
        if edited.cluster_name != self.cluster_name:
            raise ConfigError(f'the file is for cluster "{edited.cluster_name}", not "{self.cluster_name}"')
        if edited.security.clients != self.security.clients:
            raise ConfigError(
                f'[security] clients = "{edited.security.clients}" cannot be applied by a reload; restart the nodes,'
                f' or set it back to "{self.security.clients}"'
            )

    def restart_keys(self, edited: Config, node_id: str = "") -> list[str]:
        """Return the names of the settings that `edited` changes, and that need a restart of the node `node_id`.

        Without `node_id`, return the changed settings of all nodes and the gateway. `data_dir` is then left out,
        because a command-line option can override it.
        """

        def keys(config: Config) -> dict[str, Any]:
            cluster = {"name": config.cluster_name, "undeclared_stores": config.undeclared_stores}
            tables = {
                "[cluster]": cluster | ({"data_dir": str(config.data_dir)} if node_id else {}),
                "[limits]": _file_keys(config.limits),
                "[security]": _file_keys(config.security),
                "[metrics]": _file_keys(config.metrics),
                "[gateway]": {} if node_id else _file_keys(config.gateway),
            }
            for node in config.nodes:
                if node_id in ("", node.id):
                    tables[f"[[nodes]] {node.id}:"] = {"host": node.host, "port": node.port, "listen": node.listens_on}
            return {f"{heading} {key}": value for heading, table in tables.items() for key, value in table.items()}

        if edited is self:
            return []
        now = keys(edited)
        return [key for key, value in keys(self).items() if not _is_same_value(value, now.get(key, value))]

    def check_gateway_user(self) -> None:
        """Raise ConfigError if the nodes require authentication and the gateway's user is not defined."""
        if self.security.clients == "users" and self.gateway.user not in self.users:
            raise ConfigError(
                f'the gateway connects as user "{self.gateway.user}", which the cluster file does not define; add'
                f" [users.{self.gateway.user}], or start without a gateway"
            )

    @property
    def is_local(self) -> bool:
        """Whether every node listens only on a loopback address."""
        return all(is_loopback(node.listens_on) for node in self.nodes)

    def node(self, node_id: str) -> NodeConfig:
        """Return the node with the given id. Raises ConfigError if there is none."""
        return self.nodes[self.node_index(node_id)]

    def node_index(self, node_id: str) -> int:
        """Return the position of a node in the cluster file. Raises ConfigError if there is no such node."""
        for index, node in enumerate(self.nodes):
            if node.id == node_id:
                return index
        names = ", ".join(node.id for node in self.nodes)
        raise ConfigError(
            f'there is no node "{node_id}" in the cluster "{self.cluster_name}"; its nodes are {names}. To add a'
            " node, add a [[nodes]] table to the cluster file"
        )

    def to_toml(self) -> str:
        """Serialize this configuration as a cluster file that `load` can read back. `data_dir` becomes absolute."""
        cluster = {"name": self.cluster_name, "partitions": self.partitions, "data_dir": str(self.data_dir.absolute())}
        if self.undeclared_stores != _ClusterTable.undeclared_stores:  # older versions reject this key
            cluster["undeclared_stores"] = self.undeclared_stores
        tables = [("[cluster]", cluster)]
        tables += [("[[nodes]]", _file_keys(node)) for node in self.nodes]
        tables += [(f"[stores.{_toml(name)}]", _store_keys(store)) for name, store in self.stores.items()]
        tables += [("[gateway]", _file_keys(self.gateway)), ("[security]", _file_keys(self.security))]
        if overrides := {
            key: value for key, value in vars(self.metrics).items() if value != getattr(MetricsConfig, key)
        }:
            tables += [("[metrics]", overrides)]  # omitted by default: older versions reject this table
        unset = {key for key in _NEWER_LIMITS if getattr(self.limits, key) == getattr(Limits(), key)}
        tables += [("[limits]", {key: value for key, value in _file_keys(self.limits).items() if key not in unset})]
        tables += [(f"[users.{_toml(name)}]", vars(user)) for name, user in self.users.items()]
        lines = [line for head, keys in tables for line in ("", head, *(f"{k} = {_toml(v)}" for k, v in keys.items()))]
        return "\n".join(lines[1:]) + "\n"


def load(path: str | Path) -> Config:
    """Load and validate a cluster file. A relative `data_dir` is resolved against the file's directory.

    Raises:
        ConfigError: The file is unreadable or invalid. The message names the file, the key, its value and what is
            expected.
    """
    path = Path(path)
    try:
        return parse(_read_text(path), path.parent)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from error


class CachedFile:
    """A cluster file that is parsed again only after it has changed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._cached: tuple[str, Config] | None = None

    def load(self) -> Config:
        """Load and validate the cluster file. Return the previous `Config` object if the text is unchanged.

        A pipe is read only once, because a second read would find nothing or block.
        """
        if self._cached is not None and os.path.exists(self._path) and not os.path.isfile(self._path):
            return self._cached[1]
        try:
            text = _read_text(self._path)
            if self._cached is None or self._cached[0] != text:
                self._cached = text, parse(text, self._path.parent)
        except ConfigError as error:
            raise ConfigError(f"{self._path}: {error}") from error
        return self._cached[1]


def parse(text: str, folder: Path) -> Config:
    """Parse the text of a cluster file, resolving relative paths against `folder`. Raises ConfigError if
    it is invalid.
    """
    return _from_tables(parse_toml(text), folder)


def local(nodes: int, data_dir: str | Path = ".kvnode", *, port: int = LOCAL_PORT, name: str = "local") -> Config:
    """Return a configuration for `nodes` nodes on this machine, on consecutive ports, each in its own zone.

    The replication factor is 3, or `nodes` if that is smaller.

    Raises:
        ConfigError: `nodes` is out of range, or the ports would exceed 65535.
    """
    limit = min(NODES_MAX, 65536 - port)
    if not 1 <= nodes <= limit:
        raise ConfigError(f"cannot configure {nodes} nodes starting at port {port}; expected 1 to {limit} nodes")
    members = tuple(NodeConfig(f"n{i}", "127.0.0.1", port + i - 1, zone=f"zone{i}") for i in range(1, nodes + 1))
    store = StoreConfig(replicas=min(StoreConfig.replicas, nodes))
    stores = {DEFAULT_STORE: store, DAPR_STORE: replace(store, name=DAPR_STORE)}
    stores |= {name: replace(store, name=name, type=type_) for name, type_ in MERGING_STORES}
    return _checked(Config(name, members, Path(data_dir), stores=stores))


def partitions_for(nodes: int) -> int:
    """Return a partition count that spreads keys evenly over a new cluster: about 64 partitions per node."""
    return max(_ClusterTable.partitions, min(4096, 1 << (64 * nodes - 1).bit_length()))


def _read_text(path: Path) -> str:
    try:
        return read_text(path)
    except FileNotFoundError as error:
        raise ConfigError("no such file; specify a cluster file with --config") from error
    except OSError as error:
        raise ConfigError(f"the file cannot be read: {error.strerror}") from error


def _from_tables(raw: Mapping[str, Any], folder: Path) -> Config:
    check_keys(raw, ("cluster", "nodes", "stores", "gateway", "security", "users", "limits", "metrics"), "top level")
    if "cluster" not in raw:
        raise ConfigError("the [cluster] table, which sets the cluster's name, is missing")
    cluster = _ClusterTable(**read_table(_ClusterTable, raw["cluster"], "[cluster]"))
    config = Config(
        cluster_name=cluster.name,
        nodes=_nodes(raw.get("nodes", [])),
        data_dir=folder / cluster.data_dir,
        partitions=cluster.partitions,
        undeclared_stores=cluster.undeclared_stores,
        stores=_stores(check_mapping(raw.get("stores", {}), "[stores]")),
        limits=Limits(**read_table(Limits, raw.get("limits", {}), "[limits]")),
        gateway=_gateway(raw.get("gateway", {}), folder),
        metrics=MetricsConfig(**read_table(MetricsConfig, raw.get("metrics", {}), "[metrics]")),
        security=read_security(raw.get("security", {}), folder),
        users={name: read_user(name, table) for name, table in check_mapping(raw.get("users", {}), "[users]").items()},
    )
    return _checked(config)


def _nodes(raw: object) -> tuple[NodeConfig, ...]:
    if not isinstance(raw, list):
        raise ConfigError("nodes must be an array of tables; write [[nodes]], with double brackets, before each node")
    return tuple(NodeConfig(**read_table(NodeConfig, table, f"[[nodes]] number {i}")) for i, table in enumerate(raw, 1))


def _gateway(raw: object, folder: Path) -> GatewayConfig:
    gateway = GatewayConfig(**read_table(GatewayConfig, raw, "[gateway]"))
    if not gateway.resources_path:
        return gateway
    return replace(gateway, resources_path=str((folder / gateway.resources_path).absolute()))


def _stores(raw: Mapping[str, Any]) -> dict[str, StoreConfig]:
    """Parse the [stores.*] tables.

    Each store inherits the keys that [stores.default] sets explicitly, except for the size limit and `hash_tags`.
    Derived values, such as default quorum sizes, are not inherited. A store that evicts keys creates a tombstone for
    most puts, so its `gc_grace` defaults to the minimum.
    """
    shared = read_table(StoreConfig, raw.get(DEFAULT_STORE, {}), f"[stores.{DEFAULT_STORE}]")
    stores = {DEFAULT_STORE: StoreConfig(**shared)}
    shared = {key: value for key, value in shared.items() if key not in (*BUDGET_KEYS, "hash_tags")}
    for name, table in raw.items():
        own = read_table(StoreConfig, table, _store_heading(name))
        if own.get("when_full") == "evict" and name != DEFAULT_STORE:  # undeclared stores share the default's gc_grace
            own.setdefault("gc_grace_s", shared.get("gc_grace_s", GC_GRACE_MIN_S))
        stores[name] = StoreConfig(**{**shared, **own, "name": name})
    return stores


def _checked(config: Config) -> Config:
    """Return `config` after checking the constraints between its settings. Raises ConfigError."""
    if config.security.clients == "local":
        _check_loopback(config.nodes)
    _check_nodes(config.nodes)
    for store in config.stores.values():
        _check_store(store, len(config.nodes))
        check_grace(store, config.limits)
    _check_limits(config.limits)
    _check_gateway(config.gateway, config.nodes)
    _check_metrics(config)
    check_users(config.security, config.users)
    return config


def _check_loopback(nodes: tuple[NodeConfig, ...]) -> None:
    """Reject non-loopback listen addresses, so that an unauthenticated cluster is never exposed by accident (S4)."""
    for node in nodes:
        if not is_loopback(node.listens_on):
            key = "listen" if node.listen else "host"
            raise ConfigError(
                f'[[nodes]] "{node.id}" {key} = "{node.listens_on}" is reachable from other machines, but [security]'
                ' clients = "local" does not authenticate clients; set clients = "users" and run `kvnode certs`, or set'
                ' clients = "open" if the network is trusted'
            )


def _check_nodes(nodes: tuple[NodeConfig, ...]) -> None:
    if not 1 <= len(nodes) <= NODES_MAX:
        raise ConfigError(f"the file defines {len(nodes)} nodes; expected 1 to {NODES_MAX} [[nodes]] tables")
    for node in nodes:
        if not NAME.fullmatch(node.id):
            raise ConfigError(f'[[nodes]] id = "{node.id}" is not a valid name; use letters, digits, ".", "_" and "-"')
        _check_host(node)
    if (duplicate := first_duplicate(node.id for node in nodes)) is not None:
        raise ConfigError(f'two [[nodes]] have the id "{duplicate}"; node ids must be unique')
    if (duplicate := first_duplicate(_address(node.host, node.port) for node in nodes)) is not None:
        both = " and ".join(node.id for node in nodes if _address(node.host, node.port) == duplicate)
        raise ConfigError(f"{both} have the same address {duplicate}; nodes on one host need different ports")


def _check_host(node: NodeConfig) -> None:
    for key in ("host", "listen"):
        if any(c.isspace() for c in getattr(node, key)):
            raise ConfigError(
                f'[[nodes]] "{node.id}" {key} = "{getattr(node, key)}" contains whitespace; expected a name or address'
            )
    if node.host in _ANYWHERE:
        raise ConfigError(
            f'[[nodes]] "{node.id}" host = "{node.host}" is a wildcard address; set listen = "{node.host}",'
            " and set host to the name or address that clients and other nodes connect to"
        )


def _address(host: str, port: int) -> str:
    return f"{'127.0.0.1' if host.lower() == 'localhost' else host.lower()}:{port}"


def check_store_name_and_type(store: StoreConfig) -> None:
    """Raise ConfigError if the store's name is invalid, or if it is the default store and holds CRDTs."""
    where = _store_heading(store.name)
    if not is_store(store.name):
        raise ConfigError(f"{where}: a store name must be 1 to {STORE_BYTES_MAX} bytes of UTF-8 without NUL")
    if store.name == DEFAULT_STORE and store.type != StoreConfig.type:
        raise ConfigError(
            f'{where} type = "{store.type}": the default store must have type "value"; define a separate store'
        )


def check_budget(store: StoreConfig) -> None:
    """Raise ConfigError if the store has `when_full = "evict"`, but has no `bytes_max` or holds CRDTs."""
    where = f'{_store_heading(store.name)} when_full = "evict"'
    if store.when_full == "evict" and not store.bytes_max:
        raise ConfigError(f"{where} needs a budget; set bytes_max in the same table, or remove when_full")
    if store.when_full == "evict" and store.type != StoreConfig.type:
        raise ConfigError(
            f'{where} does not work with type = "{store.type}", because a deleted CRDT keeps its metadata;'
            ' set when_full = "refuse"'
        )


def _check_store(store: StoreConfig, nodes: int) -> None:
    check_store_name_and_type(store)
    check_budget(store)
    where, n = _store_heading(store.name), store.replicas
    if n > nodes:
        raise ConfigError(f"{where} replicas = {n} is more than the {nodes} nodes; add nodes or lower replicas")
    for key in ("q1", "q2", "r", "w"):
        if getattr(store, key) > n:
            raise ConfigError(f"{where} {key} = {getattr(store, key)} is more than replicas = {n}; expected 1 to {n}")
    if store.q1 + store.q2 <= n:
        raise ConfigError(
            f"{where} q1 + q2 = {store.q1} + {store.q2} = {store.q1 + store.q2} <= replicas = {n}: quorums that do not"
            f" intersect can lose a strong write; q1 + q2 must be at least {n + 1}"
        )


def check_grace(store: StoreConfig, limits: Limits) -> None:
    """Raise ConfigError unless a stalled link times out well before the store's tombstones are purged.

    Without this check, a write that is delayed on such a link could resurrect a deleted key (R37).
    """
    if limits.link_silence_s > store.gc_grace_s / 2:
        raise ConfigError(
            f"{_store_heading(store.name)} gc_grace = {store.gc_grace_s} is less than twice [limits] link_silence_s ="
            f" {limits.link_silence_s:g}: a write delayed on a stalled link could resurrect a purged key;"
            " raise gc_grace or lower link_silence_s"
        )


def _check_limits(limits: Limits) -> None:
    for low, high in (
        ("timeout_s", "timeout_s_max"),
        ("reconnect_min_s", "reconnect_max_s"),
        ("backoff_min_s", "backoff_max_s"),
        ("hedge_min_s", "hedge_max_s"),
        ("heartbeat_s", "link_silence_s"),
        ("frame_bytes_max", "outbox_bytes_max"),
        ("value_bytes_max", "clients_bytes_max"),
    ):
        smaller, larger = getattr(limits, low), getattr(limits, high)
        if smaller > larger:
            why = " (4 * value_bytes_max + 1 MiB)" if low == "frame_bytes_max" else ""
            raise ConfigError(f"[limits] {low} = {smaller}{why} is more than {high} = {larger}; raise {high}")


def _check_gateway(gateway: GatewayConfig, nodes: tuple[NodeConfig, ...]) -> None:
    taken = {_address(node.host, node.port): f"the port of node {node.id}" for node in nodes}
    for key in ("http_port", "grpc_port"):
        address = _address(gateway.host, getattr(gateway, key))
        if address in taken:
            raise ConfigError(
                f"[gateway] {key} = {getattr(gateway, key)} is also {taken[address]}; choose another port"
            )
        taken[address] = f"[gateway] {key}"
    for name in gateway.allowed_hosts:
        if not _HOST.fullmatch(name):
            raise ConfigError(
                f'[gateway] allowed_hosts contains "{name:.80}"; expected a host name with an optional port,'
                ' such as "shop.example" or "localhost:5173"'
            )
    if bool(gateway.cert) != bool(gateway.key):
        raise ConfigError(
            "[gateway] sets only one of cert and key; set both, or neither to use the files from `kvnode certs`"
        )
    if gateway.bodies_bytes_max < gateway.body_bytes_max:
        raise ConfigError(
            f"[gateway] bodies_bytes_max = {gateway.bodies_bytes_max} is less than body_bytes_max ="
            f" {gateway.body_bytes_max}; raise bodies_bytes_max"
        )


def _check_metrics(config: Config) -> None:
    metrics, gateway = config.metrics, config.gateway
    if config.security.clients == "local" and metrics.host and not is_loopback(metrics.host):
        raise ConfigError(
            f'[metrics] host = "{metrics.host}" is reachable from other machines, but [security] clients = "local"'
            ' does not authenticate clients; set clients = "users", or "open" if the network is trusted'
        )
    taken = {_address(node.host, node.port): f"used by node {node.id}" for node in config.nodes}
    taken |= {_address(gateway.host, port): "used by the gateway" for port in (gateway.http_port, gateway.grpc_port)}
    for node in config.nodes if metrics.port > 0 else ():
        _, port = config.metrics_address(node.id)
        if conflict := "above 65535" if port > 65535 else taken.get(_address(node.host, port)):
            raise ConfigError(
                f"[metrics] port = {metrics.port} gives {node.id} port {port}, which is {conflict}; choose another"
            )


_NEWER_LIMITS = ("prefix_watches_max", "prefix_watch_keys_max", "repair_bytes_per_s", "repair_operations_per_s")
"""The [limits] keys that `Config.to_toml` omits when they have their default values.

They are omitted because earlier releases would reject either the key itself or its default value.
"""


def _is_same_value(one: object, other: object) -> bool:
    """Return whether two values of a setting are equal.

    Paths are resolved first, because they depend on the path by which the cluster file was opened.
    """
    if one != other and isinstance(one, str) and isinstance(other, str) and os.path.isabs(one) and os.path.isabs(other):
        return os.path.realpath(one) == os.path.realpath(other)
    return one == other


def _file_keys(table: object) -> dict[str, Any]:
    return {key: getattr(table, item.name) for key, (item, _) in table_fields(type(table)).items()}


def _store_keys(store: StoreConfig) -> dict[str, Any]:
    """Return the settings to write in a store's [stores.NAME] table.

    The size limit and `hash_tags` are omitted unless they are set, because earlier releases reject those keys.
    """
    unset = {*(() if store.bytes_max else BUDGET_KEYS), *(() if store.hash_tags else ("hash_tags",))}
    return {key: value for key, value in _file_keys(store).items() if key not in unset}


def format_store(name: str, keys: Mapping[str, Any]) -> str:
    """Format the table of the store `name` with `keys` for a cluster file."""
    heading = name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _toml(name)
    return "\n".join([f"[stores.{heading}]", *(f"{key} = {_toml(value)}" for key, value in keys.items())])


def _store_heading(name: str) -> str:
    """Return the heading of a store's table for a message. A name with control characters is quoted as in the file."""
    return f"[stores.{name if name.isprintable() else _toml(name)}]"


def _toml(value: object) -> str:
    if isinstance(value, str):  # JSON string escapes are valid TOML, but TOML also requires DEL to be escaped
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, bool):
        return json.dumps(value)
    if isinstance(value, Rule):
        return f"{{ {', '.join(f'{key} = {_toml(each)}' for key, each in vars(value).items())} }}"
    if isinstance(value, tuple):
        return f"[{', '.join(map(_toml, value))}]"
    return repr(value)
