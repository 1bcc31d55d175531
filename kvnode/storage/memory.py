"""The reference engine: encoded rows in a sorted structure, groups completed on the loop, crashes on request.

Decides: what an engine does when everything is simple; `rocks` must behave the same.  Leaves to others: when the loop
turns (the injected `call_soon`).  Used by tests and by simulation, where a disk outlives the engine on it.

Invariants: a group's rows can be read as soon as it is written, which is before they are durable and before anybody is
called back; after a sync nothing before it can be lost; a crash keeps a prefix of the groups that were written since.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Generator

from kvnode.core.model.record import KeyState
from kvnode.storage import row_codec
from kvnode.storage.group_commit import Group, GroupCommitter, Then


class MemoryDisk:
    """What survives an engine: rows by key, in order, and the groups written since the last sync."""

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes] = {}
        self.keys: list[bytes] = []
        self.unsynced: list[dict[bytes, bytes | None]] = []
        """For each group written since the last sync: what its rows replaced (None: nothing)."""

    def write(self, group: Group) -> None:
        """Take a group's rows, and note how to undo them."""
        undo: dict[bytes, bytes | None] = {}
        for key, row in group.rows.items():
            undo[key] = self.rows.get(key)
            self._set(key, row)
        self.unsynced.append(undo)

    def sync(self) -> None:
        """Make everything durable that is written: a log is synced as a whole."""
        self.unsynced.clear()

    def lose(self, keep: int = 0) -> None:
        """Lose power: undo the groups written since the last sync, but for the first `keep`."""
        for undo in reversed(self.unsynced[keep:]):
            for key, row in undo.items():
                self._set(key, row)
        self.unsynced.clear()

    def _set(self, key: bytes, row: bytes | None) -> None:
        if row is None:
            if self.rows.pop(key, None) is not None:
                self.keys.pop(bisect_left(self.keys, key))
            return
        if key not in self.rows:
            insort(self.keys, key)
        self.rows[key] = row


class MemoryEngine:
    """An engine over a `MemoryDisk`; see `kvnode.storage.engine.Engine` for the contract."""

    def __init__(
        self,
        call_soon: Callable[[Then], object],
        fatal: Callable[[BaseException], None],
        disk: MemoryDisk | None = None,
    ) -> None:
        self.disk = disk or MemoryDisk()
        self.has_reserve = True
        self.syncs = 0
        self.sync_error: BaseException | None = None
        """Set it to let the next group fail."""
        self._call_soon = call_soon
        self.groups = groups = GroupCommitter(call_soon, self._write, fatal)
        self.put, self.remove = groups.put, groups.remove
        self.put_meta, self.remove_meta = groups.put_meta, groups.remove_meta
        self._crashed = False

    @property
    def writable(self) -> bool:
        """False: the disk is full; set it."""
        return self.groups.has_space

    @writable.setter
    def writable(self, has_space: bool) -> None:
        self.groups.has_space = has_space

    def load(self, key: bytes) -> KeyState | None:
        """Return the row of `key`, or None.  Raises DamagedRow."""
        row = self.disk.rows.get(key)
        return None if row is None else row_codec.decode(key, row)

    def load_meta(self, name: str) -> bytes | None:
        """Return a meta value, or None.  Raises DamagedRow."""
        key = row_codec.meta_key(name)
        row = self.disk.rows.get(key)
        return None if row is None else row_codec.decode_meta(key, row)

    def scan(self, start: bytes, end: bytes) -> Generator[tuple[bytes, KeyState], None, None]:
        """Yield rows with start <= key < end in key order, as they were when the scan was asked for."""
        return (
            (key, row_codec.decode(key, row)) for key, row in self._snapshot(start, min(end, row_codec.META_PREFIX))
        )

    def scan_meta(self, prefix: str) -> Generator[tuple[str, bytes], None, None]:
        """Yield the meta values whose names begin with `prefix`, as they were when the scan was asked for."""
        start = row_codec.meta_key(prefix)
        found = self._snapshot(start, start + b"\xff")  # a name is UTF-8, which has no such byte
        return ((row_codec.meta_name(key), row_codec.decode_meta(key, row)) for key, row in found)

    def _snapshot(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        keys, held = self.disk.keys, self.disk.rows
        return [(key, held[key]) for key in keys[bisect_left(keys, start) : bisect_left(keys, end)]]

    def free_bytes(self) -> int:
        """Return -1: there is no disk."""
        return -1

    def stored_bytes(self) -> int:
        """Return 0: there are no files."""
        return 0

    def crash(self, keep_unsynced: int = 0) -> MemoryDisk:
        """Stop without finishing anything and return the disk as a power cut leaves it.

        `keep_unsynced` says how many of the groups written since the last sync survive; the open group never does.
        """
        self._crashed = True
        self.disk.lose(keep_unsynced)
        return self.disk

    async def close(self) -> None:
        """Finish what was put.  The disk stays as it is."""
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
