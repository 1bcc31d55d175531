"""The on-disk storage engine: RocksDB through `rocksdict`, with one write batch and one sync per group (R45-R48).

Invariants:
- Reads and writes run on the event loop's thread, because they normally touch only memory and the page cache. Syncs run
  on a separate thread. rocksdict releases the GIL while it syncs the log but not while it writes, so a batch written
  with `sync` would block the whole node from any thread.
- Results return to the loop through `call_soon_threadsafe`, so all callbacks and `fatal` run there.
- A failed write or sync is never retried, because a second fsync may report success for data that is lost.
- Recovery replays the write-ahead log up to a torn tail, and rejects any other corruption. Point-in-time recovery would
  silently drop acknowledged rows that follow a corrupt one.

Workarounds, each covered by a test:
- An iterator stops silently at a corrupt block, so its status is checked at the end.
- RocksDB skips zeroed parts of the log, so `wal_check` inspects the log first.
- RocksDB names a corrupt log only in its LOG file, so the name is read from there.
- rocksdict reopens a database with its original options and without filters, unless the column family is given options
  explicitly.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import threading
from collections.abc import Callable, Generator
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NoReturn, Self, TypeVar
from weakref import WeakSet

from rocksdict import (
    Rdict,
    ReadOptions,
    WriteBatch,
)

from kvnode.config import Limits
from kvnode.core.model.record import KeyState
from kvnode.storage import row_codec
from kvnode.storage.errors import REPLACE_NODE_ADVICE, DamagedRow, StorageError
from kvnode.storage.group_commit import Group, GroupCommitter
from kvnode.storage.options import database_options
from kvnode.storage.space import SpaceMonitor
from kvnode.storage.wal_check import check_logs

_SPACE_CHECK_BYTES = 16 * 1024
"""Minimum size at which a group commit without a sync also triggers a free-space check.

