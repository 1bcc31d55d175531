"""Refuses another account's server on a port of this account's local cluster (S19).

While a local cluster is stopped, any account can listen on 127.0.0.1:7401, and without TLS it could pass for a node.
Another account's server is not wrong in itself, because root may use a user's cluster, and a cluster may be open to
all. The client therefore needs a record of what to expect, as SSH does with its known hosts:

    ~/.local/state/kvnode/ports/7401 -> /home/ada/shop/.kvnode

`kvnode up` makes this link. While its target exists, a server on that loopback port must run as this account, as root,
or as the owner of the target. A port without a link costs one `stat`.

Only Linux tells an account who owns another account's socket, so other systems make no link and no check.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvclient.net.addressing import socket_owners
from kvclient.net.addressing.socket_owners import CLOSED, End, parse_end

_FOLDER: Final = "~/.local/state/kvnode/ports"
_ROOT: Final = 0
_IPV6_LOOPBACK: Final = bytes(15) + b"\x01"
_TCP_ESTABLISHED: Final = b"\x01"
_SERVER_GONE: Final = "it closed the connection before its account was checked"


def record(ports: Iterable[int], data_dir: Path) -> None:
    """Link `ports` to the cluster in `data_dir`, and remove the links of deleted clusters. Raises OSError."""
    # Under sudo, HOME may be another account's, which could not use a folder that root has created there.
    if sys.platform != "linux" or os.stat(os.path.expanduser("~")).st_uid != os.geteuid():
        return
    folder = Path(os.path.expanduser(_FOLDER))
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for link in folder.iterdir():
        if not os.path.exists(link):
            link.unlink(missing_ok=True)
    for port in ports:
        link = folder / str(port)
        link.unlink(missing_ok=True)
        link.symlink_to(data_dir.absolute())


def why_untrusted(connection: Any, port: int) -> str:
    """Return why the server of a connection without TLS must get no request, or "" if it may.

    `connection` is the socket to `port`, or None in a simulation. Call this once the server has replied, because a
    connection has no owner until it is accepted.
    """
    if sys.platform != "linux" or connection is None:
        return ""
    link = f"{os.path.expanduser(_FOLDER)}/{port}"
    try:
        expected = os.stat(link).st_uid
    except OSError:
        return ""
    try:
        server, client = parse_end(*connection.getpeername()[:2]), parse_end(*connection.getsockname()[:2])
    except OSError:
        return _SERVER_GONE
    if not _is_loopback(server):
        return ""
    owner = _owner(server, client)
    if owner is None:
        # A server behind a firewall rule, or on WSL's Windows, has no socket here. Neither has one that has just ended
        # the connection, but the replies that it sent in advance could still be read.
        return "" if _is_established(connection) else _SERVER_GONE
    if owner == CLOSED:
        return _SERVER_GONE
    if owner in (os.geteuid(), _ROOT, expected):
        return ""
    return (
        f"another account (user id {owner}) listens on the port of your local cluster in {os.path.realpath(link)};"
        f" stop that process and start your cluster, or delete {link} if you trust that account"
    )


def _is_loopback(end: End) -> bool:
    return end.address[0] == 127 if len(end.address) == 4 else end.address == _IPV6_LOOPBACK


def _owner(server: End, client: End) -> int | None:
    for lookup in (socket_owners.ask_kernel, socket_owners.read_tables):
        with suppress(OSError):  # a sandbox may forbid either lookup
            if (owner := lookup(server, client)) is not None:
                return owner
    return None


def _is_established(connection: Any) -> bool:
    try:
        return bool(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == _TCP_ESTABLISHED)
    except OSError:  # WSL 1 has neither the lookups nor this option
        return True
