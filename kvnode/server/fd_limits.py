"""How many files and connections a process may have open, and what they are kept for.

Decides: how far the limit is raised at start, and what of it is kept for the process itself, so that clients cannot
take what the storage engine needs for its next log: a node that cannot open a file ends.  Leaves to others: turning
clients away (`net.listener`, `dapr.guard`).
"""

from __future__ import annotations

import logging
import resource
from dataclasses import replace
from typing import Final

from kvnode.config import Limits

_OWN: Final = 64
"""Logs, locks, the event loop, the storage engine's log and manifest, files that are being written or looked at."""
_LINKS_OF_A_PEER: Final = 4
"""One that we dialled and one that we accepted, and their successors before they are gone."""
_PLACES_MIN: Final = 8

_log = logging.getLogger("kvnode")


def raised(wanted: int) -> int:
    """Raise the number of files that this process may have open to `wanted`, or as far as it is allowed to; return it.

    It is never lowered, and no higher than needed: programs that are started by this one may look at each of them.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    reachable = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (reachable, hard))
    except (ValueError, OSError):  # some systems allow less than they say
        return soft
    return reachable


def fitted(limits: Limits, nodes: int) -> Limits:
    """Return a node's `limits` with as many connections and storage files as it may have open, and say so if they are
    fewer than were configured."""
    kept = _OWN + _LINKS_OF_A_PEER * (nodes - 1)
    wanted = kept + limits.files_open_max + limits.places_max
    available = raised(wanted)
    if available >= wanted:
        return limits
    files = max(16, min(limits.files_open_max, (available - kept) // 3))
    places = available - kept - files
    connections = max(_PLACES_MIN, min(limits.connections_max, places * 3 // 4))  # the others are only turned away
    _log.warning("%s", _text("this node", available, wanted, connections, limits.connections_max))
    return replace(limits, files_open_max=files, connections_max=connections)


def gateway_connections(connections_max: int, nodes: int) -> int:
    """Return how many HTTP connections a gateway can have, which is `connections_max` if the system allows that.

    As many descriptors again are for gRPC, whose library takes what it can get.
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
