"""The storage engine interface and its guarantees (R45-R48).

An engine maps a row key (partition, store, key) to a `KeyState`, and a short name to a metadata value. Writes use group
commit: pending puts and removals form a *group*, which is written as one atomic batch and synced once. After a crash,
either all or none of a group is present.

Invariants:
- A write's `callback` runs once, on the event loop, after the row is durable (`sync=True`) or written (`sync=False`).
  Groups complete in order, and a group's callbacks run in the order of its writes.
- A failed write or sync calls `fatal`, and no callback runs afterwards. A retried fsync can falsely report success
  (R45).
- `load` and `scan` return the rows of completed groups. A row in a pending group may or may not be returned, and a
  power failure may undo it. The caller must therefore keep a key's state in memory until its callback has run.
- Every row has a CRC32C over its key and content, which is verified on every read. A mismatch raises `DamagedRow`
  (R46).
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Final, NamedTuple, Protocol

from kvnode.core.model.record import KeyState
from kvnode.server.storage.group_commit import GroupCommitter
from kvnode.server.storage.snapshot import Snapshot

BACKLOG_BYTES_MAX: Final = 64 << 20
"""Maximum bytes queued for the disk before writes are rejected. At 100 MB/s this is more than half a second of work."""


class Footprint(NamedTuple):
    """An engine's use of the disk, as measured within the last second."""

    rows_bytes: int = 0
    """Total size of the database's data files, without the write-ahead log."""
    dead_blob_bytes: int = 0
    """The part of `rows_bytes` that consists of large values to which no row refers any more."""
    has_old_blobs: bool = False
    """Whether a normal compaction would rewrite any blob files, in which RocksDB keeps large values.

    It rewrites the oldest quarter of them, rounded down, and so none if there are fewer than four.
    """
    blob_numbers: range = range(0)
    """The range that holds the numbers of all blob files. A later file has a greater number."""
    usable_bytes: int = 0
    """Free disk space, plus the space that a running compaction occupies temporarily."""
    reserve_bytes: int = 0
    """Free space below which writes are rejected (R68)."""
    compaction_bytes: int = 0
    """Free space that one compaction may need."""
    steps: int = 1
    """Number of key ranges into which a manual compaction of all rows should be split, so that each is short."""
    is_journal_full: bool = False
    """Whether open snapshots have made SQLite's journal grow past its limit, so that they must be closed."""
    backlog_bytes_max: int = BACKLOG_BYTES_MAX
    """Maximum bytes of writes that may be queued for the disk.

    The limit is constant. The engine reserves enough free disk space to write that many bytes.
    """
    snapshot_copies: int = 0
    """Number of times that SQLite has begun to copy the database for an open snapshot, since the node started."""


class RowReader(Protocol):
    """The read methods that both a running `Engine` and a stopped node's data directory provide."""

    def load_meta(self, name: str) -> bytes | None:
        """Return the metadata value `name`, or None."""

    def scan(self, start: bytes, end: bytes) -> Generator[tuple[bytes, KeyState]]:
        """Yield the rows with start <= key < end, in key order."""

    def scan_meta(self, prefix: str) -> Generator[tuple[str, bytes]]:
        """Yield the metadata names that start with `prefix` and their values, in byte order."""


