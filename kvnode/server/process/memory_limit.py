"""A node's peak memory: the allocator's settings that keep it low, and a warning if a control group allows less."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

from kvnode.config import Limits

PEAK_BYTES: Final = 768 << 20
"""The memory to allow a node with the default settings. `scripts/bench.py peak-memory` checks it."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3

_log = logging.getLogger("kvnode")


def tune_allocator() -> None:
    """Make glibc return the buffers of large values to the system as soon as they are freed.

    By default, it moves blocks of up to 32 MiB to its heaps, where a burst leaves holes that stay resident.
    """
    with suppress(ImportError, ValueError, OSError):  # another C library, or a Python without ctypes
        if os.confstr("CS_GNU_LIBC_VERSION"):
            import ctypes

            mallopt = ctypes.CDLL(None).mallopt
            mallopt(_M_MMAP_THRESHOLD, 2 << 20)
            mallopt(_M_TRIM_THRESHOLD, 16 << 20)  # it no longer adapts, and would shrink the heap after every request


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
            mount = "sys/fs/cgroup"
            file = "memory.max"
        elif "memory" in controllers.split(","):
            mount = "sys/fs/cgroup/memory"
            file = "memory.limit_in_bytes"
        else:
            continue
        # A container may see the host's name for its group, while the group itself is mounted as the root.
        group = PurePosixPath(name.lstrip("/"))
        for each in (group, *group.parents):
            with suppress(OSError, ValueError):  # an unlimited group has no file, or "max"
                found.append(int((root / mount / each / file).read_bytes()))
    return min(found, default=None)
