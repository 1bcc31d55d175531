"""Opens the gateway's listening sockets. A failure gives the same one-line error for HTTP and for gRPC."""

from __future__ import annotations

import errno
import socket

BACKLOG = 1024
_NO_IPV6 = (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT, errno.EADDRNOTAVAIL)


class AddressError(Exception):
    """The gateway cannot listen on an address. The message gives the cause and the remedy in one line."""


def listen(host: str, port: int, setting: str) -> list[socket.socket]:
    """Return a listening socket for every address of `host`. Port 0 selects any free port.

    As in gRPC, a wildcard covers IPv4 and, if the machine has it, IPv6.

    Raises AddressError, whose message names `setting`, the configuration key of the port.
    """
    sockets: list[socket.socket] = []
    try:
        name = None if host in ("0.0.0.0", "::") else host
        found = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        has_ipv4 = any(family == socket.AF_INET for family, *_ in found)
        for family, _, _, _, address in found:
            if sockets and port == 0:
                break
            try:
                opened = socket.create_server((str(address[0]), int(address[1])), family=family, backlog=BACKLOG)
            except OSError as error:
                if has_ipv4 and family == socket.AF_INET6 and error.errno in _NO_IPV6:
                    continue
                raise
            sockets.append(opened)
            # Accepted connections inherit TCP_NODELAY. A response takes two writes, and with Nagle's algorithm the
            # second would wait for an ACK that clients delay by 40 ms. asyncio sets the option only on sockets that it
            # creates itself.
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    except (OSError, UnicodeError) as error:
        for opened in sockets:
            opened.close()
        raise AddressError(f"cannot listen on {host}:{port}: {_describe_error(error, setting)}") from error
    return sockets


def check(host: str, port: int, setting: str) -> None:
    """Raise AddressError if the address cannot be bound. The check binds the address and releases it again.

    Call this before passing the address to a library whose own bind errors are unclear.
    """
    for opened in listen(host, port, setting):
        opened.close()


def _describe_error(error: OSError | UnicodeError, setting: str) -> str:
    if isinstance(error, OSError) and error.errno == errno.EADDRINUSE:
        return f"address already in use; stop the other process or choose another {setting}"
    reason = (error.strerror if isinstance(error, OSError) else None) or str(error)
    if isinstance(error, socket.gaierror | UnicodeError) or error.errno == errno.EADDRNOTAVAIL:
        return f"{reason}; choose another host"
    return f"{reason}; choose another {setting}"
