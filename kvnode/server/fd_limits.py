"""Raise the limit on open file descriptors at startup, and divide it between the process and its clients.

Descriptors are reserved for the process itself, so that clients cannot take those that the storage engine needs for its
next log: a node that cannot open a file exits. `kvnode.net.listener` and `kvnode.dapr.http.connection_limits` enforce
the resulting connection limits.
"""

from __future__ import annotations

import logging
import resource
from dataclasses import replace
from typing import Final

from kvnode.config import Limits

_OWN: Final = 64
"""Descriptors reserved for logs, locks, the event loop, the storage engine's log and manifest, and briefly opened
files.
"""
_LINKS_OF_A_PEER: Final = 4
"""Descriptors per peer: one outbound link, one inbound link, and a replacement for each while they overlap."""
_PLACES_MIN: Final = 8

_log = logging.getLogger("kvnode")


def raised(wanted: int) -> int:
    """Raise the soft limit on open files to `wanted`, or as far as allowed, and return how many of those are available.

    The limit is never lowered. It is raised no higher than needed, because child processes may iterate over every
    possible descriptor.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    reachable = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (reachable, hard))
    except (ValueError, OSError):  # some systems allow less than the hard limit that they report
        return soft
    return reachable


def fitted(limits: Limits, nodes: int) -> Limits:
    """Return `limits` with the connection and storage file counts reduced to fit the descriptor limit.

    Logs a warning if they had to be reduced.
    """
    kept = _OWN + _LINKS_OF_A_PEER * (nodes - 1)
    wanted = kept + limits.files_open_max + limits.places_max
    available = raised(wanted)
    if available >= wanted:
        return limits
    files = max(16, min(limits.files_open_max, (available - kept) // 3))
    places = available - kept - files
    # the rest are for handshakes and rejections
    connections = max(_PLACES_MIN, min(limits.connections_max, places * 3 // 4))
    _log.warning("%s", _text("this node", available, wanted, connections, limits.connections_max))
    return replace(limits, files_open_max=files, connections_max=connections)


def gateway_connections(connections_max: int, nodes: int) -> int:
    """Return how many HTTP connections a gateway can accept: `connections_max`, or fewer if descriptors are short.

    The same number of descriptors is left for gRPC, whose library does not limit its connections.
    """
    kept = _OWN + 2 * nodes
    wanted = kept + 2 * connections_max + connections_max // 4
    available = raised(wanted)
    if available >= wanted:
        return connections_max
    fitting = max(_PLACES_MIN, (available - kept) * 4 // 9)
    _log.warning("%s", _text("this gateway", available, wanted, fitting, connections_max))
    return fitting


def _text(who: str, available: int, wanted: int, fitting: int, configured: int) -> str:
    return (
        f"{who} may have {available} files and connections open, so it takes {fitting} clients, not the"
        f" {configured} of connections_max; allow it {wanted} (ulimit -Hn, LimitNOFILE= of systemd)"
    )
