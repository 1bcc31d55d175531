"""A stand-in for the system's resolver, whose replies a test can hold back."""

from __future__ import annotations

import socket
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch


class NameServer:
    """Resolves the names in `addresses`. A name that starts with "slow" gets no reply until `replies` is set."""

    def __init__(self, addresses: dict[str, list[str]]) -> None:
        self.addresses = addresses
        self.lookups = Counter[str]()
        self.replies = threading.Event()

    def getaddrinfo(self, host: str, port: Any, *_: Any, **__: Any) -> list[Any]:
        self.lookups[host] += 1
        if host.startswith("slow"):
            self.replies.wait()
        if host not in self.addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, port)) for address in self.addresses[host]]


@contextmanager
def name_server(addresses: dict[str, list[str]] | None = None) -> Iterator[NameServer]:
    """Replace the resolver. Use other names in each test, because a process reuses a slow lookup's result."""
    server = NameServer(addresses or {})
    with patch("socket.getaddrinfo", server.getaddrinfo):
        try:
            yield server
        finally:
            server.replies.set()