class Engine(Protocol):
    """A node's storage engine. All methods must be called from the event loop's thread."""

    name: str
    """The database that holds the rows, as the setting `storage_engine` names it."""

    groups: GroupCommitter
    """The queue of pending writes, which batches them into group commits.

    The engine applies no backpressure, so callers must check `groups.backlog_bytes` and limit their writes.
    """

    @property
    def writable(self) -> bool:
        """False while free disk space is below the minimum that the engine keeps in reserve.

        Callers may then only read, or make writes whose purpose is to free space.
        """

    @property
    def is_erasure_held(self) -> bool:
        """Whether `erase` has waited in vain for snapshots to close, and is trying once more."""

    @property
    def has_reserve(self) -> bool:
        """Whether the disk still has room for the engine's own flushes and compactions.

        If not, callers must write nothing, not even deletes.
        """

    @property
    def syncs(self) -> int:
        """The number of syncs completed since the engine was opened."""

    def load(self, key: bytes) -> KeyState | None:
        """Return the state stored under `key`, or None. Raises DamagedRow if the row is corrupt."""

    def put(self, key: bytes, state: KeyState, *, sync: bool, callback: Callable[[], None] | None) -> None:
        """Queue a row for the next group commit. The group is synced if any of its writes sets `sync`."""

    def remove(self, key: bytes, *, sync: bool, callback: Callable[[], None] | None) -> None:
        """Queue the removal of the row `key`, if it exists, for the next group commit."""

    def load_meta(self, name: str) -> bytes | None:
        """Return the metadata value `name`, or None. Raises DamagedRow if it is corrupt."""

    def put_meta(self, name: str, value: bytes, *, sync: bool, callback: Callable[[], None] | None) -> None:
        """Queue the metadata value `name` for the next group commit, which is synced if any write sets `sync`."""

    def remove_meta(self, name: str, *, sync: bool, callback: Callable[[], None] | None) -> None:
        """Queue the removal of the metadata value `name`, if it exists, for the next group commit."""

    def scan_meta(self, prefix: str, after: str = "") -> Generator[tuple[str, bytes]]:
        """Lazily yield the metadata names that start with `prefix` and follow `after`, and their values, in order.

        Close the generator if you do not exhaust it. Keep no scan open for long, because it keeps disk space in use.
        """

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[tuple[bytes, KeyState]]:
        """Lazily yield the rows with start <= key < end, in key order or its reverse, from one snapshot.

        Close the generator if you do not exhaust it. Raises DamagedRow if a row is corrupt.
        """

    def keys_by_name(
        self, start: bytes, end: bytes, reverse: bool, count: int, headers: dict[bytes, bytes] | None = None
    ) -> list[bytes] | None:
        """Return the first `count` row keys of all partitions with start <= name < end, by name or in reverse (R198).

        A name is a row key without its partition. The keys of recently removed rows may be included. The result is None
        if the name index is being built, meets many removed keys, or cannot answer with bounded work.

        `headers` receives, by row key, the `value_header` of each of those rows for which the index has it (R252).
        """

    def cached_names_bytes(self) -> int:
        """Return the memory that `keys_by_name` now uses to cache ranges of the name index."""

    def may_have_rows(self, start: bytes, end: bytes) -> bool:
        """Return False only if `scan` would yield nothing. This costs a fraction of such a scan."""

    def snapshot(self) -> Snapshot:
        """Return a snapshot of all rows. It keeps disk space in use until it, or the engine, is closed."""

    def free_bytes(self) -> int:
        """Return the free disk space in bytes, or -1 if it is unknown."""

    def stored_bytes(self) -> int:
        """Return the total size of the engine's files in bytes; 0 for the in-memory engine."""

    def footprint(self) -> Footprint:
        """Return the engine's use of the disk, without blocking."""

    def checkpoint(self, callback: Callable[[], None]) -> None:
        """Call `callback` once all rows submitted so far have moved from the write-ahead log to the database's files.

        Only those files are affected by `compact`.
        """

    def compact(self, start: bytes, end: bytes, callback: Callable[[], None], *, all_blobs: bool = False) -> None:
        """Compact the keys from `start` to `end` in the background, and then call `callback`.

        This frees the space of replaced and removed rows. Only one compaction may be requested at a time.

        With `all_blobs`, all blob files (which hold large values) are rewritten instead of only the oldest. That option
        is allowed only while `Footprint.has_old_blobs` is false, and it pauses the event loop for a few file syncs.
        """

    def erase(self, callback: Callable[[str], None]) -> None:
        """Remove the traces of old rows that a checkpoint and a compaction of all keys have left in the files (R95).

        `callback` gets "", or the reason why some remain. Blob files are left to `compact`, which must not be running.
        """

    async def close(self) -> None:
        """Complete all pending writes, sync them, and release the engine's resources."""
