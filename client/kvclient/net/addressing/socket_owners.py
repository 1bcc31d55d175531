"""Ask the operating system which account owns a TCP socket on this machine, as an ident server does (RFC 1413).

Both ends of a loopback connection are local sockets. A server on 127.0.0.1:7401 whose peer is 127.0.0.1:50000
therefore finds its caller by looking up the socket from port 50000 to port 7401. A client finds its
server in the same way.

- `ask_kernel` is for Linux, and takes constant time.
- `read_tables` is for Linux without netlink, as under gVisor or our systemd unit. Its time grows with the sockets.
- `ProcessSearch` is for macOS. Its time grows with the processes.

Each returns the owner's user id, or None if it finds no such socket, and raises OSError if it cannot search.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

CLOSED: Final = -1
"""The owner of a socket that its process has closed. Linux keeps such a socket for a while, and may call it root's."""


class End(NamedTuple):
    """One end of a connection. Create it with `parse_end`, so that equal addresses have equal bytes."""

    address: bytes
    """4 bytes for IPv4, and 16 for IPv6."""
    port: int


Lookup = Callable[[End, End], int | None]
"""Returns the owner of the socket that has the first end as its own, and the second as its peer."""

_MAPPED: Final = bytes(10) + b"\xff\xff"
_MAPPED_LOOPBACK_OF_MACOS: Final = bytes(12) + b"\x7f"
"""macOS keeps the IPv4 address of an IPv6 socket without the prefix, so psutil reports ::127.0.0.1."""


def parse_end(host: str, port: int) -> End:
    """Return the end at the IP address `host`. An IPv4-mapped address becomes the IPv4 address that it stands for."""
    address = socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host.partition("%")[0])
    return End(address[12:] if address.startswith((_MAPPED, _MAPPED_LOOPBACK_OF_MACOS)) else address, port)


# -- Linux: sock_diag(7), with the structures of <linux/inet_diag.h>

_AF_NETLINK: Final = 16
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_NLMSG_ERROR: Final = 2
_TCP_LISTEN: Final = 10
_ALL_STATES: Final = 0xFFFFFFFF
_LOOPBACK_INTERFACE: Final = 1
_NO_COOKIE: Final = b"\xff" * 8
_HEADER: Final = struct.Struct("=IHH8x")
"""`nlmsghdr`: the length, the type and the flags."""
_REQUEST: Final = struct.Struct("=BB2xI36sI8s")
"""`inet_diag_req_v2`: the family, the protocol, the states, both ends, the interface and the cookie."""
_ENDS: Final = struct.Struct("!HH16s16s")
_REPLY: Final = struct.Struct("=xB62xII")
"""`inet_diag_msg`: the state, the user id and the inode."""
_ERROR: Final = struct.Struct("=i")
_REPLY_BYTES_MAX: Final = 8192


def ask_kernel(own: End, peer: End) -> int | None:
    """Look up one socket through netlink. The kernel replies before `send` returns, so this never waits."""
    family = socket.AF_INET if len(own.address) == 4 else socket.AF_INET6
    ends = _ENDS.pack(own.port, peer.port, own.address, peer.address)
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, _ALL_STATES, ends, _LOOPBACK_INTERFACE, _NO_COOKIE)
    with socket.socket(_AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
        netlink.setblocking(False)
        netlink.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST) + request)
        reply = netlink.recv(_REPLY_BYTES_MAX)
    _, kind, _ = _HEADER.unpack_from(reply)
    if kind == _NLMSG_ERROR:
        number = -_ERROR.unpack_from(reply, _HEADER.size)[0]
        if number == errno.ENOENT:
            return None
        raise OSError(number, os.strerror(number))
    state, user, inode = _REPLY.unpack_from(reply, _HEADER.size)
    if state == _TCP_LISTEN:  # without such a connection, the kernel returns a listener on the same port
        return None
    return int(user) if inode else CLOSED


# -- Linux: the tables in /proc/net (Documentation/networking/proc_net_tcp.rst)

_TABLES: Final = Path("/proc/net")
_READS_MAX: Final = 3
"""A table is no snapshot, so one read can miss a socket while others open and close."""


def read_tables(own: End, peer: End) -> int | None:
    """Look up one socket in /proc/net/tcp and /proc/net/tcp6."""
    if len(own.address) == 4:
        wanted = {"tcp": _format_ends(own, peer, prefix=b""), "tcp6": _format_ends(own, peer, prefix=_MAPPED)}
    else:
        wanted = {"tcp6": _format_ends(own, peer, prefix=b"")}
    for _ in range(_READS_MAX):
        for name, ends in wanted.items():
            with suppress(FileNotFoundError), (_TABLES / name).open("rb") as table:  # tcp6 exists only with IPv6
                for line in table:
                    if ends in line:
                        user, _, inode = line.split()[7:10]
                        return int(user) if int(inode) else CLOSED
    return None


def _format_ends(*ends: End, prefix: bytes) -> bytes:
    """Return both ends as a table shows them. An address consists of 32-bit words in the machine's byte order."""
    columns = []
    for end in ends:
        words = struct.iter_unpack("=I", prefix + end.address)
        columns.append(b"".join(b"%08X" % word for (word,) in words) + b":%04X" % end.port)
    return b" %s " % b" ".join(columns)


# -- macOS

_RECENT_MAX: Final = 16


class ProcessSearch:
    """Looks up one socket among the open files of the processes, as `lsof` does.

    Only root may list another account's files, so any other account finds only its own sockets. The kernel's table of
    sockets, `net.inet.tcp.pcblist_n`, is no alternative: since macOS 27 it shows a process only that process's sockets.
    """

    def __init__(self) -> None:
        self._recent: list[int] = []
        """The processes that owned the latest sockets. They are searched first, because gRPC asks for each call."""

    def __call__(self, own: End, peer: End) -> int | None:
        """Return the owner of the socket from `own` to `peer`."""
        import psutil  # late, because only kvnode installs it, on macOS, and a client never uses this lookup

        newest_first = reversed(psutil.pids())
        for pid in dict.fromkeys([*self._recent, *newest_first]):
            with suppress(psutil.Error, OSError):  # the process has exited, or is another account's
                process = psutil.Process(pid)
                for each in process.net_connections("tcp"):
                    if each.raddr and (parse_end(*each.laddr), parse_end(*each.raddr)) == (own, peer):
                        self._recent = list(dict.fromkeys([pid, *self._recent]))[:_RECENT_MAX]
                        return int(process.uids().effective)
        return None


def find_lookup() -> Lookup | None:
    """Return the fastest lookup that identifies a connection of this process to itself, or None if none does."""
    lookups: list[Lookup] = [ProcessSearch()] if sys.platform == "darwin" else [ask_kernel, read_tables]
    with socket.socket() as server, socket.socket() as client:
        server.bind(("127.0.0.1", 0))
        server.listen()
        client.connect(server.getsockname())
        ends = parse_end(*client.getsockname()), parse_end(*server.getsockname())
        for lookup in lookups:
            with suppress(OSError):
                if lookup(*ends) == os.geteuid():
                    return lookup
    return None
