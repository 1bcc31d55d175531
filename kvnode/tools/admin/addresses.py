"""Decide whether two lists of addresses have one in common, however its host is spelled.

`kvnode apply` uses this to notice a cluster file that describes another cluster than the selected one.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Collection
from contextlib import suppress

from kvnode.config.cluster import canonical_address

_RESOLVE_TIMEOUT_S = 5.0

Addresses = Collection[tuple[str, int]]


def split(address: str) -> tuple[str, int]:
    """Return the host and port of an address that a node has reported."""
    host, _, port = address.rpartition(":")
    return host, int(port)


def overlap(ours: Addresses, theirs: Addresses) -> bool:
    """Return whether an address is in both lists, as written or else once the names are resolved.

    A name that does not resolve in time equals only itself.
    """
    if {canonical_address(*each) for each in ours} & {canonical_address(*each) for each in theirs}:
        return True
    ports = {port for _, port in ours} & {port for _, port in theirs}
    ips = _resolve({host for host, port in (*ours, *theirs) if port in ports})
    resolved = {(ip, port) for host, port in ours for ip in ips.get(host, ())}
    return any((ip, port) in resolved for host, port in theirs for ip in ips.get(host, ()))


def _resolve(hosts: Collection[str]) -> dict[str, set[str]]:
    ips: dict[str, set[str]] = {}

    def look_up(host: str) -> None:
        with suppress(OSError, UnicodeError):
            ips[host] = {str(address[0]) for *_, address in socket.getaddrinfo(host, None)}

    # A lookup cannot be cancelled, and an executor's thread would keep the process from exiting.
    threads = [threading.Thread(target=look_up, args=(host,), daemon=True) for host in hosts]
    until_s = time.monotonic() + _RESOLVE_TIMEOUT_S
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, until_s - time.monotonic()))
    return dict(ips)
