"""The fields of STATUS that only the process knows: its version, its resource use, its machine and its certificate."""

from __future__ import annotations

import os
import resource
import time
from functools import cache
from hashlib import sha256

from kvclient.wire.status import LocationStatus, NodeStatus
from kvnode import __version__, is_compiled
from kvnode.config import Config
from kvnode.server.security.credentials import Credentials
from kvnode.util.system import boot_id, resident_bytes


def process_stats() -> NodeStatus:
    """Return the version, build, pid, CPU seconds, resident bytes and location of this process."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    cpu_s = round(usage.ru_utime + usage.ru_stime, 3)
    return {
        "version": __version__,
        "compiled": is_compiled(),
        "pid": os.getpid(),
        "cpu_s": cpu_s,
        "rss_bytes": resident_bytes(),
        "location": _location(),
    }


@cache
def _location() -> LocationStatus:
    """Return where this process runs (R236). Only reports use it, so it never moves data or prevents a start."""
    boot = boot_id()
    return {
        "zone": os.environ.get("KVNODE_MACHINE_ZONE", "").strip(),
        "machine": os.environ.get("KVNODE_MACHINE", "").strip(),
        "boot": sha256(boot.encode()).hexdigest()[:16] if boot else "",
    }


def security_stats(config: Config, credentials: Credentials) -> NodeStatus:
    """Return the STATUS fields that report the `[security] clients` setting and when the node's certificate expires.

    The number of days left is included only if expiry is near.
    """
    days = round((credentials.ends_s - time.time()) / 86_400, 1)
    stats: NodeStatus = {"clients": config.security.clients, "certificate_ends_s": credentials.ends_s}
    if credentials.is_expiring:
        stats["certificate_days"] = days
    return stats
