"""Stores rows in SQLite, without ever making the event loop wait for a write or a sync (R94, R115, R250).

A write only enters a buffer in memory. A flush, on another thread, stores that buffer in key order. Whenever the
journal has grown by the size of a buffer, the flush *publishes* it: it syncs the journal, installs a new reader, and
copies the journal to the file. A flush of scattered rows therefore does not need a page of free space for each.

Reads look at the buffers, and then at a *reader*: a connection whose open transaction shows one committed state. A scan
or a backup keeps the one that it started with, which makes it a snapshot. SQLite cannot empty the journal while an old
reader exists, so a long backup moves to a copy of its state if the disk has room for one.
"""

from __future__ import annotations

import itertools
import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from kvnode.config import Limits
from kvnode.server.storage import database as interface
from kvnode.server.storage import name_codec
from kvnode.server.storage.database import SKIPPED_KEYS_MAX, DiskUse
from kvnode.server.storage.engine import Footprint
from kvnode.server.storage.errors import DamagedRow, StorageError
from kvnode.server.storage.log.pending_rows import Item, merge_newer
from kvnode.server.storage.log.records import CHECKPOINT_KEY
from kvnode.server.storage.name_index import STATE_KEY
from kvnode.server.storage.sizes import MIB, Sizes, free_bytes
from kvnode.server.storage.sqlite import files
from kvnode.server.storage.sqlite.blocks import END, PAGE_BYTES
from kvnode.server.storage.sqlite.key_filter import KeyFilter
from kvnode.server.storage.sqlite.reader import Reader
from kvnode.server.storage.sqlite.rebuild import clean_copy
from kvnode.server.storage.sqlite.states import Copy, State
from kvnode.server.storage.sqlite.write_buffer import WriteBuffer
from kvnode.server.storage.sqlite.writer import BATCH_KEYS, RUN_BLOCKS, Writer
from kvnode.util.files import sync_folder

JOURNAL_BYTES_MAX = 4 << 30
"""The size of the journal at which backups fail. SQLite searches the journal for each page that it reads."""
COPY_WAIT_S = 5.0
"""How long a flush waits for the copies of snapshots. After that, the journal grows until they are complete."""
_BATCH_BYTES: Final = MIB
_OVERRUN_BYTES: Final = 4 * MIB
"""How far the journal may exceed its limit: by the pages of one transaction."""
_CACHE_BYTES_MIN: Final = 2 * MIB
"""The least size of a reader's page cache, which is for the inner pages. A new reader starts with an empty one."""
_RELEASE_WAIT_S: Final = 5.0
"""How long a flush on a full disk waits for the node to close its snapshots, which it does within a second."""
_READERS_OF_STATE: Final = 2
"""The current state has a reader and a spare. Any further reader belongs to an older state, and pins the journal."""
_STEP_BYTES: Final = 32 * MIB
_FILTER_STEPS_MAX: Final = 64
"""How many runs of blocks one flush may read for the key filter. Each has up to 1 MiB."""
_SHRINK_STEPS: Final = 16
"""How many steps of shrinking the file share a sync. A flush may have to wait for all of them."""
_COPY_SHARE: Final = 1 / 8
"""A snapshot is copied once the journal has this share of its size. At twice that, a flush waits for the copy."""


