"""Disk faults on real files: a full file system, bit flips, and a torn write at the end of the WAL.

Apart from filling the disk, these must be applied only while the node is stopped.
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
import sqlite3
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from kvnode.server.storage.log.files import NAMES, SEGMENTS
from kvnode.server.storage.log.records import (
    BLOCK_BYTES,
    HEADER_BYTES,
    Record,
    encode_header,
    encode_payload,
    find_records,
    record_at,
)

SMALL_DISK_BYTES = 768 << 20
RESERVE_BYTES = 256 << 20
"""The nodes' `disk_reserve_bytes`. It exceeds the computed reserve, which would change with every compaction."""
FULL_FREE_BYTES = RESERVE_BYTES * 3 // 4
"""The free space of a full disk. Puts need the whole reserve, and deletes half of it (R68)."""
_REFILL_S = 0.02
_ENTER = ("unshare", "--user", "--map-root-user", "--mount")
_INSIDE = "KVNODE_CHAOS_NAMESPACE"
_FILL_ATTEMPTS = 20
_BALLAST = "ballast"
_SECTOR_BYTES = 512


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
    except OSError, subprocess.CalledProcessError:
        return
    sys.stdout.flush()
    os.execvpe(_ENTER[0], [*_ENTER, sys.executable, *sys.argv], {**os.environ, _INSIDE: "1"})


@dataclass(frozen=True, slots=True)
class SmallDisk:
    """A small tmpfs that can be filled to simulate a full disk. It disappears with the mount namespace."""

    path: Path

    @classmethod
    def mount(cls, path: Path, size_bytes: int = SMALL_DISK_BYTES) -> SmallDisk | None:
        """Mount a tmpfs at `path`. Return None if mounting is not permitted."""
        path.mkdir(parents=True, exist_ok=True)
        command = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", str(path)]
        done = subprocess.run(command, check=False, capture_output=True)
        return None if done.returncode else cls(path)

    def unmount(self) -> None:
        """Unmount the tmpfs and discard its contents."""
        subprocess.run(["umount", "--lazy", str(self.path)], check=False, capture_output=True)

    def fill(self, leave_bytes: int) -> None:
        """Allocate all free space except `leave_bytes`. Try again if the node has taken some of it meanwhile."""
        for attempts_left in reversed(range(_FILL_ATTEMPTS)):
            usage = os.statvfs(self.path)
            taken = usage.f_bavail * usage.f_frsize - leave_bytes
            if taken <= 0:
                return
            try:
                with open(self.path / _BALLAST, "ab") as ballast:
                    os.posix_fallocate(ballast.fileno(), ballast.tell(), taken)
            except OSError as error:
                if error.errno != errno.ENOSPC or not attempts_left:
                    raise
            else:
                return

    async def keep_full(self) -> None:
        """Hold the free space at `FULL_FREE_BYTES` until cancelled. A full node compacts, which frees space."""
        while True:
            self.fill(FULL_FREE_BYTES)
            await asyncio.sleep(_REFILL_S)

    def free(self) -> None:
        """Release the space allocated by `fill`."""
        (self.path / _BALLAST).unlink(missing_ok=True)


