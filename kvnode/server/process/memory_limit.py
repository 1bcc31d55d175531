"""Warn at startup if a Linux control group allows the node less memory than a burst of requests can take."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

from kvnode.config import Limits

PEAK_BYTES: Final = 512 << 20
"""The memory to allow a node with the default settings. `scripts/bench.py peak-memory` checks it."""

_log = logging.getLogger("kvnode")


def warn_of_memory_limit(limits: Limits, root: Path = Path("/")) -> None:
    """Log a warning if the limit is too low. `root` is the directory that holds `proc` and `sys`."""
    allowed_bytes = _cgroup_bytes_max(root)
    needed_bytes = PEAK_BYTES + _cache_bytes(limits) - _cache_bytes(Limits())
    if allowed_bytes is not None and allowed_bytes < needed_bytes:
        _log.warning(
            "this node is limited to %d MiB of memory, so a burst of requests can get it killed; raise the limit to"
            " %d MiB (resources.limits.memory in Kubernetes, --memory in Docker, or MemoryMax= in systemd)",
            allowed_bytes >> 20,
            -(-needed_bytes >> 20),
        )


def _cache_bytes(limits: Limits) -> int:
    return limits.register_bytes_max + limits.block_cache_bytes + 3 * limits.write_buffer_bytes


def _cgroup_bytes_max(root: Path) -> int | None:
    """Return the lowest memory limit of this process's control group and its ancestors, or None if none is known."""
    try:
        lines = (root / "proc/self/cgroup").read_text("utf-8", "surrogateescape").splitlines()
    except OSError:  # not Linux
        return None
    found = []
    for line in lines:
        controllers, _, name = line.partition(":")[2].partition(":")
        if not controllers:  # version 2
            mount, file = "sys/fs/cgroup", "memory.max"
        elif "memory" in controllers.split(","):
            mount, file = "sys/fs/cgroup/memory", "memory.limit_in_bytes"
        else:
            continue
        # A container may see the host's name for its group, while the group itself is mounted as the root.
        group = PurePosixPath(name.lstrip("/"))
        for each in (group, *group.parents):
            with suppress(OSError, ValueError):  # an unlimited group has no file, or "max"
                found.append(int((root / mount / each / file).read_bytes()))
    return min(found, default=None)
