"""Information about the machine and this process that Linux and macOS provide in different ways."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

NODE_PLATFORMS: Final = "Linux, macOS or WSL"
"""The systems that run real nodes, for the messages on Windows."""

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_MOUNTS: Final = Path("/proc/self/mountinfo")
_STATM: Final = Path("/proc/self/statm")
_SYSCTL_TIMEOUT_S: Final = 10.0


def boot_id() -> str:
    """Return an id that changes at every boot, or "" if the system provides none."""
    try:
        return _sysctl("kern.bootsessionuuid") if sys.platform == "darwin" else _BOOT_ID.read_text("ascii").strip()
    except OSError, subprocess.SubprocessError:
        return ""


def _sysctl(name: str) -> str:
    command = [shutil.which("sysctl") or "/usr/sbin/sysctl", "-n", name]  # the PATH of a cron job has no /usr/sbin
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=_SYSCTL_TIMEOUT_S).stdout.strip()


def is_wsl() -> bool:
    """Return whether this is the Windows Subsystem for Linux, whose kernels have "Microsoft" or "WSL" in their name."""
    return sys.platform == "linux" and re.search("microsoft|wsl", os.uname().release, re.IGNORECASE) is not None


def is_outdated_mount(path: Path) -> bool:
    """Return whether `path` is a bind mount of a file that has since been deleted or replaced."""
    try:
        if path.stat().st_nlink:
            return False
        # Some file systems count no links at all, so the mount must confirm it.
        mounts = [line.split(b" ")[3:5] for line in _MOUNTS.read_bytes().splitlines()]
        escaped = re.sub(rb"[ \t\n\\]", lambda found: b"\\%03o" % ord(found[0]), bytes(path.resolve()))
    except OSError:
        return False
    return any(source.endswith(b"//deleted") and target == escaped for source, target in mounts)


def resident_bytes() -> int:
    """Return the resident size of this process, or its peak on a system without /proc."""
    import resource  # late, so that Windows can import this module

    try:
        return int(_STATM.read_text("ascii").split()[1]) * resource.getpagesize()
    except OSError:
        unit_bytes = 1 if sys.platform == "darwin" else 1024
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes
