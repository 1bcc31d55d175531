"""An in-memory storage engine with simulated crashes, for tests and simulation.

It is the reference implementation, and the on-disk engine must behave the same way. A *group* is a batch of rows that
is written together. Its completion is scheduled with the injected `call_soon`. A `MemoryDisk` outlives its engine, so
that a node can restart on it.

Invariants:
- A group's rows are readable as soon as it is written, before they are durable and before their callbacks run.
- A sync makes all earlier groups durable.
- A crash keeps a prefix of the groups written since the last sync.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Generator

from kvnode.core.model.record import KeyState
from kvnode.server.storage import name_codec, row_codec, row_delta
from kvnode.server.storage.engine import Footprint
from kvnode.server.storage.group_commit import Callback, Group, GroupCommitter
from kvnode.server.storage.name_listing import NameListing
from kvnode.server.storage.snapshot import Snapshot


class MemoryDisk:
    """A simulated disk that outlives its engine: sorted rows, and an undo log for the unsynced groups."""

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes] = {}
        self.keys: list[bytes] = []
        self.unsynced: list[dict[bytes, bytes | None]] = []
        """For each group written since the last sync, the previous rows by key. None means that there was no row."""
        self._entries: list[bytes] = []
        self.headers: dict[bytes, bytes] = {}
        """The value of each entry. Values of any size have a header here, so that tests reach them (R252)."""
        self._indexed: list[bytes] | None = None
        """The list `keys` if `_entries` follows it. A caller that replaces that list thereby discards the index."""

    def entries(self) -> list[bytes]:
        """Return the sorted entries of the name index, which is built on first use."""
        if self._indexed is not self.keys:
            intact = [(key, row_codec.intact_or_empty(key, self.rows[key])) for key in self.keys]
            written, _ = name_codec.changes(intact, headers_from_bytes=0)
            self.headers = dict(written)
            self._entries = list(self.headers)
            self._indexed = self.keys
        return self._entries

    def write(self, group: Group) -> None:
        """Apply a group's rows, and record how to undo them."""
        undo: dict[bytes, bytes | None] = {}
        for key, row in group.rows.items():
            undo[key] = self.rows.get(key)
            self._set(key, None if row is None else row_codec.with_checksum(key, row))
        self.unsynced.append(undo)

    def sync(self) -> None:
        """Make all written groups durable, as syncing a write-ahead log does."""
        self.unsynced.clear()

    def lose(self, keep: int = 0) -> None:
        """Simulate a power failure: undo the groups written since the last sync, except the first `keep`."""
        for undo in reversed(self.unsynced[keep:]):
            for key, row in undo.items():
                self._set(key, row)
        self.unsynced.clear()

    def _set(self, key: bytes, row: bytes | None) -> None:
        if self._indexed is self.keys:
            self._index(key, row)
        if row is None:
            if self.rows.pop(key, None) is not None:
                self.keys.pop(bisect_left(self.keys, key))
            return
        if key not in self.rows:
            insort(self.keys, key)
        self.rows[key] = row

    def _index(self, key: bytes, row: bytes | None) -> None:
        # A simulated power failure can put a damaged row back.
        written, removed = name_codec.changes(
            [(key, row and row_codec.intact_or_empty(key, row))], headers_from_bytes=0
        )
        for entry, header in written:
            if entry not in self.headers:
                insort(self._entries, entry)
            self.headers[entry] = header
        for entry in removed:
            if self.headers.pop(entry, None) is not None:
                self._entries.pop(bisect_left(self._entries, entry))


class MemoryEngine:
    """A storage engine on a `MemoryDisk`. See `kvnode.server.storage.engine.Engine` for the interface."""

    name = "memory"

    def __init__(
        self,
        call_soon: Callable[[Callback], object],
        fatal: Callable[[BaseException], None],
        disk: MemoryDisk | None = None,
    ) -> None:
        self.disk = disk or MemoryDisk()
        self.has_reserve = True
        self.is_erasure_held = False
        self.has_index = True
        """Set it to False to simulate a name index that is still being built."""
        self.syncs = 0
        self.sync_error: BaseException | None = None
        """If set, the next group fails with this error."""
        self._call_soon = call_soon
        self.groups = groups = GroupCommitter(call_soon, self._write, fatal)
        self.put = groups.put
        self.remove = groups.remove
        self.put_meta = groups.put_meta
        self.remove_meta = groups.remove_meta
        self._crashed = False

    @property
    def writable(self) -> bool:
        """Whether the disk has free space. Set it to False to simulate a full disk."""
        return self.groups.has_space

    @writable.setter
    def writable(self, has_space: bool) -> None:
        self.groups.has_space = has_space

    def load(self, key: bytes) -> KeyState | None:
        """Return the state stored under `key`, or None. Raises DamagedRow if the row is corrupt."""
        row = self.disk.rows.get(key)
        return None if row is None else row_codec.decode(key, row)

    def load_meta(self, name: str) -> bytes | None:
        """Return the metadata value `name`, or None. Raises DamagedRow if it is corrupt."""
        key = row_codec.meta_key(name)
        row = self.disk.rows.get(key)
        return None if row is None else row_codec.decode_meta(key, row)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[tuple[bytes, KeyState]]:
        """Yield the rows with start <= key < end, in key order or its reverse, from a snapshot taken at the call."""
        rows = self._snapshot(start, min(end, row_codec.META_PREFIX))
        return ((key, row_codec.decode(key, row)) for key, row in (reversed(rows) if reverse else rows))

    def keys_by_name(
        self, start: bytes, end: bytes, reverse: bool, count: int, headers: dict[bytes, bytes] | None = None
    ) -> list[bytes] | None:
        """Return the first `count` row keys with start <= name < end, by name or in reverse."""
        if not self.has_index:
            return None
        entries = self.disk.entries()
        found = entries[bisect_left(entries, name_codec.bound(start)) : bisect_left(entries, name_codec.bound(end))]
        found = (found[::-1] if reverse else found)[:count]
        stored = [self.disk.headers[entry] for entry in found]
        return NameListing(found, name_codec.row_keys(found), reverse, count, headers, stored).keys()

    def cached_names_bytes(self) -> int:
        """Return 0, because this engine has no name cache."""
        return 0

    def may_have_rows(self, start: bytes, end: bytes) -> bool:
        """Return whether there is a row with start <= key < end."""
        return bisect_left(self.disk.keys, start) < bisect_left(self.disk.keys, end)

    def scan_meta(self, prefix: str, after: str = "") -> Generator[tuple[str, bytes]]:
        """Yield metadata names and their values as `Engine.scan_meta` does, from a snapshot taken at the call."""
        found = self._snapshot(*row_codec.meta_range(prefix, after))
        return ((row_codec.meta_name(key), row_codec.decode_meta(key, row)) for key, row in found)

    def snapshot(self) -> Snapshot:
        """Return a snapshot of all rows."""
        rows = self._snapshot(b"", row_codec.META_PREFIX)
        return Snapshot(lambda start: iter(rows[bisect_left(rows, (start,)) :]), self.scan_meta(row_delta.PREFIX))

    def _snapshot(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        keys = self.disk.keys
        held = self.disk.rows
        return [(key, held[key]) for key in keys[bisect_left(keys, start) : bisect_left(keys, end)]]

    def free_bytes(self) -> int:
        """Return -1 (unknown), because there is no disk."""
        return -1

    def stored_bytes(self) -> int:
        """Return 0, because there are no files."""
        return 0

    def footprint(self) -> Footprint:
        """Return an empty footprint, because there are no files."""
        return Footprint()

    def checkpoint(self, callback: Callback) -> None:
        """Schedule `callback` immediately, because this engine has no write-ahead log whose rows must be moved."""
        self._call_soon(callback)

    def compact(self, start: bytes, end: bytes, callback: Callback, *, all_blobs: bool = False) -> None:
        """Schedule `callback` immediately, because this engine has nothing to compact."""
        self._call_soon(callback)

    def erase(self, callback: Callable[[str], None]) -> None:
        """Schedule `callback` immediately, because this engine has no files."""
        self._call_soon(lambda: callback(""))

    def crash(self, keep_unsynced: int = 0) -> MemoryDisk:
        """Stop the engine abruptly, and return the disk in the state that a power failure would leave.

        The first `keep_unsynced` groups written since the last sync survive. The open group is always lost.
        """
        self._crashed = True
        self.disk.lose(keep_unsynced)
        return self.disk

    async def close(self) -> None:
        """Complete all pending writes. The disk keeps its contents."""
        if not self._crashed:
            await self.groups.close()

    def _write(self, group: Group) -> None:
        if not self._crashed:
            self.disk.write(group)
            self._call_soon(lambda: self._complete(group))

    def _complete(self, group: Group) -> None:
        if self._crashed:
            return
        if self.sync_error is not None:
            self.groups.failed(self.sync_error)
            return
        if group.sync:
            self.disk.sync()
            self.syncs += 1
        self.groups.completed()
