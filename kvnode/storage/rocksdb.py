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
import os
import re
import threading
from collections.abc import Callable, Generator
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NoReturn, Self, TypeVar
from weakref import WeakSet

from rocksdict import (
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    DBRecoveryMode,
    Env,
    Options,
    Rdict,
    ReadOptions,
    WriteBatch,
)

from kvnode.config import Limits
from kvnode.core.model.record import KeyState
from kvnode.storage import row_codec
from kvnode.storage.errors import REPLACE_NODE_ADVICE, DamagedRow, StorageError
from kvnode.storage.group_commit import Group, GroupCommitter
from kvnode.storage.wal_check import check_logs

_SPACE_CHECK_S = 0.05
"""Minimum interval between free-space checks. Only part of the reserve can be written in this time. Each system call in
the sync thread releases the GIL, and reacquiring it costs both threads about 20 us.
"""
_SPACE_CHECK_BYTES = 16 * 1024
"""Minimum size at which a group commit without a sync also triggers a free-space check.

Smaller groups cannot fill the disk before the next synced group triggers a check, because a node that is being written
to syncs a counter (`DirectoryGeneration`) periodically.
"""
_WRITE_BUFFERS = 3
"""Number of RocksDB write buffers (memtables).

One is being filled, one is being flushed, and a spare keeps a slow disk from stalling writes immediately.
"""
_BLOB_BYTES_MIN = 32 * 1024
"""Rows of at least this size are stored in blob files. Otherwise every seek reads the next row of each table file,
however large: 256 seeks among eight 8 MiB keys, each written twelve times, take minutes instead of 0.3 s.
"""
_BLOOM_BITS = 10
"""Bloom filter bits per key: about 1% false positives for 1.25 bytes per key."""
_MEMTABLE_BLOOM_RATIO = 0.02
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
        self._reserve_bytes = limits.disk_reserve_bytes
        self._fatal = fatal
        self._loop = loop
        self.groups = groups = GroupCommitter(loop.call_soon, self._write, self._on_failure)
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
            options = _options(limits)
            database = Rdict(str(path), options, {"default": options})
        except Exception as error:  # rocksdict raises the base class `Exception`.
            _raise_storage_error(error, f"the database in {path} cannot be opened", path)
        return cls(database, path, limits, fatal, loop)

    @property
    def writable(self) -> bool:
        """False while free disk space is below the reserve.

        Space is checked periodically during writes, and on every access while the value is False.
        """
        groups = self.groups
        if not groups.has_space:
            groups.has_space = self._has_space()
        return groups.has_space

    @property
    def has_reserve(self) -> bool:
        """False while less than half of the disk reserve is free."""
        return self.groups.has_space or self.free_bytes() * 2 >= self._reserve_bytes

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

    def stored_bytes(self) -> int:
        """Return the total size of the database's files in bytes, by listing its directory."""
        total = 0
        with os.scandir(self.path) as entries:
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):  # A compaction may delete the file concurrently.
                    total += entry.stat().st_size
        return total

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

    def _has_space(self) -> bool:
        return self.free_bytes() >= self._reserve_bytes

    def free_bytes(self) -> int:
        """Return the free disk space in bytes, or -1 if it is unknown."""
        try:
            stats = os.statvfs(self.path)
        except OSError:
            return -1
        return stats.f_bavail * stats.f_frsize

    def _on_failure(self, error: BaseException) -> None:
        failure = StorageError(f"writing to {self.path} failed, so this node stops: {error}")
        failure.__cause__ = error
        self._fatal(failure)

    # -- Sync thread

    def _run(self) -> None:
        next_check_s = 0.0
        while (is_synced := self._written.get()) is not None:
            # Check in this thread, because the event loop must not block on the disk.
            if self.groups.has_space and self._loop.time() >= next_check_s:
                self.groups.has_space = self._has_space()
                next_check_s = self._loop.time() + _SPACE_CHECK_S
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


def _options(limits: Limits) -> Options:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_paranoid_checks(True)
    options.set_wal_recovery_mode(DBRecoveryMode.tolerate_corrupted_tail_records())
    options.set_write_buffer_size(limits.write_buffer_bytes)
    options.set_max_write_buffer_number(_WRITE_BUFFERS)
    options.set_memtable_prefix_bloom_ratio(_MEMTABLE_BLOOM_RATIO)
    options.set_memtable_whole_key_filtering(True)  # Most reads are for rows that are not in the memtable.
    options.set_max_total_wal_size(_WRITE_BUFFERS * limits.write_buffer_bytes)
    options.set_max_background_jobs(2)
    env = Env()  # Every `Env` refers to the same process-wide thread pools.
    env.lower_thread_pool_cpu_priority()  # Compactions yield the CPU to requests; flushes do not.
    options.set_env(env)
    options.set_bytes_per_sync(1 << 20)  # Write large files incrementally, so that no sync waits for a whole file.
    options.set_max_open_files(limits.files_open_max)
    options.set_enable_blob_files(True)
    options.set_min_blob_size(_BLOB_BYTES_MIN)
    options.set_enable_blob_gc(True)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_keep_log_file_num(4)
    options.set_max_log_file_size(1 << 20)
    options.set_stats_dump_period_sec(0)
    options.set_block_based_table_factory(_table_options(limits))
    return options


def _table_options(limits: Limits) -> BlockBasedOptions:
    """Return table options that keep all indexes and filters in memory (4 bytes per key) and data in the page cache.

    With a million rows of 320 bytes, a random read then takes 3.5 us of CPU time. A 32 MiB block cache adds about 2 us,
    because it only copies blocks that are read once, and keeping indexes and filters in it adds 2 us more. The register
    cache already holds hot rows in decoded form.
    """
    table = BlockBasedOptions()
    if limits.block_cache_bytes:
        table.set_block_cache(Cache(limits.block_cache_bytes))
    else:
        table.disable_cache()
    table.set_bloom_filter(_BLOOM_BITS, False)
    table.set_block_size(4096)
    return table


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