class SqliteDatabase:
    """An open SQLite database. See `kvnode.server.storage.database.Database` for the interface."""

    headers_from_bytes = None
    """A flush omits the entries that exist, so an update could not change a header."""

    def __init__(self, path: Path, limits: Limits) -> None:
        """Open or create the database in the directory `path`."""
        self._path = path
        self._cache_bytes = max(_CACHE_BYTES_MIN, limits.block_cache_bytes)
        self._failure: StorageError | None = None
        self._is_replaced = False
        """Whether another program has changed the file, so that even intact blocks may be outdated."""
        self._has_checkpointed = False
        self._reserve_bytes_min = limits.disk_reserve_bytes
        self._buffers: tuple[WriteBuffer, ...] = (WriteBuffer(),)
        """The buffer that takes writes, and then the one that is being flushed, if any."""
        self._filter = KeyFilter()
        self._buffers_lock = threading.RLock()
        self._writer_lock = threading.RLock()
        self._readers: weakref.WeakSet[Reader] = weakref.WeakSet()
        self._frozen: weakref.WeakSet[State] = weakref.WeakSet()
        self._copies: tuple[Copy, ...] = ()
        self._copy_numbers = itertools.count(1)
        self._copies_begun = 0
        self._background: threading.Thread | None = None
        self._pinned_bytes = 0
        """The size of the journal when an old reader last kept it from being emptied, or 0."""
        with self._writing("opened"):
            self._sizes = Sizes.of(limits, path)
            if not (path / files.DATABASE).exists():
                files.create(path)
            self._writer = Writer(path, self._sizes.buffer_bytes)
            files.remove_temporary_files(path)
            self._stamp = files.Stamp.of(path)
            self.sequence = self._writer.sequence
            self._size_bytes = self._writer.size_bytes()
            self._renew_reader()

    # -- Reads

    def get(self, key: bytes) -> bytes | None:
        """Return the row of `key`, or None."""
        # A flush updates the filter and the reader before it drops its buffer, so this order needs no lock.
        for buffer in self._buffers:
            if key in buffer.rows:
                return buffer.rows[key]
        self._raise_if_replaced()
        return None if self._filter.excludes(key) else self._reader.get(key)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[Item]:
        """Yield the rows with start <= key < end, from a snapshot."""
        buffers, reader = self._snapshot()
        try:
            yield from _without_removals(self._merged(buffers, reader.rows(start, end, reverse), start, end, reverse))
        finally:
            _release(buffers)

    def has(self, start: bytes, end: bytes) -> bool:
        """Return False only if there is no row with start <= key < end."""
        return self.first_keys(start, end, False, 1) != []

    def first_keys(
        self, start: bytes, end: bytes, reverse: bool, count: int, headers: list[bytes] | None = None
    ) -> list[bytes] | None:
        """Return the first `count` keys with start <= key < end, or None if many removed keys are in the way."""
        keys: list[bytes] = []
        skipped = 0
        buffers, reader = self._snapshot()
        try:
            stored = ((key, b"") for key, _ in reader.items(start, end, reverse))  # This loads no large row.
            for key, row in self._merged(buffers, stored, start, end, reverse):
                if row is not None:
                    keys.append(key)
                    if len(keys) >= count:
                        break
                elif (skipped := skipped + 1) > SKIPPED_KEYS_MAX:
                    return None
        finally:
            _release(buffers)
        return keys[:count]

    def freeze(self, end: bytes) -> Callable[[bytes], Iterator[Item]]:
        """Snapshot the rows with keys below `end`. The snapshot takes disk space until the result is dropped."""
        with self._buffers_lock:
            buffers, _ = self._snapshot()
            self._frozen.add(state := self._state)

        def rows_from(start: bytes) -> Iterator[Item]:
            self._raise_if_replaced()
            return _without_removals(self._merged(buffers, state.rows(start, end), start, end, False))

        return rows_from

    def _raise_if_replaced(self) -> None:
        if self._is_replaced and self._failure is not None:
            raise self._failure

    def _snapshot(self) -> tuple[list[WriteBuffer], Reader]:
        """Return the buffers that have rows, oldest first, and the reader. They do not change until `_release`."""
        self._raise_if_replaced()
        with self._buffers_lock:
            buffers = [buffer for buffer in reversed(self._buffers) if buffer.rows]
            for buffer in buffers:
                buffer.scans += 1
            return buffers, self._reader

    def _merged(
        self, buffers: list[WriteBuffer], items: Iterator[Item], start: bytes, end: bytes, reverse: bool
    ) -> Iterator[Item]:
        """Return `items` with the rows and removals of `buffers` laid over them."""
        for buffer in buffers:
            with self._buffers_lock:  # `between` sorts, and a flush calls it too.
                items = merge_newer(buffer.between(start, end, reverse), items, reverse)
        return items

    # -- Writes

    def write(self, items: Sequence[Item], *, has_index: bool = True) -> bool:
        """Write rows and their index entries to the buffer. If that is full, start a flush and return False."""
        if self._failure is not None:
            raise self._failure
        if self._buffers[0].is_full(self._sizes.buffer_bytes):
            self._flush_in_background()
            return False
        added, removed = name_codec.changes(items if has_index else (), self.headers_from_bytes)
        changes = [*items, *added, *dict.fromkeys(removed).items()]
        with self._buffers_lock:
            if self._buffers[0].scans:
                self._buffers = self._buffers[0].copy(), *self._buffers[1:]
            self._buffers[0].update(changes)
            self._filter.removals += len(removed)
            self.sequence += len(changes)
        return True

    def flush(self) -> None:
        """Make all written rows durable. A crash meanwhile keeps those with the lowest keys."""
        with self._writing("flushed"):
            self._check_file()
            with self._buffers_lock:
                buffer = self._buffers[0]
                rows = buffer.between(b"", name_codec.PREFIX)
                rest = buffer.between(name_codec.PREFIX, END)
                self._buffers = WriteBuffer(), buffer
                self._writer.sequence = self.sequence
            new_keys = {key for batch in _batches(rows) for key in self._apply(batch)}
            self._filter.add(new_keys)
            # A row that was in the file has its index entry, with two exceptions. A crash may have kept only the row,
            # which the first checkpoint then writes again. And a build of the index adds entries for old rows.
            may_omit_entries = self._has_checkpointed and STATE_KEY not in buffer.rows
            for batch in _batches(_without_old_entries(rest, new_keys) if may_omit_entries else rest):
                self._apply(batch)
            self._publish()
            self._has_checkpointed |= CHECKPOINT_KEY in buffer.rows
            with self._buffers_lock:
                self._buffers = self._buffers[:1]
            # Apple's build of SQLite turns a full sync into a barrier. This sync does empty the drive's cache.
            sync_folder(self._path)
            self._extend_filter(len(new_keys))

    def _extend_filter(self, new_keys: int) -> None:
        """Let the filter cover about one more block for each new key, so that only a node that inserts pays for it."""
        if self._filter.is_stale:
            self._filter = KeyFilter()
        with suppress(*files.FAILURES):  # The filter ends before a damaged block, so a read of that block reports it.
            for _ in range(min(new_keys // RUN_BLOCKS, _FILTER_STEPS_MAX)):
                if not self._filter.is_complete:
                    self._filter.extend(self._writer.blocks_from(self._filter.end))

    def _apply(self, batch: list[Item]) -> list[bytes]:
        new_keys = self._writer.apply(batch)
        if self._is_journal_due():
            self._publish(will_continue=True)
        return new_keys

    # -- Compaction and erasure

    def compact(self, start: bytes, end: bytes, all_blobs: bool, is_cancelled: Callable[[], bool]) -> None:
        """Repack the blocks from `start` to `end`, and shrink the file. Flushes can run between its short steps."""
        has_unused_space = True
        with suppress(StorageError):  # The next write reports it.
            while has_unused_space and not is_cancelled():
                with self._writing("compacted"):
                    self._check_file()
                    if start < min(end, END):
                        start = self._writer.repack(start)
                    else:
                        has_unused_space = self._shrink()
                    # A step that wrote nothing leaves the journal empty or at its pinned size, and needs no sync.
                    if files.journal_bytes(self._path) != self._pinned_bytes:
                        self._publish()
                time.sleep(0.001)  # Locks are not fair, so a waiting flush needs this chance.

    def erase(self, is_cancelled: Callable[[], bool]) -> str:
        """Replace the bounds that are removed keys, and then every page. Flushes wait for the second part."""
        try:
            start = b""
            while start < END and not is_cancelled():
                with self._writing("compacted"):
                    self._check_file()
                    start = self._writer.renew_bounds(start)
                    if self._is_journal_due():
                        self._publish(will_continue=True)
                time.sleep(0.001)  # Locks are not fair, so a waiting flush needs this chance.
            return self._rebuild_between_snapshots(is_cancelled) or self._await_empty_journal(is_cancelled)
        except StorageError as error:
            return str(error)

    def _rebuild_between_snapshots(self, is_cancelled: Callable[[], bool]) -> str:
        """Wait until no snapshot is open, because one would keep all old pages, and then call `_rebuild`."""
        deadline_s = time.monotonic() + interface.RELEASE_WAIT_S
        while True:
            with self._writing("compacted"):
                self._publish()
                if not self._frozen:
                    return self._rebuild(is_cancelled)
            if time.monotonic() >= deadline_s or is_cancelled():
                return interface.HELD_BY_BACKUP
            time.sleep(0.05)

    def _rebuild(self, is_cancelled: Callable[[], bool]) -> str:
        """Replace all pages with those of a clean copy. Return "", or the reason why that is impossible."""
        if reason := self._why_no_room_to_rebuild(2 * self._size_bytes):  # for the copy and for the journal
            return reason
        leftover = ""

        def must_stop() -> bool:
            nonlocal leftover
            if is_cancelled():
                leftover = "it is stopping"
            # Another node on this disk may be rebuilding too, and a write that finds no space stops a node.
            leftover = leftover or self._why_no_room_to_rebuild(self._size_bytes)
            return bool(leftover)

        file = self._path / files.COPY.format(next(self._copy_numbers))
        with ExitStack() as stack:
            try:
                copy = stack.enter_context(clean_copy(self._path, file, must_stop))
            except (OSError, *files.FAILURES) as error:
                if files.is_damage(error) and not leftover:
                    raise
                return leftover or f"its copy {file} cannot be written ({error})"
            if must_stop():
                return leftover
            self._writer.replace_with(copy)
        self._publish()
        return ""

    def _why_no_room_to_rebuild(self, needs_bytes: int) -> str:
        """Return an error message unless `needs_bytes` are free beyond the reserve, and otherwise ""."""
        try:
            missing_bytes = needs_bytes - self._spare_bytes()
        except OSError as error:  # Raised inside a statement, it would be taken for damage.
            return f"it cannot measure its free disk space ({error})"
        if missing_bytes <= 0:
            return ""
        return (
            f"rebuilding {files.DATABASE} needs another {missing_bytes:,} bytes of free disk space; remove other files"
            " from the disk, or enlarge it"
        )

    def _await_empty_journal(self, is_cancelled: Callable[[], bool]) -> str:
        """Wait until no scan keeps the old pages in the file, and no backup has a copy. Return "" if that happens."""
        deadline_s = time.monotonic() + interface.RELEASE_WAIT_S
        while self._pinned_bytes or any(copy.thread.is_alive() for copy in self._copies):
            if time.monotonic() >= deadline_s or is_cancelled():
                return interface.HELD_BY_BACKUP
            time.sleep(0.05)
            with self._writing("compacted"):
                self._publish()
        return ""

    def _shrink(self) -> bool:
        """Cut some unused space off the file. Return False if none remains."""
        for _ in range(_SHRINK_STEPS):
            if not self._writer.shrink():
                return False
            if self._is_journal_due():
                break
        return True

    # -- Disk space and failures

    def measure(self, is_tight: bool) -> DiskUse:
        """Measure and check the files, and empty the journal if a backup has left it full."""
        if self._writer_lock.acquire(blocking=False):  # Otherwise the flush or the compaction checks the file.
            try:
                self._failure = self._failure or self._find_damage()  # The next read or write reports it.
            finally:
                self._writer_lock.release()
        if self._pinned_bytes and len(self._readers) == _READERS_OF_STATE:
            self._flush_in_background()
        journal_bytes = files.journal_bytes(self._path)
        log_bytes = sum(file.stat().st_size for file in self._path.glob("*.wal")) if is_tight else 0
        footprint = Footprint(
            rows_bytes=self._size_bytes,
            compaction_bytes=self._journal_bytes_max,
            steps=1 + self._size_bytes // _STEP_BYTES,
            is_journal_full=journal_bytes > JOURNAL_BYTES_MAX,
            snapshot_copies=self._copies_begun,
        )
        return DiskUse(footprint, self._needs_bytes(log_bytes), 0 if self._pinned_bytes else journal_bytes)

    def _find_damage(self) -> DamagedRow | None:
        # The check writes nothing, so the next measurement can repeat it after an error such as a lack of descriptors.
        with suppress(OSError, StorageError, *files.FAILURES):
            try:
                self._check_file()
            except DamagedRow as error:
                return error
            except FileNotFoundError:
                return DamagedRow(f"the file {self._path / files.DATABASE} was removed while the node ran")
        return None

    def close(self) -> None:
        """Close the database. Rows that were not flushed are dropped."""
        if self._background is not None:
            self._background.join()
        for copy in self._copies:
            copy.close()
        for reader in list(self._readers):
            reader.connection.close()
        self._writer.close()

    @property
    def _journal_bytes_max(self) -> int:
        return self._sizes.buffer_bytes + _OVERRUN_BYTES

    def _needs_bytes(self, log_bytes: int) -> int:
        # A split block needs a second page even if it gained only one small row.
        split_bytes = min(self._size_bytes, self._sizes.compaction_bytes)
        growth_bytes = split_bytes + self._checkpoint_growth_bytes()
        return self._sizes.flush_needs(log_bytes) + self._journal_bytes_max + growth_bytes

    def _spare_bytes(self) -> int:
        """Return the free space beyond the reserve."""
        reserve_bytes = self._sizes.reserve_bytes(self._reserve_bytes_min, self._needs_bytes(0))
        return free_bytes(self._path) - reserve_bytes

    def _checkpoint_growth_bytes(self) -> int:
        """Return by how much the file will grow when the journal is copied to it."""
        return max(0, self._size_bytes - (self._path / files.DATABASE).stat().st_size)

    @contextmanager
    def _writing(self, action: str) -> Iterator[None]:
        """Take the writer. A failure is final, because a retried sync can falsely report success (R45)."""
        with self._writer_lock:
            if self._failure is not None:
                raise self._failure
            try:
                yield
            except StorageError as error:
                self._failure = error
                raise
            except Exception as error:
                problem = f"the database in {self._path} cannot be {action}"
                self._failure = files.storage_error(error, problem, self._path)
                raise self._failure from error

    def _check_file(self) -> None:
        """Fail if another program has changed the rows in the file. A `cp` ignores the lock (R250)."""
        stamp = files.Stamp.of(self._path)
        if stamp.inode != self._stamp.inode:
            raise self._note_replaced()
        if stamp != self._stamp:  # A `touch` or a `chmod` has this effect too.
            try:
                self._open_reader().verify_list()
            except (DamagedRow, *files.FAILURES) as error:
                if not files.is_damage(error):
                    raise
                raise self._note_replaced() from error
            self._stamp = stamp

    def _note_replaced(self) -> DamagedRow:
        """Record that another program has changed the file, and return the error to raise."""
        self._is_replaced = True
        return DamagedRow(f"the file {self._path / files.DATABASE} was overwritten or replaced while the node ran")

    # -- The journal, and the copies of snapshots

    def _is_journal_due(self) -> bool:
        return files.journal_bytes(self._path) > self._pinned_bytes + self._sizes.buffer_bytes

    def _publish(self, *, will_continue: bool = False) -> None:
        """Make all transactions durable and visible, and empty the journal unless a snapshot pins it."""
        self._writer.sync()
        self._check_file()
        self._size_bytes = self._writer.size_bytes()
        self._renew_reader()
        self._copy_snapshots()
        deadline_s = time.monotonic() + _RELEASE_WAIT_S
        # The next transaction would extend a pinned journal, and a write that finds no space stops the node.
        while not self._empty_journal(will_continue):
            self._pinned_bytes = files.journal_bytes(self._path)
            if not self._lacks_room() or time.monotonic() >= deadline_s:
                return
            time.sleep(0.01)
        self._pinned_bytes = 0

    def _empty_journal(self, will_continue: bool) -> bool:
        self._check_file()
        is_copied = self._writer.copy_journal("FULL")
        self._stamp = files.Stamp.of(self._path)._replace(inode=self._stamp.inode)
        if not is_copied:
            return False
        self._renew_reader()  # A reader that starts now uses only the file, and so lets the journal start again.
        return self._writer.copy_journal("RESTART" if will_continue else "TRUNCATE")  # Overwriting is cheaper.

    def _copy_snapshots(self) -> None:
        """Move the snapshots that have made the journal large to copies, as far as the reserve leaves room."""
        journal_bytes = files.journal_bytes(self._path)
        if journal_bytes <= self._sizes.buffer_bytes:
            return
        self._start_copies(journal_bytes)
        if journal_bytes > 2 * self._copy_threshold_bytes(self._size_bytes):
            deadline_s = time.monotonic() + COPY_WAIT_S
            for copy in self._copies:
                copy.wait_once(deadline_s - time.monotonic())

    def _start_copies(self, journal_bytes: int) -> None:
        with self._buffers_lock:
            states = [state for state in self._frozen if state.spare is not None and state is not self._state]
        for state in states:
            is_due = journal_bytes > self._copy_threshold_bytes(state.size_bytes)
            wanted_bytes = state.size_bytes + journal_bytes  # The journal may double meanwhile.
            if is_due and self._spare_bytes() > self._uncopied_bytes() + wanted_bytes:
                file = self._path / files.COPY.format(next(self._copy_numbers))
                running = [copy for copy in self._copies if copy.thread.is_alive()]
                self._copies = *running, Copy(state, file, self._must_abandon_copy)
                self._copies_begun += 1

    def _uncopied_bytes(self) -> int:
        return sum(copy.remaining_bytes for copy in self._copies)

    def _must_abandon_copy(self) -> bool:
        """Return whether the copies no longer fit, because writes or other nodes on the disk have taken their room.

        A copy stops short of the reserve, where every node on the disk would reject writes and close its snapshots.
        """
        return self._spare_bytes() < max(self._uncopied_bytes(), self._sizes.buffer_bytes)

    @staticmethod
    def _copy_threshold_bytes(size_bytes: int) -> float:
        # A flush waits at twice this size, which leaves the last third of the journal before backups fail.
        return min(_COPY_SHARE * size_bytes, JOURNAL_BYTES_MAX / 3)

    def _lacks_room(self) -> bool:
        return free_bytes(self._path) < self._checkpoint_growth_bytes() + 2 * self._journal_bytes_max

    def _renew_reader(self) -> None:
        reader = self._open_reader()
        self._state = State(reader, self._open_reader(), self._size_bytes)
        self._reader = reader

    def _open_reader(self) -> Reader:
        connection = files.connect(self._path / files.DATABASE, files.READING)
        reader = Reader(connection, self._path)
        weakref.finalize(reader, connection.close).atexit = False
        self._readers.add(reader)
        connection.executescript(f"PRAGMA cache_size = {self._cache_bytes // PAGE_BYTES}; {files.READ_SETTINGS}")
        if reader.head() != self._writer.head:  # The first read also fixes the state that the transaction sees.
            raise self._note_replaced()
        return reader

    def _flush_in_background(self) -> None:
        def flush() -> None:
            with suppress(StorageError):  # The next write reports it.
                self.flush()

        with self._buffers_lock:
            if self._background is None or not self._background.is_alive():
                self._background = threading.Thread(target=flush, name="kvnode-sqlite", daemon=True)
                self._background.start()


def _without_removals(items: Iterator[Item]) -> Iterator[Item]:
    return (item for item in items if item[1] is not None)


def _release(buffers: list[WriteBuffer]) -> None:
    for buffer in buffers:
        buffer.scans -= 1


def _without_old_entries(items: Iterator[Item], new_keys: set[bytes]) -> Iterator[Item]:
    """Yield `items`, which start at the name index, except the added entries of rows that are not in `new_keys`."""
    while some := list(itertools.islice(items, BATCH_KEYS)):
        entries = [key for key, _ in some if key < name_codec.END]  # The metadata follows them.
        for (key, row), row_key in zip(some, name_codec.row_keys(entries), strict=False):
            if row_key in new_keys or row is None:
                yield key, row
        yield from some[len(entries) :]


def _batches(items: Iterator[Item]) -> Iterator[list[Item]]:
    batch: list[Item] = []
    size_bytes = 0
    for item in items:
        batch.append(item)
        size_bytes += len(item[1] or b"")
        if len(batch) == BATCH_KEYS or size_bytes >= _BATCH_BYTES:
            yield batch
            batch = []
            size_bytes = 0
    if batch:
        yield batch
