"""The startup settings of the gateway and the component: stores, addresses and limits.

`kvnode.tools.cli` and `component_files` build them from `cluster.toml`, command-line options and Dapr component files.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kvclient import Consistency
from kvnode.util.accounts import AccountCheck

TYPE = "state.kvnode"
"""The Dapr component type of a kvnode state store."""
SEPARATOR = "||"
"""Separates the key prefix from the key, and is therefore not allowed in a user's key."""


@dataclass(frozen=True, slots=True)
class DaprStore:
    """The mapping of one Dapr store name to a store in the cluster, with its key prefix and defaults."""

    name: str
    store: str
    """The name of the store in the cluster."""
    key_prefix: str = ""
    """Prepended to every key and stripped from responses. It is empty or ends in `SEPARATOR`."""
    ttl_s: float | None = None
    """Default TTL of writes in seconds. None uses the cluster's setting, and 0 means no expiry."""
    consistency: Consistency | None = None
    """Default consistency of requests. None uses the cluster's setting."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The resource limits of the gateway or the component."""

    body_bytes_max: int = 4 * 1024 * 1024
    """Maximum bytes of one HTTP request body or one gRPC message."""
    bodies_bytes_max: int = 256 * 1024 * 1024
    """Maximum total bytes of all bodies being received or processed. Further requests are rejected as overloaded."""
    header_bytes_max: int = 16 * 1024
    """Maximum bytes of the request line and headers together."""
    connections_max: int = 1024
    requests_in_flight_max: int = 4096
    """Maximum requests in progress. Further requests are rejected as overloaded."""
    request_timeout_s: float = 30.0
    """Seconds that a client may take to send one request before its connection is closed."""
    keep_alive_s: float = 75.0
    """Seconds that an idle connection stays open."""
    live_pages_max: int = 16
    """Maximum number of browser pages that may show the gateway's dashboard at once. 0 disables the dashboard."""


@dataclass(frozen=True, slots=True)
class GatewaySettings:
    """All settings of the gateway process."""

    seeds: tuple[str, ...]
    """The "host:port" addresses of the cluster's nodes."""
    cluster: str
    """The expected cluster name. The process does not connect to a cluster with another name."""
    stores: Mapping[str, DaprStore]
    app_id: str = ""
    host: str = "127.0.0.1"
    http_port: int = 3500
    """The port of the HTTP API; 0 selects any free port."""
    grpc_port: int = 50001
    """The port of the gRPC API; 0 selects any free port."""
    is_local: bool = True
    """Whether only this machine can reach `host`."""
    allowed_hosts: tuple[str, ...] = ()
    """Additional host names under which browsers may reach the gateway. A name without a port matches any port."""
    tls: tuple[Path, Path] | None = None
    """The paths of the server certificate and its private key. None disables TLS."""
    token: str = field(default="", repr=False)
    """The token that callers must send as `dapr-api-token`. With "", they need none."""
    accounts: AccountCheck | None = None
    """The check of each caller's account (S17), or None if any account may call."""
    allow_shutdown: bool = False
    """Whether a request may stop the gateway (`POST /v1.0/shutdown`)."""
    ignore_shutdown: bool = False
    """Whether such a request succeeds without any effect, as under `kvnode chaos`."""
    bounds: Bounds = Bounds()


@dataclass(frozen=True, slots=True)
class ComponentSettings:
    """All settings of the pluggable component process."""

    seeds: tuple[str, ...]
    """The "host:port" addresses of the cluster's nodes."""
    cluster: str
    """The expected cluster name. The process does not connect to a cluster with another name."""
    directory: Path
    """The directory that holds the store settings received from sidecars. The process locks it exclusively."""
    socket: Path | None = None
    """The path of the component's Unix socket, or None for a path in Dapr's default folder (see `unix_socket`).

    Dapr names the component after the socket's file name, without `.sock`.
    """
    socket_mode: int = 0o660
    """The permission bits of the socket. The default admits a sidecar that runs as another user in the same group."""
    bounds: Bounds = Bounds(body_bytes_max=64 * 1024 * 1024)
    """The resource limits.

    The body limit is higher than the gateway's, because a sidecar may accept larger bodies and batches items into one
    message.
    """
    drain_s: float = 10.0
    """Seconds that in-flight calls have to finish at shutdown."""
