"""The engine on disk: RocksDB through `rocksdict`, one batch and one sync per group (R45-R48).

Decides: RocksDB's options, what its errors mean, and when the disk counts as full.  Leaves to others: which rows form
a group (`groups`), the layout of a row (`rows`), whose data it is (`directory`), and what a node does when the engine
fails.

Invariants:
- The loop's thread reads and writes, which is memory and the page cache; a thread of its own syncs, for that takes as
  long as the disk does.  rocksdict gives the interpreter away while it syncs the log, and not while it writes: a batch
  written with `sync` would stop the whole node for that long, whichever thread did it.
- A group's outcome comes back to the loop by `call_soon_threadsafe`, so every callback and `fatal` run there.
- A failed write or sync is final: RocksDB is not asked again (a second fsync may report success for data that is gone).
- Recovery replays the write-ahead log up to a torn tail and refuses any other damage; never "point in time", which
  drops acknowledged rows behind a damaged one without a word.

Caveats, each seen in a test: an iterator that meets a damaged block just ends, so its status is asked for at the end;
RocksDB skips a zeroed part of the log, so `wal` looks first; it names a damaged log only in its own LOG file, so that
is read for it; rocksdict opens an existing database with the options that it was made with, and without filters, unless
the column family is given its own.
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

_LOOK_S = 0.05
"""Between two looks at how much of the disk is free: a part of the reserve at most is written meanwhile.  Each system
call of the syncing thread gives the interpreter away, and getting it back costs both threads some 20 us."""
_LOOK_BYTES = 16 * 1024
"""A group of so many bytes has the disk looked at though it is not synced.  Smaller ones do not fill it between two
ages, which are."""
_WRITE_BUFFERS = 3
"""One being filled, one being written out, one so that a slow disk does not stop the writer at once."""
_APART_BYTES_MIN = 32 * 1024
"""Larger rows lie in files of their own, beside the sorted ones.  Else whoever looks for a place between keys reads the
next row of each file, whatever its size: 256 looks among eight keys of 8 MiB, each written twelve times, took minutes,
and take 0.3 s."""
_BLOOM_BITS = 10
"""About one false positive in a hundred; 1.25 bytes a key."""
_MEMTABLE_BLOOM_RATIO = 0.02
_FILE_NAME = re.compile(r"[^\s:'\"]*(?:\d{6,}\.(?:sst|log|blob)|MANIFEST-\d+|CURRENT|OPTIONS-\d+)")
_DROPPED = re.compile(r"(\S+\.log): dropping \d+ bytes")

T = TypeVar("T")
Scan = Generator[tuple[bytes, KeyState], None, None]
Decode = Callable[[bytes, bytes], T]
"""What a scan makes of a key and its row."""


class RocksEngine:
    """An engine over a RocksDB database; see `kvnode.storage.engine.Engine` for the contract."""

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
        """For groups that were written, whether a sync is wanted; None ends the thread."""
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
        """Open the database in the folder `path`, replaying its log; takes as long as that takes.

        `fatal` is called at most once, on the loop, when a write or sync has failed: the process must end.  Without
        `create` an absent database is an error: a disk that lost its rows must not pass for an empty one (R44).
        Raises StorageError, or DamagedRow naming the file.
        """
        if not create and not (path / "CURRENT").exists():
            raise StorageError(
                f"there are no rows in {path}, where this node had stored some; a node that lost its disk must not come"
                f" back under its old identity: {REPLACE_NODE_ADVICE} (docs/protocol.md R44)"
            )
        if not create and not any(path.glob("*.log")):
            raise DamagedRow(f"there is no write-ahead log (*.log) in {path}, where there always is one")
        check_logs(path)
        try:
            options = _options(limits)
            database = Rdict(str(path), options, {"default": options})
        except Exception as error:  # rocksdict raises plain exceptions
            _refuse(error, f"the rows in {path} cannot be opened", path)
        return cls(database, path, limits, fatal, loop)

    @property
    def writable(self) -> bool:
        """False while free space is below the reserve.  Looked at now and then while rows are written, and whenever
        this is asked while it is False."""
        groups = self.groups
        if not groups.has_space:
            groups.has_space = self._has_space()
        return groups.has_space

    @property
    def has_reserve(self) -> bool:
        """False while less than half of the reserve is free."""
        return self.groups.has_space or self.free_bytes() * 2 >= self._reserve_bytes

    def load(self, key: bytes) -> KeyState | None:
        """Return the row of `key`, or None.  Raises DamagedRow."""
        row = self._load(key)
        return None if row is None else row_codec.decode(key, row)

    def load_meta(self, name: str) -> bytes | None:
        """Return a meta value, or None.  Raises DamagedRow."""
        key = row_codec.meta_key(name)
        row = self._load(key)
        return None if row is None else row_codec.decode_meta(key, row)

    def scan(self, start: bytes, end: bytes) -> Scan:
        """Return the rows with start <= key < end in key order, from one snapshot, read as they are asked for.

        Close it when done before its end: it keeps old rows on disk.  Raises DamagedRow.
        """
        return self._begin_scan(start, min(end, row_codec.META_PREFIX), _row)

    def scan_meta(self, prefix: str) -> Generator[tuple[str, bytes], None, None]:
        """Return the meta values whose names begin with `prefix`, like `scan`."""
        start = row_codec.meta_key(prefix)
        return self._begin_scan(start, start + b"\xff", self._meta)  # a name is UTF-8, which has no such byte

    def _begin_scan(self, start: bytes, end: bytes, decode: Decode[T]) -> Generator[T, None, None]:
        options = ReadOptions()
        options.set_iterate_upper_bound(end)
        # A scan must not push the working set out of the cache.  The stub forgets the argument.
        options.fill_cache(False)  # type: ignore[call-arg]
        scan = self._rows(start, options, decode)
        self._scans.add(scan)
        return scan

    def _meta(self, key: bytes, row: bytes) -> tuple[str, bytes]:
        return row_codec.meta_name(key), row_codec.decode_meta(key, row)

    def stored_bytes(self) -> int:
        """Return the bytes of all files of the database; one look at the folder."""
        total = 0
        with os.scandir(self.path) as entries:
            for entry in entries:
                with contextlib.suppress(FileNotFoundError):  # a compaction may remove it meanwhile
                    total += entry.stat().st_size
        return total

    async def close(self) -> None:
        """Finish what was put, sync it, end every scan and release the database.  After a failure: only release."""
        if self._closed:
            return
        self._closed = True
        await self.groups.close()
        for scan in list(self._scans):
            scan.close()
        self._written.put(None)
        while self._thread.is_alive():  # it syncs and closes the database, which may take a while
            await self._loop.run_in_executor(None, self._thread.join, 1.0)

    def _load(self, key: bytes) -> bytes | None:
        try:
            return self._get(key)
        except Exception as error:
            _refuse(error, f"the row of {row_codec.describe(key)} cannot be read", self.path)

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
            _refuse(error, f"the rows after {row_codec.describe(start)} cannot be read", self.path)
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
        except BaseException as error:  # whatever it is: nobody waits for ever
            self.groups.failed(error)
            return
        if group.sync or group.bytes >= _LOOK_BYTES:
            self._written.put(group.sync)
        if not group.sync:
            self._loop.call_soon(self.groups.completed)

    def _has_space(self) -> bool:
        return self.free_bytes() >= self._reserve_bytes

    def free_bytes(self) -> int:
        """Return how much more the disk takes; -1 if it does not say."""
        try:
            stats = os.statvfs(self.path)
        except OSError:
            return -1
        return stats.f_bavail * stats.f_frsize

    def _on_failure(self, error: BaseException) -> None:
        failure = StorageError(f"writing to {self.path} failed, so this node stops: {error}")
        failure.__cause__ = error
        self._fatal(failure)

    # -- in the thread

    def _run(self) -> None:
        look_s = 0.0
        while (is_synced := self._written.get()) is not None:
            if self.groups.has_space and self._loop.time() >= look_s:  # here: the loop must not wait for the disk
                self.groups.has_space = self._has_space()
                look_s = self._loop.time() + _LOOK_S
            if is_synced and self._sync():
                self._report(self._on_synced)
        if self.groups.failure is None:
            self._sync()  # rows of durability "os" were acknowledged: else this were no clean end (R48)
        self._db.close()

    def _sync(self) -> bool:
        """Sync what was written; False if that has failed, of which the loop hears."""
        try:
            self._db.flush_wal(True)
        except BaseException as error:  # whatever it is
            self._report(self.groups.failed, error)
            return False
        return True

    def _on_synced(self) -> None:
        self.syncs += 1
        self.groups.completed()

    def _report(self, function: Callable[..., None], *arguments: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed: nobody is left to tell
            self._loop.call_soon_threadsafe(function, *arguments)


def _options(limits: Limits) -> Options:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_paranoid_checks(True)
    options.set_wal_recovery_mode(DBRecoveryMode.tolerate_corrupted_tail_records())
    options.set_write_buffer_size(limits.write_buffer_bytes)
    options.set_max_write_buffer_number(_WRITE_BUFFERS)
    options.set_memtable_prefix_bloom_ratio(_MEMTABLE_BLOOM_RATIO)
    options.set_memtable_whole_key_filtering(True)  # most rows that are read are not among those written last
    options.set_max_total_wal_size(_WRITE_BUFFERS * limits.write_buffer_bytes)
    options.set_max_background_jobs(2)
    env = Env()  # the process's own, whatever is made of it
    env.lower_thread_pool_cpu_priority()  # compactions wait for a moment that no request needs; flushes do not
    options.set_env(env)
    options.set_bytes_per_sync(1 << 20)  # spread the writing of large files, so that no sync waits for all of one
    options.set_max_open_files(limits.files_open_max)
    options.set_enable_blob_files(True)
    options.set_min_blob_size(_APART_BYTES_MIN)
    options.set_enable_blob_gc(True)
    options.set_compression_type(DBCompressionType.lz4())
    options.set_keep_log_file_num(4)
    options.set_max_log_file_size(1 << 20)
    options.set_stats_dump_period_sec(0)
    options.set_block_based_table_factory(_table_options(limits))
    return options


def _table_options(limits: Limits) -> BlockBasedOptions:
    """Return options that keep all indexes and filters in memory, four bytes a key, and blocks in the page cache.

    Measured over a million rows of 320 bytes: a random read takes 3.5 us of CPU time so, some 2 more with a block cache
    of 32 MiB (what is read once pushes out what was read once: only the copying is left), and 2 more with indexes and
    filters in that cache, too.  Hot rows are in the registers' cache, decoded.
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


def _refuse(error: Exception, what: str, path: Path) -> NoReturn:
    """Raise what a foreign error means: DamagedRow, naming the file, or StorageError."""
    reason = str(error)
    if "Corruption" not in reason:
        hint = "; another process has it open" if "lock" in reason.lower() else ""
        raise StorageError(f"{what}: {reason}{hint}") from error
    raise DamagedRow(f"{what}: the file {_damaged_file(reason, path)} is damaged ({reason})") from error


def _damaged_file(reason: str, path: Path) -> str:
    """Return the file that RocksDB's text names, or the log that its LOG says it gave up on."""
    named = _FILE_NAME.findall(reason)
    if not named:
        with contextlib.suppress(OSError):
            named = _DROPPED.findall((path / "LOG").read_text("utf-8", "replace"))[-1:]
    return str(path / Path(named[0]).name) if named else f"(not named) in {path}"
