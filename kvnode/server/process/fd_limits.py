"""Raise the limit on open file descriptors at startup, and divide it between the process and its clients.

Some descriptors are reserved for the process itself. Otherwise clients could use them all, and the node would exit when
its storage engine failed to open the next log file. `kvnode.server.net.connection_slots` and
`kvnode.dapr.http.connection_limits` enforce the resulting connection limits.
"""

from __future__ import annotations

import logging
import resource
from bisect import bisect_right
from dataclasses import replace
from typing import Final

from kvnode.config import Limits
from kvnode.config.tables import FileLimit

_RESERVED: Final = 64
"""Descriptors reserved for logs, locks, the event loop, the storage engine's log and manifest, and briefly opened
files. A gateway has no storage engine, and uses up to 32 of them for sockets that are closing.
"""
_LINKS_PER_PEER: Final = 4
"""Descriptors per peer: one outbound link, one inbound link, and a replacement for each while they overlap."""
_CONNECTIONS_MIN: Final = 8
_CONNECTIONS_AMPLE: Final = 1024

_log = logging.getLogger("kvnode")


def raise_limit(needed: int) -> int:
    """Raise the soft limit on open files towards `needed`, and return how many of the needed descriptors are available.

    The limit is never lowered. It is raised no higher than needed, because child processes may iterate over every
    possible descriptor.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return needed
    reachable = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    # Some systems, such as macOS, allow less than the hard limit that they report, so bisect if the first try fails.
    trying = reachable
    while soft < reachable:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (trying, hard))
        except ValueError, OSError:
            reachable = trying - 1
        else:
            soft = trying
        trying = (soft + reachable + 1) // 2
    return soft


def fit_limits(limits: Limits, nodes: int) -> Limits:
    """Return `limits` with the connection and storage file counts reduced to fit the descriptor limit.

    Logs a warning if that lowers `connections_max`. The message is only informational if the setting had its default
    value and a thousand clients still fit.
    """
    reserved = _RESERVED + _LINKS_PER_PEER * (nodes - 1)
    needed = reserved + limits.files_open_max + limits.sockets_max
    available = raise_limit(needed)
    if available >= needed:
        return limits
    files = max(16, min(limits.files_open_max, (available - reserved) // 3))
    sockets = available - reserved - files
    fitting = replace(limits, files_open_max=files)
    connections = _connections_within(sockets, limits)
    if connections == limits.connections_max:
        return fitting
    is_ample = limits.connections_max == Limits.connections_max and connections >= _CONNECTIONS_AMPLE
    text = _warning("this node", available, needed, connections, limits.connections_max)
    _log.log(logging.INFO if is_ample else logging.WARNING, "%s", text)
    file_limit = FileLimit(available, needed, limits.connections_max)
    return replace(fitting, connections_max=connections, file_limit=file_limit)


def _connections_within(sockets: int, limits: Limits) -> int:
    """Return the highest `connections_max`, up to the configured one, for which `sockets` descriptors suffice."""

    def sockets_for(count: int) -> int:
        return replace(limits, connections_max=count).sockets_max

    counts = range(_CONNECTIONS_MIN + 1, limits.connections_max + 1)
    return _CONNECTIONS_MIN + bisect_right(counts, sockets, key=sockets_for)


def gateway_connections(connections_max: int, nodes: int) -> int:
    """Return how many HTTP connections a gateway can accept: `connections_max`, or fewer if descriptors are short.

    The same number of descriptors is reserved for gRPC, because its library does not limit its connections.
    """
    reserved = _RESERVED + 2 * nodes
    needed = reserved + 2 * connections_max + connections_max // 4
    available = raise_limit(needed)
    if available >= needed:
        return connections_max
    fitting = max(_CONNECTIONS_MIN, (available - reserved) * 4 // 9)  # as in `needed`, each takes 2.25 descriptors
    _log.warning("%s", _warning("this gateway", available, needed, fitting, connections_max))
    return fitting


def _warning(process: str, available: int, needed: int, fitting: int, configured: int) -> str:
    return (
        f"{process} is limited to {available} open files, so it accepts {fitting} clients instead of connections_max ="
        f" {configured}; raise the limit to {needed} (ulimit -Hn, or LimitNOFILE= in systemd)"
    )