@dataclass(frozen=True, slots=True)
class Flip:
    """The position of one bit in a file, to be flipped."""

    path: Path
    at: int
    bit: int
    segment: bytes | None = field(default=None, repr=False)
    """The content of a log segment when the bit was chosen."""

    @classmethod
    def draw(cls, rows: Path, rng: random.Random) -> Flip | BlockFlip:
        """Choose a bit uniformly at random from the database and the provably synced log records in `rows`.

        Recovery cannot tell damage in a later record from a torn write (R46).
        """
        records = _log_records(rows)
        synced = max((record.synced for _, record in records), default=0)
        spans = [(path, 0, path.stat().st_size) for path in sorted([*rows.glob("*.sst"), *rows.glob("*.sqlite")])]
        spans += [
            (path, record.at, HEADER_BYTES + len(record.payload))
            for path, record in records
            if record.payload and record.sequence <= synced
        ]
        ((path, at, size),) = rng.choices(spans, [size for _, _, size in spans])
        if path.suffix == ".sqlite":
            return BlockFlip.draw(path, rng)
        return cls(
            path, at + rng.randrange(size), rng.randrange(8), path.read_bytes() if path.suffix == ".wal" else None
        )

    def apply(self) -> None:
        """Flip the bit; a second call restores it. Does nothing if the file no longer exists, or was rewritten."""
        if not self.path.exists() or self._is_rewritten():
            return
        with open(self.path, "r+b") as file:
            file.seek(self.at)
            (byte,) = file.read(1)
            file.seek(self.at)
            file.write(bytes([byte ^ (1 << self.bit)]))

    def _is_rewritten(self) -> bool:
        if self.segment is None:
            return False
        start = self.at - self.at % BLOCK_BYTES
        before, now = (data[start : start + BLOCK_BYTES] for data in (self.segment, self.path.read_bytes()))
        return (int.from_bytes(before) ^ int.from_bytes(now)).bit_count() > 1

    def __str__(self) -> str:
        return f"bit {self.bit} of byte {self.at} of {self.path.name}"


@dataclass(frozen=True, slots=True)
class BlockFlip:
    """One bit of a block in SQLite. It is flipped through SQL, because the block may move before it is restored.

    The node must be stopped, because it locks the file.
    """

    path: Path
    number: int
    intact: bytes = field(repr=False)
    damaged: bytes = field(repr=False)

    @classmethod
    def draw(cls, path: Path, rng: random.Random) -> BlockFlip:
        """Choose a bit of any block of the database `path`."""
        with closing(sqlite3.connect(path)) as database:
            (number,) = rng.choice(database.execute("SELECT id FROM blocks").fetchall())
            (intact,) = database.execute("SELECT data FROM blocks WHERE id = ?", (number,)).fetchone()
        damaged = int.from_bytes(intact) ^ 1 << rng.randrange(8 * len(intact))
        return cls(path, number, intact, damaged.to_bytes(len(intact)))

    def apply(self) -> None:
        """Flip the bit; a second call restores it. A node never rewrites a damaged block."""
        swap = "UPDATE blocks SET data = CASE data WHEN :intact THEN :damaged ELSE :intact END WHERE id = :number"
        with closing(sqlite3.connect(self.path)) as database, database:
            database.execute(swap, {"intact": self.intact, "damaged": self.damaged, "number": self.number})

    def __str__(self) -> str:
        return f"a bit of block {self.number} of {self.path.name}"


def tear_tail(rows: Path, rng: random.Random) -> str:
    """Write some sectors of one more record to the log, as a power failure may, and describe the change."""
    intact = [(path, record) for path, record in _log_records(rows) if record.payload and path.name in SEGMENTS]
    if not intact:
        return "the log is empty, so no torn record was added"
    path, last = max(intact, key=lambda found: found[1].sequence)
    payload = encode_payload({b"torn": rng.randbytes(rng.randrange(1000, 20_000))})
    record = encode_header(last.cycle, last.salt, last.sequence + 1, last.synced, payload) + payload
    sectors = range(0, len(record) - 16, _SECTOR_BYTES)
    written = rng.sample(sectors, rng.randrange(1, len(sectors)))
    with open(path, "r+b") as file:
        for at in written:
            file.seek(last.end + at)
            file.write(record[at : at + _SECTOR_BYTES])
    return f"{path.name} now ends in {len(written)} of the {len(sectors)} sectors of a record"


def _log_records(rows: Path) -> list[tuple[Path, Record]]:
    """Return the records of the log's latest cycle, with their files."""
    files = {rows / name: (rows / name).read_bytes() for name in NAMES if (rows / name).exists()}
    firsts = [record for data in files.values() if (record := record_at(data, 0)) is not None]
    if not firsts:
        return []
    latest = max(firsts, key=lambda record: record.cycle)
    return [(path, one) for path, data in files.items() for one in find_records(data, latest.cycle, latest.salt)]
