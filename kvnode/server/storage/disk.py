"""The on-disk storage engine: the node's own write-ahead log in front of a database (R45-R48, R93, R94).

Invariants:
- Reads run on the event loop's thread, because they normally touch only memory and the page cache. Syncs of the log and
  flushes of the database run on two other threads.
- Results return to the loop through `call_soon_threadsafe`, so all callbacks and `fatal` run there.
- A failed write or sync is never retried, because a second fsync may report success for data that is lost.
- After `close`, the database holds all rows and the log's files are gone.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import Callable, Generator
from functools import partial
from pathlib import Path
from typing import Any, Self, TypeVar
from weakref import WeakSet

from kvnode.config import Limits
from kvnode.core.model.record import KeyState
from kvnode.server.storage import backends, row_codec, row_delta
from kvnode.server.storage.database import HELD_BY_BACKUP, Backend, Database, LastRun, Recovery
from kvnode.server.storage.engine import Footprint
from kvnode.server.storage.errors import StorageError
from kvnode.server.storage.group_commit import Callback
from kvnode.server.storage.log.writer import LogWriter
from kvnode.server.storage.logged_rows import LoggedRows, SaveProgress, open_log
from kvnode.server.storage.name_cache import name_cache_bytes
from kvnode.server.storage.sizes import fit_to_disk
from kvnode.server.storage.snapshot import Snapshot
from kvnode.server.storage.space import SpaceMonitor
from kvnode.server.storage.worker import Worker

_SEGMENT_BYTES_MAX = 64 << 20
"""Maximum size of one write-ahead log file. It bounds the time and memory that recovery from a crash needs."""
_BUILD_REST_S = 0.004
"""The pause after each step of building the name index, which leaves most of the time for requests."""
_BUILD_RETRY_S = 1.0

_log = logging.getLogger(__name__)

T = TypeVar("T")
Scan = Generator[tuple[bytes, KeyState]]


def segment_bytes(limits: Limits) -> int:
    """Return the size of each of the two write-ahead log files: half of the write buffer, up to a limit.

    Under load, a log file may grow to 1.5 times this size. Its rows then still fit into one write buffer.
    """
    return min(limits.write_buffer_bytes // 2, _SEGMENT_BYTES_MAX)


class DiskEngine:
    """A storage engine on a database. See `kvnode.server.storage.engine.Engine` for the interface."""

    def __init__(
        self,
        log: LogWriter,
        database: Database,
        name: str,
        path: Path,
        limits: Limits,
        fatal: Callable[[BaseException], None],
        loop: asyncio.AbstractEventLoop,
        save_progress: SaveProgress,
    ) -> None:
        self.name = name
        self.path = path
        self._database = database
        self._fatal = fatal
        self._loop = loop
        self._syncer = Worker("kvnode-sync", loop)
        self._flusher = Worker("kvnode-flush", loop)
        self._rows = LoggedRows(
            log, database, loop, self._syncer, self._flusher, self._on_failure, save_progress,
            name_cache_bytes(limits),
        )  # fmt: skip
        self.groups = groups = self._rows.groups
        self.space = SpaceMonitor(path, limits, groups, database)
        self._rows.before_append = self.space.check
        self.load = self._rows.load
        self.put = groups.put
        self.remove = groups.remove
        self.put_meta = groups.put_meta
        self.remove_meta = groups.remove_meta
        self.may_have_rows = self._rows.may_have_rows
        self.is_erasure_held = False
        self._scans: WeakSet[Generator[Any] | Snapshot] = WeakSet()
        self._closed = False
        self.keys_by_name = self._rows.keys_by_name
        self.cached_names_bytes = self._rows.cached_names_bytes
        if not self._rows.index.is_complete:
            _log.info("building the name index in the background; listings are slower until it is complete")
            loop.call_soon(self._build_index)

    @classmethod
    def open(
        cls,
        path: Path,
        limits: Limits,
        fatal: Callable[[BaseException], None],
        loop: asyncio.AbstractEventLoop,
        *,
        backend: Backend | None = None,
        recovery: Recovery | None = None,
        save_progress: SaveProgress = lambda checkpoint, resumed: None,
    ) -> Self:
        """Open or create the database in the directory `path`, blocking while its write-ahead log is replayed.

        `fatal` is called at most once, on the loop, when a write or sync fails; the process must then exit.

        `backend` defaults to that of the files in `path`, and for a new database to the setting "auto".

        `recovery` is the result of the start-up check, `backend.check`. If it is None, this method runs that check,
        without any information about the node's previous run.

        Raises DamagedRow, naming the file, if the data is corrupt, and StorageError for other failures.
        """
        backend = backend or backends.load(backends.of_files(path), path)
        recovery = recovery or backend.check(path, limits, LastRun())
        try:
            limits = fit_to_disk(limits, path)
            recovery.repair()
        except OSError as error:
            raise StorageError(f"the database in {path} cannot be opened: {error}") from error
        database = backend.open(path, limits)
        try:
            log = open_log(recovery, database, secrets.randbits(64), segment_bytes(limits), save_progress)
        except Exception as error:
            with contextlib.suppress(Exception):
                database.close()
            if isinstance(error, StorageError):
                raise
            raise StorageError(f"the write-ahead log in {path} cannot be opened: {error}") from error
        engine = cls(log, database, backend.name, path, limits, fatal, loop, save_progress)
        engine._rows.resume(recovery)
        return engine

    @property
    def syncs(self) -> int:
        """The number of synced groups since the engine was opened."""
        return self._rows.syncs

    @property
    def writable(self) -> bool:
        """False while the disk is too full for normal writes. Writes that free space may still be allowed."""
        return self.space.writable

    @property
    def has_reserve(self) -> bool:
        """Whether the disk still has room for flushes and compactions. If not, even deletes must be rejected."""
        return self.space.has_reserve

    def free_bytes(self) -> int:
        """Return the free disk space in bytes, or -1 if it is unknown."""
        return self.space.free_bytes()

    def stored_bytes(self) -> int:
        """Return the total size of the engine's files in bytes."""
        return self.space.stored_bytes()

    def load_meta(self, name: str) -> bytes | None:
        """Return the metadata value `name`, or None. Raises DamagedRow if it is corrupt."""
        key = row_codec.meta_key(name)
        row = self._rows.get(key)
        return None if row is None else row_codec.decode_meta(key, row)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Scan:
        """Lazily yield the rows with start <= key < end, in key order or its reverse, from one snapshot.

        Close the generator if you do not exhaust it, because the snapshot keeps old rows on disk. Raises DamagedRow if
        a row is corrupt.
        """
        return self._track(self._rows.scan(start, min(end, row_codec.META_PREFIX), reverse, row_codec.decode))

    def scan_meta(self, prefix: str, after: str = "") -> Generator[tuple[str, bytes]]:
        """Lazily yield the metadata names that start with `prefix` and their values, in byte order.

        Close the generator if you do not exhaust it.
        """
        start, end = row_codec.meta_range(prefix, after)
        return self._track(_named(self._rows.scan(start, end, False, row_codec.decode_meta)))

    def snapshot(self) -> Snapshot:
        """Return a snapshot of all rows. It keeps disk space in use until it, or the engine, is closed."""
        snapshot = Snapshot(self._rows.freeze(row_codec.META_PREFIX), self.scan_meta(row_delta.PREFIX))
        self._scans.add(snapshot)
        return snapshot

    def checkpoint(self, callback: Callback) -> None:
        """Call `callback` once all rows that were submitted so far are in the database's files."""
        self._rows.checkpoint(callback)

    def footprint(self) -> Footprint:
        """Return the engine's use of the disk, as measured within the last second."""
        return self.space.footprint()

    def compact(self, start: bytes, end: bytes, callback: Callback, *, all_blobs: bool = False) -> None:
        """Compact the keys from `start` to `end` on a thread, then call `callback`."""
        self._rewrite(partial(self._database.compact, start, end, all_blobs), callback)

    def erase(self, callback: Callable[[str], None]) -> None:
        """Empty both segments of the log, let the database erase its own traces, and pass its result to `callback`."""
        log = self._rows.log
        leftover = "its storage engine has failed; see its log"

        def erase_database(is_cancelled: Callable[[], bool]) -> None:
            nonlocal leftover
            leftover = self._database.erase(is_cancelled)
            if leftover == HELD_BY_BACKUP and not is_cancelled():
                self.is_erasure_held = True  # a continuous backup never ends, but it can take its snapshot again
                try:
                    leftover = self._database.erase(is_cancelled)
                finally:
                    self.is_erasure_held = False

        def on_log_erased() -> None:
            log.is_erasing = False
            self._rewrite(erase_database, lambda: callback(leftover))

        # Each checkpoint switches to the other segment, whose rows are durable in the database by then.
        log.is_erasing = True
        self.checkpoint(partial(self.checkpoint, on_log_erased))

    def _rewrite(self, work: Callable[[Callable[[], bool]], None], callback: Callback) -> None:
        """Run `work` on a thread, then call `callback` unless it has met damage."""

        def finish() -> None:
            try:
                if not self._closed:
                    self._database.write([])  # On a quiet node, the next checkpoint would report damage much later.
            except StorageError as error:
                self.groups.failed(error)
            else:
                callback()

        def report() -> None:
            with contextlib.suppress(RuntimeError):  # The loop is already closed.
                self._loop.call_soon_threadsafe(finish)

        self.space.compact(work, report)

    def _build_index(self) -> None:
        """Run one step of building the name index, and schedule the next. A full disk postpones it (R199)."""
        if self._closed or self.groups.failure is not None:
            return
        self.space.check()
        if not self.writable or self.groups.is_behind:
            self._loop.call_later(_BUILD_RETRY_S, self._build_index)
            return
        try:
            self._rows.index.build_step()
        except StorageError as error:
            self.groups.failed(error)
            return
        if self._rows.index.is_complete:
            _log.info("the name index is complete")
        else:
            self._loop.call_later(_BUILD_REST_S, self._build_index)

    def _track(self, scan: Generator[T]) -> Generator[T]:
        def delegate() -> Generator[T]:  # A compiled generator cannot have a weak reference.
            yield from scan

        tracked = delegate()
        self._scans.add(tracked)
        return tracked

    async def close(self) -> None:
        """Complete pending writes, move all rows to the database, and close it. After a failure, only close it."""
        if self._closed:
            return
        self._closed = True
        await self.groups.close()
        self._rows.stop()
        await self._flusher.stop()
        for scan in list(self._scans):
            scan.close()
        self._syncer.submit(self._finish, None, self.groups.failed)
        await self._syncer.stop()

    def _finish(self) -> None:
        with contextlib.closing(self._database), contextlib.closing(self._rows.log):
            self.space.close()
            if self.groups.failure is None:
                self._rows.finish()

    def _on_failure(self, error: BaseException) -> None:
        failure = StorageError(f"writing to {self.path} failed, so this node stops: {error}")
        failure.__cause__ = error
        self._fatal(failure)


def _named(rows: Generator[tuple[bytes, bytes]]) -> Generator[tuple[str, bytes]]:
    with contextlib.closing(rows):
        for key, value in rows:
            yield row_codec.meta_name(key), value