Smaller groups cannot fill the disk before the next synced group triggers a check, because a node that is being written
to syncs a counter (`DirectoryGeneration`) periodically.
"""
_FILE_NAME = re.compile(r"[^\s:'\"]*(?:\d{6,}\.(?:sst|log|blob)|MANIFEST-\d+|CURRENT|OPTIONS-\d+)")
_DROPPED = re.compile(r"(\S+\.log): dropping \d+ bytes")

T = TypeVar("T")
Scan = Generator[tuple[bytes, KeyState], None, None]
Decode = Callable[[bytes, bytes], T]
"""A function that converts a key and its encoded row into the item that a scan yields."""


class RocksEngine:
    """A storage engine on a RocksDB database. See `kvnode.storage.engine.Engine` for the interface."""

    def __init__(
        self,
        database: Rdict,
        path: Path,
        limits: Limits,
        fatal: Callable[[BaseException], None],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self.path = path
        self.syncs = 0
        self._db = database
        self._get = database.get
        self._fatal = fatal
        self._loop = loop
        self.groups = groups = GroupCommitter(loop.call_soon, self._write, self._on_failure)
        self.space = SpaceMonitor(path, limits, groups, database)
        self.put, self.remove = groups.put, groups.remove
        self.put_meta, self.remove_meta = groups.put_meta, groups.remove_meta
        self._scans: WeakSet[Generator[Any, None, None]] = WeakSet()
        self._closed = False
        self._written: SimpleQueue[bool | None] = SimpleQueue()
        """Work for the sync thread: for each written group, whether to sync it. None stops the thread."""
        self._thread = threading.Thread(target=self._run, name="kvnode-sync", daemon=True)
        self._thread.start()

    @classmethod
    def open(
        cls,
        path: Path,
        limits: Limits,
        fatal: Callable[[BaseException], None],
        loop: asyncio.AbstractEventLoop,
        *,
        create: bool = True,
    ) -> Self:
        """Open the database in the directory `path`, blocking while its write-ahead log is replayed.

        `fatal` is called at most once, on the loop, when a write or sync fails; the process must then exit. If `create`
        is false, a missing database is an error, so that lost data is not mistaken for a new node (R44).

        Raises DamagedRow, naming the file, if the data is corrupt, and StorageError for other failures.
        """
        if not create and not (path / "CURRENT").exists():
            raise StorageError(
                f"the database in {path} is missing, and the node cannot rejoin empty under its old identity;"
                f" {REPLACE_NODE_ADVICE}"
            )
        if not create and not any(path.glob("*.log")):
            raise DamagedRow(f"the write-ahead log (*.log) is missing from {path}")
        check_logs(path)
        try:
            options = database_options(limits)
            database = Rdict(str(path), options, {"default": options})
        except Exception as error:  # rocksdict raises the base class `Exception`.
            _raise_storage_error(error, f"the database in {path} cannot be opened", path)
        return cls(database, path, limits, fatal, loop)

    @property
    def writable(self) -> bool:
        """False while free disk space is below the reserve."""
        return self.space.writable

    @property
    def has_reserve(self) -> bool:
        """False while less than half of the disk reserve is free."""
        return self.space.has_reserve

    def free_bytes(self) -> int:
        """Return the free disk space in bytes, or -1 if it is unknown."""
        return self.space.free_bytes()

    def stored_bytes(self) -> int:
        """Return the total size of the engine's files in bytes."""
        return self.space.stored_bytes()

    def load(self, key: bytes) -> KeyState | None:
        """Return the state stored under `key`, or None. Raises DamagedRow if the row is corrupt."""
        row = self._load(key)
        return None if row is None else row_codec.decode(key, row)

    def load_meta(self, name: str) -> bytes | None:
        """Return the metadata value `name`, or None. Raises DamagedRow if it is corrupt."""
        key = row_codec.meta_key(name)
        row = self._load(key)
        return None if row is None else row_codec.decode_meta(key, row)

    def scan(self, start: bytes, end: bytes) -> Scan:
        """Lazily yield the rows with start <= key < end, in key order, from one snapshot.

        Close the generator if you do not exhaust it, because the snapshot keeps old rows on disk. Raises DamagedRow if
        a row is corrupt.
        """
        return self._begin_scan(start, min(end, row_codec.META_PREFIX), _row)

    def scan_meta(self, prefix: str) -> Generator[tuple[str, bytes], None, None]:
        """Yield the metadata names that start with `prefix` and their values, like `scan`."""
        start = row_codec.meta_key(prefix)
        return self._begin_scan(start, start + b"\xff", self._meta)  # Names are UTF-8, which never contains this byte.

    def _begin_scan(self, start: bytes, end: bytes, decode: Decode[T]) -> Generator[T, None, None]:
        options = ReadOptions()
        options.set_iterate_upper_bound(end)
        # A scan must not evict the working set from the cache. The type stub omits this argument.
        options.fill_cache(False)  # type: ignore[call-arg]
        scan = self._rows(start, options, decode)
        self._scans.add(scan)
        return scan

    def _meta(self, key: bytes, row: bytes) -> tuple[str, bytes]:
        return row_codec.meta_name(key), row_codec.decode_meta(key, row)

    async def close(self) -> None:
        """Complete and sync pending writes, close all scans, and close the database. After a failure, only close it."""
        if self._closed:
            return
        self._closed = True
        await self.groups.close()
        for scan in list(self._scans):
            scan.close()
        self._written.put(None)
        while self._thread.is_alive():  # The thread syncs and closes the database, which may take a while.
            await self._loop.run_in_executor(None, self._thread.join, 1.0)

    def _load(self, key: bytes) -> bytes | None:
        try:
            return self._get(key)
        except Exception as error:
            _raise_storage_error(error, f"the row of {row_codec.describe(key)} cannot be read", self.path)

    def _rows(self, start: bytes, options: ReadOptions, decode: Decode[T]) -> Generator[T, None, None]:
        snapshot = self._db.snapshot()
        cursor = snapshot.iter(options)
        try:
            cursor.seek(start)
            while cursor.valid():
                key = cursor.key()
                yield decode(key, cursor.value())
                start = key
                cursor.next()
            cursor.status()
        except DamagedRow:
            raise
        except Exception as error:
            _raise_storage_error(error, f"the rows after {row_codec.describe(start)} cannot be read", self.path)
        finally:
            del cursor, snapshot

    def _write(self, group: Group) -> None:
        batch = WriteBatch(raw_mode=True)
        put = batch.put
        for key, row in group.rows.items():
            if row is None:
                batch.delete(key)
            else:
                put(key, row)
        try:
            self._db.write(batch)
        except BaseException as error:  # Report any failure, so that no writer waits forever.
            self.groups.failed(error)
            return
        if group.sync or group.bytes >= _SPACE_CHECK_BYTES:
            self._written.put(group.sync)
        if not group.sync:
            self._loop.call_soon(self.groups.completed)

    def _on_failure(self, error: BaseException) -> None:
        failure = StorageError(f"writing to {self.path} failed, so this node stops: {error}")
        failure.__cause__ = error
        self._fatal(failure)

    # -- Sync thread

    def _run(self) -> None:
        while (is_synced := self._written.get()) is not None:
            # Check in this thread, because the event loop must not block on the disk.
            self.space.check()
            if is_synced and self._sync():
                self._report(self._on_synced)
        if self.groups.failure is None:
            self._sync()  # A clean shutdown must sync the rows acknowledged with durability "os" (R48).
        self._db.close()

    def _sync(self) -> bool:
        """Sync the write-ahead log. On failure, report the error to the event loop and return False."""
        try:
            self._db.flush_wal(True)
        except BaseException as error:  # Any failure is fatal.
            self._report(self.groups.failed, error)
            return False
        return True

    def _on_synced(self) -> None:
        self.syncs += 1
        self.groups.completed()

    def _report(self, function: Callable[..., None], *arguments: object) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is already closed.
            self._loop.call_soon_threadsafe(function, *arguments)


def _row(key: bytes, row: bytes) -> tuple[bytes, KeyState]:
    return key, row_codec.decode(key, row)


def _raise_storage_error(error: Exception, problem: str, path: Path) -> NoReturn:
    """Translate a RocksDB error: raise DamagedRow, naming the file, for corruption, and StorageError otherwise."""
    reason = str(error)
    if "Corruption" not in reason:
        hint = "; another process has it open" if "lock" in reason.lower() else ""
        raise StorageError(f"{problem}: {reason}{hint}") from error
    raise DamagedRow(f"{problem}: the file {_damaged_file(reason, path)} is damaged ({reason})") from error


def _damaged_file(reason: str, path: Path) -> str:
    """Return the corrupt file that RocksDB's error message names, or else the write-ahead log that its
    LOG file names.
    """
    named = _FILE_NAME.findall(reason)
    if not named:
        with contextlib.suppress(OSError):
            named = _DROPPED.findall((path / "LOG").read_text("utf-8", "replace"))[-1:]
    return str(path / Path(named[0]).name) if named else f"(name unknown) in {path}"
