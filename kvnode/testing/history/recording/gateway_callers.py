"""Finds the processes that call a recorded gateway, so that `kvnode chaos` can tell a Dapr service from its launcher.

The search is that of `ss -p`. /proc/net/tcp maps the caller's port to a socket, and /proc/PID/fd maps the socket to a
process. It runs during the request, because many clients close their connection after each reply.

Limits: it needs Linux. It blocks the gateway, so the requests that follow a search closely get none.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from kvnode.util.current_request import Peer

TIME_SHARE_MAX: Final = 0.02
"""The share of the gateway's time that the searches may take."""


class GatewayCallers:
    """Passes the id of each calling process that it finds to `on_found`, once."""

    def __init__(self, on_found: Callable[[int], None]) -> None:
        self._on_found = on_found
        self._found: set[int] = set()
        self._last_port = 0
        self._next_search_s = 0.0

    def note(self, peer: Peer) -> None:
        """Look for the process at `peer`, which waits for a reply, unless the last search is too recent."""
        began_s = time.monotonic()
        if began_s < self._next_search_s:
            return
        port = _port(peer)
        if port in (0, self._last_port):
            return
        self._last_port = port
        cpu_before_s = time.thread_time()
        process = _owner(set(_sockets(port)))
        self._next_search_s = began_s + (time.thread_time() - cpu_before_s) / TIME_SHARE_MAX
        if process is not None and process not in self._found:
            self._found.add(process)
            self._on_found(process)


def _port(peer: Peer) -> int:
    """Return the caller's TCP port, or 0."""
    if isinstance(peer, str):
        return int(peer.rpartition(":")[2]) if peer.startswith(("ipv4:", "ipv6:")) else 0
    return peer[1] if peer else 0


def _sockets(port: int) -> Iterator[str]:
    """Yield the open sockets with this local port, as /proc/PID/fd names them."""
    for table in ("tcp", "tcp6"):  # Java and gRPC reach an IPv4 address through an IPv6 socket
        with suppress(OSError), open(f"/proc/net/{table}", encoding="ascii") as rows:
            for row in rows:
                _, local, _, _, _, _, _, _, _, inode, *_ = row.split()
                if local.endswith(f":{port:04X}") and inode != "0":
                    yield f"socket:[{inode}]"


def _owner(sockets: set[str]) -> int | None:
    """Return a process that has one of these sockets."""
    if not sockets:
        return None
    gateway = os.getpid()
    processes = map(int, filter(str.isdigit, os.listdir("/proc")))
    # The program starts after the gateway, and a process that opens a socket before a child that inherits it.
    in_order = sorted(processes, key=lambda process: (process <= gateway, process))
    return next((process for process in in_order if not sockets.isdisjoint(_open_files(process))), None)


def _open_files(process: int) -> list[str]:
    files = []
    with suppress(OSError):  # it has ended, or belongs to another user
        for descriptor in os.listdir(f"/proc/{process}/fd"):
            with suppress(OSError):
                files.append(os.readlink(f"/proc/{process}/fd/{descriptor}"))
    return files
