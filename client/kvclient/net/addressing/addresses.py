"""Parsing of seed addresses, given as "host:port" strings or as the path of the cluster file.

Only the host and port of each node, the cluster name and the CA location are read from `cluster.toml`, so the client
accepts files that contain keys of a newer version.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from kvclient.errors import ConfigError, InvalidRequest
from kvclient.net.addressing import files

_PORT_MAX = 65535


class Address(NamedTuple):
    """The host and port on which a node listens."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Seeds(NamedTuple):
    """The addresses to connect to first, the expected cluster name ("" for any) and the CA file ("" for no TLS)."""

    addresses: tuple[Address, ...]
    cluster: str
    ca: str = ""


def parse_seeds(where: str | os.PathLike[str] | Iterable[str]) -> Seeds:
    """Parse `where`: "host:port" addresses, comma-separated or as an iterable, or the path of cluster.toml.

    Raises:
        InvalidRequest: An address is malformed.
        ConfigError: The file is unreadable or invalid.
    """
    if isinstance(where, os.PathLike) or (isinstance(where, str) and where.lower().endswith(".toml")):
        return _read_cluster_file(Path(where))
    if isinstance(where, str):
        where = where.split(",")
    try:
        addresses = tuple(dict.fromkeys(_address(text) for text in where))
    except TypeError as error:
        raise InvalidRequest(
            f"expected host:port addresses or a path to cluster.toml, not {type(where).__name__}"
        ) from error
    if not addresses:
        raise InvalidRequest("no address given: pass at least one node as host:port")
    return Seeds(addresses, "")


def _address(text: object) -> Address:
    if not isinstance(text, str):
        raise InvalidRequest(f"an address must be str, not {type(text).__name__}")
    if "://" in text or "@" in text or "?" in text:  # not quoted, because it may contain a token
        raise InvalidRequest("expected host:port, not a URL: pass a URL on its own, with all hosts in it")
    if "/" in text:
        raise InvalidRequest(f"invalid address {text!r:.80}: use host:port, without a scheme or a path")
    host, colon, port = text.strip().rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not colon or not host or not _is_port(port):
        raise InvalidRequest(f"invalid address {text!r:.80}: use host:port with a port from 1 to {_PORT_MAX}")
    return Address(host, int(port))


def _is_port(text: str) -> bool:
    return len(text) <= 5 and text.isascii() and text.isdigit() and 0 < int(text) <= _PORT_MAX


def _read_cluster_file(path: Path) -> Seeds:
    try:
        table = files.parse_toml(files.read_text(path))
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror or error}") from error
    except (ConfigError, ValueError) as error:
        raise ConfigError(f"{path}: {error}") from error
    nodes = table.get("nodes")
    if not isinstance(nodes, list) or not nodes:
        raise ConfigError(f"{path} has no [[nodes]]: the client needs the host and port of at least one node")
    cluster = table.get("cluster", {})
    name = cluster.get("name", "") if isinstance(cluster, dict) else None
    if not isinstance(name, str):
        raise ConfigError(f"{path}: [cluster] name must be a string, not {name!r:.80}")
    return Seeds(tuple(_node_address(path, node) for node in nodes), name, _ca_path(path, table))


def _ca_path(path: Path, table: dict[str, Any]) -> str:
    """Return the path of the CA file if the cluster file requires clients to authenticate, otherwise ""."""
    security = table.get("security")
    cluster = table.get("cluster", {})
    if not isinstance(security, dict) or security.get("clients") != "users":
        return ""
    if security.get("certs"):
        certs = files.resolve_path(path.parent, str(security["certs"]))
    else:
        certs = files.resolve_path(path.parent, str(cluster.get("data_dir", ".kvnode"))) / "certs"
    return str(files.resolve_path(certs, str(security.get("ca", "ca.pem"))))


def _node_address(path: Path, node: Any) -> Address:
    host, port = (node.get("host"), node.get("port")) if isinstance(node, dict) else (None, None)
    if not isinstance(host, str) or not host or type(port) is not int or not 0 < port <= _PORT_MAX:
        raise ConfigError(f"{path}: invalid address in [[nodes]]: host {host!r:.80}, port {port!r:.80}")
    return Address(host, port)
