"""Disk faults on real files: a full file system, bit flips, and a torn write at the end of the WAL.

Apart from filling the disk, these must be applied only while the node is stopped.
"""

from __future__ import annotations

import os
import random
import struct
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

SMALL_DISK_BYTES = 192 << 20
_ENTER = ("unshare", "--user", "--map-root-user", "--mount")
_INSIDE = "KVNODE_CHAOS_NAMESPACE"
_BALLAST = "ballast"
_LOG_BLOCK_BYTES = 32 * 1024
_LOG_HEADER_BYTES = 7


def is_in_namespace() -> bool:
    """Return whether this process runs in the namespace created by `enter_namespace`."""
    return _INSIDE in os.environ


def enter_namespace() -> None:
    """Re-execute this program in new user and mount namespaces, where it may mount file systems.

    The arguments are unchanged, and child processes inherit the namespaces. Does nothing if user namespaces are
    unavailable.
    """
    try:
        subprocess.run([*_ENTER, "true"], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        return
    sys.stdout.flush()
    os.execvpe(_ENTER[0], [*_ENTER, sys.executable, *sys.argv], {**os.environ, _INSIDE: "1"})


@dataclass(frozen=True, slots=True)
class SmallDisk:
    """A small tmpfs that can be filled to simulate a full disk. It disappears with the mount namespace."""

    path: Path

    @classmethod
    def mount(cls, path: Path) -> SmallDisk | None:
        """Mount a tmpfs at `path`. Return None if mounting is not permitted."""
        path.mkdir(parents=True, exist_ok=True)
        command = ["mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_BYTES}", "tmpfs", str(path)]
        done = subprocess.run(command, check=False, capture_output=True)
        return None if done.returncode else cls(path)

    def unmount(self) -> None:
        """Unmount the tmpfs and discard its contents."""
        subprocess.run(["umount", "--lazy", str(self.path)], check=False, capture_output=True)

    def fill(self, leave_bytes: int) -> None:
        """Allocate all free space except `leave_bytes`."""
        usage = os.statvfs(self.path)
        taken = usage.f_bavail * usage.f_frsize - leave_bytes
        if taken > 0:
            with open(self.path / _BALLAST, "ab") as ballast:
                os.posix_fallocate(ballast.fileno(), ballast.tell(), taken)

    def free(self) -> None:
        """Release the space allocated by `fill`."""
        (self.path / _BALLAST).unlink(missing_ok=True)


@dataclass(frozen=True, slots=True)
class Flip:
    """The position of one bit in a file, to be flipped."""

    path: Path
    at: int
    bit: int

    @classmethod
    def draw(cls, rows: Path, rng: random.Random) -> Flip:
        """Choose a bit uniformly at random from the SST and WAL files in the directory `rows`."""
        files = [path for path in sorted(rows.iterdir()) if path.suffix in (".sst", ".log") and path.stat().st_size]
        (path,) = rng.choices(files, [path.stat().st_size for path in files])
        return cls(path, rng.randrange(path.stat().st_size), rng.randrange(8))

    def apply(self) -> None:
        """Flip the bit; a second call restores it. Does nothing if the file no longer exists."""
        if not self.path.exists():
            return
        with open(self.path, "r+b") as file:
            file.seek(self.at)
            (byte,) = file.read(1)
            file.seek(self.at)
            file.write(bytes([byte ^ (1 << self.bit)]))

    def __str__(self) -> str:
        return f"bit {self.bit} of byte {self.at} of {self.path.name}"


def tear_tail(rows: Path, rng: random.Random) -> str:
    """Append a truncated record to the newest WAL file, and return a description of the change.

    The record is shorter than its header declares, as after a crash in the middle of a write.
    """
    log = max(rows.glob("*.log"), key=lambda path: int(path.stem))
    left = _LOG_BLOCK_BYTES - log.stat().st_size % _LOG_BLOCK_BYTES
    if left <= _LOG_HEADER_BYTES + 1:
        return f"{log.name} ends at a block boundary, so no torn record was added"
    length = rng.randrange(1, left - _LOG_HEADER_BYTES + 1)
    written = rng.randrange(length)
    record = struct.pack("<IHB", rng.getrandbits(32), length, 1) + rng.randbytes(length)
    with open(log, "ab") as file:
        file.write(record[: rng.choice([rng.randrange(1, _LOG_HEADER_BYTES), _LOG_HEADER_BYTES + written])])
    return f"{log.name} now ends in a partial record"
