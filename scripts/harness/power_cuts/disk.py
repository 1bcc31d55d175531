"""A simulated disk with the log's files and a database, which loses and reorders whatever was not synced.

After a power cut, each unsynced sector holds any of the contents that it has had since its last sync. A physical block
that was being written may be unreadable as a whole. A file's size, and the creation or removal of a file, may be old or
new. The database keeps its flushed rows, and any prefix of the later batches, because it also flushes by itself.
Like SQLite, it may keep only the lowest keys of those batches.

After a failed sync, the unsynced writes stay readable, but no later sync stores them, as on Linux.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator, Iterable
from pathlib import Path

from kvnode.server.storage import name_codec
from kvnode.server.storage.log.pending_rows import Item
from kvnode.server.storage.log.records import NO_CHECKPOINT, Checkpoint

SECTOR_BYTES = 512
PHYSICAL_BYTES = 4096


class SimFile:
    """A file with the interface of `LogFile`."""

    def __init__(self, disk: SimDisk, content: bytes = b"") -> None:
        self._disk = disk
        self.cached = self._durable = content
        self._unsynced: list[tuple[int, bytes]] = []

    @property
    def size(self) -> int:
        """The size that a process sees."""
        return len(self.cached)

    def write(self, header: bytes, payload: bytes, at: int, size: int) -> None:
        """Write to the page cache."""
        data = (header + payload).ljust(size, b"\0")
        self._unsynced.append((at, data))
        self.cached = _spliced(self.cached, at, data)
        self._disk.on_write()

    def write_synced(self, header: bytes, payload: bytes, at: int, size: int) -> None:
        """Write, and make only this write durable, as O_DSYNC does."""
        self.write(header, payload, at, size)
        self._durable = _spliced(self._durable, *self._unsynced.pop())
        self._disk.on_write()

    def sync(self) -> None:
        """Make all writes durable, except those whose sync has failed."""
        content = self._durable.ljust(self.size, b"\0")
        for at, data in self._unsynced:
            content = _spliced(content, at, data)
        self._durable, self._unsynced = content[: self.size], []
        self._disk.on_write()

    def fail_sync(self) -> None:
        """Mark the unsynced pages clean without storing them."""
        self._unsynced = []

    def truncate(self, size: int) -> None:
        """Shorten the file."""
        self.cached = self.cached[:size]
        self._disk.on_write()

    def close(self) -> None:
        """Do nothing: closing does not sync."""

    def after_kill(self, disk: SimDisk) -> SimFile:
        """Return a copy for `disk` that is as unsynced as this file."""
        copy = SimFile(disk, self._durable)
        copy.cached, copy._unsynced = self.cached, list(self._unsynced)
        return copy

    def after_power_cut(self, disk: SimDisk) -> SimFile:
        """Return a copy for `disk` with one of the contents that a power cut can leave."""
        rng, content = disk.rng, bytearray(self._durable.ljust(self.size, b"\0"))
        for at, data in self._unsynced:
            share = rng.choice((0.0, 0.5, 0.9, 1.0, 1.0))
            used = len(data.rstrip(b"\0"))
            for start in range(0, used, SECTOR_BYTES):
                if rng.random() < share:
                    sector = data[start : start + SECTOR_BYTES]
                    content[at + start : at + start + len(sector)] = sector
            if rng.random() < 0.1:
                block = (at + rng.randrange(used)) // PHYSICAL_BYTES * PHYSICAL_BYTES
                content[block : block + PHYSICAL_BYTES] = rng.randbytes(PHYSICAL_BYTES)
        low, high = sorted((len(self._durable), self.size))
        return SimFile(disk, bytes(content[: rng.choice((low, high, high, rng.randint(low, high)))]))


def _spliced(content: bytes, at: int, data: bytes) -> bytes:
    return content[:at].ljust(at, b"\0") + data + content[at + len(data) :]


_SEQUENCE = b"\xff\xff\xff sequence"
"""The key under which a simulated database keeps its sequence number, so that a crash treats it like the rows."""


class SimDatabase:
    """A database with the interface of `Database`."""

    headers_from_bytes = 0

    def __init__(self, disk: SimDisk, rows: dict[bytes, bytes]) -> None:
        self._disk = disk
        self.rows, self._flushed = rows, dict(rows)
        self._unflushed: list[list[Item]] = []
        self.is_stalled = False
        self.earlier: list[dict[bytes, bytes]] = []
        """The rows after each earlier flush. RocksDB goes back to one of them if its manifest is truncated."""

    @property
    def sequence(self) -> int:
        """The number of keys that were ever written or removed."""
        return int(self.rows.get(_SEQUENCE, 0))

    def first_keys(
        self, start: bytes, end: bytes, reverse: bool, count: int, headers: list[bytes] | None = None
    ) -> list[bytes]:
        """Return the first keys of a range, and append their values to `headers`."""
        keys = [key for key, _ in self.scan(start, end, reverse)][:count]
        if headers is not None:
            headers += [self.rows[key] for key in keys]
        return keys

    def get(self, key: bytes) -> bytes | None:
        """Return a row."""
        return self.rows.get(key)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[Item]:
        """Yield a snapshot of a range of rows."""
        yield from sorted((item for item in self.rows.items() if start <= item[0] < end), reverse=reverse)

    def write(self, items: Iterable[Item], *, has_index: bool = True) -> bool:
        """Write a batch to memory, unless writes are stalled. Releases up to 0.5 have no name index."""
        if self.is_stalled:
            return False
        self._unflushed.append(batch := list(items))
        added, removed = name_codec.changes(batch if has_index else [], self.headers_from_bytes)
        batch += [*added, *dict.fromkeys(removed).items()]
        batch.append((_SEQUENCE, b"%d" % (self.sequence + len(batch))))
        _apply(self.rows, batch)
        self._disk.on_write()
        return True

    def flush(self) -> None:
        """Make all batches durable."""
        self.earlier = [*self.earlier, self._flushed]
        self._flushed, self._unflushed = dict(self.rows), []
        self._disk.on_write()

    def after_crash(self, disk: SimDisk) -> SimDatabase:
        """Return a copy for `disk` that has lost some of the last unflushed batches."""
        rows = dict(self._flushed)
        kept = [item for batch in self._unflushed[: disk.rng.randint(0, len(self._unflushed))] for item in batch]
        if len(kept) % 2:
            highest = random.Random(len(kept)).choice(kept)[0]
            kept = [(key, row) for key, row in kept if key <= highest or key == _SEQUENCE]
        _apply(rows, kept)
        database = SimDatabase(disk, rows)
        database.earlier = self.earlier
        return database


def _apply(rows: dict[bytes, bytes], batch: list[Item]) -> None:
    for key, row in batch:
        if row is None:
            rows.pop(key, None)
        else:
            rows[key] = row


class SimDisk:
    """A directory with the interface of `LogFolder`, and its database."""

    path = Path("simulated")
    unreadable: frozenset[str] = frozenset()

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.database = SimDatabase(self, {})
        self.progress = NO_CHECKPOINT
        """The checkpoint that is recorded outside the database."""
        self.resumed = NO_CHECKPOINT
        self.on_write: Callable[[], None] = lambda: None
        """Called after every step that changes the disk."""
        self._files: dict[str, SimFile] = {}
        self._listed: dict[str, SimFile] = {}
        """The directory's entries when it was last synced."""

    def read(self, name: str) -> bytes | None:
        """Return a file's content, or None if it does not exist."""
        return self._files[name].cached if name in self._files else None

    def open(self, name: str) -> SimFile:
        """Open or create a file."""
        if name not in self._files:
            self._files[name] = SimFile(self)
            self.on_write()
        return self._files[name]

    def replace(self, name: str, content: bytes) -> None:
        """Rename a synced file with `content` to `name`, and sync the directory."""
        self._files[name] = SimFile(self, content)
        self.on_write()
        self.sync()

    def remove(self, name: str) -> None:
        """Remove a file."""
        del self._files[name]
        self.on_write()

    def sync(self) -> None:
        """Make the directory's entries durable."""
        self._listed = dict(self._files)
        self.on_write()

    def save_progress(self, checkpoint: Checkpoint, resumed: Checkpoint) -> None:
        """Record a checkpoint, atomically and durably."""
        self.progress = checkpoint
        self.resumed = resumed
        self.on_write()

    def with_database(self, rows: dict[bytes, bytes]) -> SimDisk:
        """Return the disk as a killed process would leave it, but with `rows` in the database."""
        disk = self.crashed(is_power_cut=False)
        disk.database = SimDatabase(disk, dict(rows))
        return disk

    def with_blank_log(self) -> SimDisk:
        """Return the disk as a killed process would leave it, but with nothing in the log's files."""
        disk = self.crashed(is_power_cut=False)
        disk._files = {name: SimFile(disk) for name in disk._files}
        return disk

    def log_files(self) -> dict[str, bytes]:
        """Return a copy of the log's files."""
        return {name: file.cached for name, file in self._files.items()}

    def with_log(self, files: dict[str, bytes]) -> SimDisk:
        """Return the disk with its flushed rows, but with `files` as the log. This draws no random number."""
        disk = SimDisk(self.rng)
        disk.database = SimDatabase(disk, dict(self.database._flushed))
        disk.save_progress(self.progress, self.resumed)
        disk._files = {name: SimFile(disk, content) for name, content in files.items()}
        return disk

    def after_failed_sync(self) -> SimDisk:
        """Return the disk as a process would leave it that stops now, because it cannot sync the log."""
        disk = self.crashed(is_power_cut=False)
        for file in disk._files.values():
            file.fail_sync()
        return disk

    def crashed(self, *, is_power_cut: bool) -> SimDisk:
        """Return the disk as a power cut or a killed process would leave it now. This disk is unchanged."""
        disk = SimDisk(self.rng)
        disk.database = self.database.after_crash(disk)
        disk.progress = self.progress
        disk.resumed = self.resumed
        if is_power_cut:
            for name in sorted({*self._files, *self._listed}):
                if file := self.rng.choice((self._files, self._listed)).get(name):
                    disk._files[name] = disk._listed[name] = file.after_power_cut(disk)
        else:
            copies = {file: file.after_kill(disk) for file in (*self._files.values(), *self._listed.values())}
            disk._files = {name: copies[file] for name, file in self._files.items()}
            disk._listed = {name: copies[file] for name, file in self._listed.items()}
        return disk
