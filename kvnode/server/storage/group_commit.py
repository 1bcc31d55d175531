"""Group commit: rows that arrive while one batch is being written form the next batch (R45).

This module forms the groups and runs their callbacks. The engines write and sync them.

Invariants:
- At most one group is being written, and groups are written in the order in which they were formed.
- A group's callbacks run once, after the group is complete, in the order of its writes.
- After a failure, `fatal` is called once and no callback runs again.
- No callback runs between `pause` and `resume`.
- Rows added after a failure or after `close` are dropped, because the node is stopping.

A group holds at most `GROUP_ROWS_MAX` rows and about `GROUP_BYTES_MAX` bytes, so that a burst cannot make one sync take
seconds. Further rows wait in later groups. No row is rejected here; callers apply backpressure based on
`backlog_bytes`, `is_behind` and `has_spare_room`.

PostgreSQL's "fsyncgate" shows why a failed sync stops the node, and is not retried.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from kvnode.core.model.record import KeyState
from kvnode.server.storage import row_codec

GROUP_ROWS_MAX: Final = 4096
GROUP_BYTES_MAX: Final = 8 << 20
"""Size limit of one group commit. Larger groups gain nothing.

It is half of the default write buffer, or about 10 ms of writing on a slow disk.
"""
_SPARE_BYTES: Final = 2 << 20
"""The backlog up to which background writes go on."""

Callback = Callable[[], None]


class Group:
    """Rows that are written or removed as one atomic batch. A later write to a key replaces an earlier one."""

    __slots__ = ("bytes", "callbacks", "rows", "sync")

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes | None] = {}
        """Encoded rows by key, without their checksums. None removes the row."""
        self.callbacks: list[Callback] = []
        self.bytes = 0
        self.sync = False

    @property
    def is_full(self) -> bool:
        """True if the group has reached its size limit, so that further rows must go into a new group."""
        return self.bytes >= GROUP_BYTES_MAX or len(self.rows) >= GROUP_ROWS_MAX


class GroupCommitter:
    """Batches rows into groups, and passes one group at a time to the storage engine for writing.

    Use it only on the event loop's thread.
    """

    def __init__(
        self,
        call_soon: Callable[[Callback], object],
        write: Callable[[Group], None],
        fatal: Callable[[BaseException], None],
    ) -> None:
        """Create a committer with no pending writes.

        The callback `write` starts writing a group of rows to disk. When that write ends, the engine must call this
        object's `completed` or `failed` method on the event loop.
        """
        self._call_soon = call_soon
        self._start_next: Callback = self._start
        self._write = write
        self._fatal = fatal
        self._open = Group()
        self._full: deque[Group] = deque()
        self._written: Group | None = None
        self._scheduled = False
        self.failure: BaseException | None = None
        self.backlog_bytes = 0
        """Total size of the rows whose group has not completed."""
        self.has_space = True
        """False while the disk is too full for normal writes. The storage engine updates it."""
        self.is_behind = False
        """True while the database cannot take rows as fast as they are logged (R94). The engine updates it."""
        self.is_crowded = False
        """True while the rest of the log is kept for clients' writes (R94). The engine updates it."""
        self.completed_count = 0
        """The number of groups that have completed."""
        self.probe_count = 0
        """The number of syncs with which the engine has tested the disk while a group waited for room in the log."""
        self.is_paused = False
        """True between `pause` and `resume`."""
        self.on_write: Callable[[Group], None] | None = None
        """If set, it receives each group before the engine does (R263)."""
        self._is_withheld = False
        """True if a group commit has finished while the committer is paused. Its callbacks then wait for `resume`."""
        self._idle: asyncio.Future[None] | None = None
        """Resolved when no write is pending; `close` waits for it."""
        self._is_closed = False

    @property
    def is_idle(self) -> bool:
        """True if no write is pending or in progress, or if a write has failed."""
        return self.failure is not None or not (self._scheduled or self._written or self._full or self._open.rows)

    @property
    def has_spare_room(self) -> bool:
        """Whether a batch of background writes leaves enough room in the log for the writes of clients (R94)."""
        return not (self.is_crowded or self._full or self._open.is_full or self.backlog_bytes > _SPARE_BYTES)

    @property
    def in_progress(self) -> Group | None:
        """The group that the engine has received, but that is not complete."""
        return self._written

    def pending_keys(self, keys_max: int) -> list[bytes] | None:
        """Return the keys of all incomplete groups, which a scan may not see yet, or None if they exceed `keys_max`."""
        groups = [*self._full, self._open] if self._written is None else [self._written, *self._full, self._open]
        if sum([len(group.rows) for group in groups]) > keys_max:
            return None
        return [key for group in groups for key in group.rows]

    def put(self, key: bytes, state: KeyState, *, sync: bool, callback: Callback | None) -> None:
        """Encode a key's state and add it to the open group."""
        self.add(key, row_codec.content(state), sync, callback)

    def remove(self, key: bytes, *, sync: bool, callback: Callback | None) -> None:
        """Add the removal of a row to the open group."""
        self.add(key, None, sync, callback)

    def put_meta(self, name: str, value: bytes, *, sync: bool, callback: Callback | None) -> None:
        """Add a metadata value to the open group."""
        self.add(row_codec.meta_key(name), row_codec.meta_content(value), sync, callback)

    def remove_meta(self, name: str, *, sync: bool, callback: Callback | None) -> None:
        """Add the removal of a metadata value to the open group."""
        self.add(row_codec.meta_key(name), None, sync, callback)

    def add(self, key: bytes, row: bytes | None, sync: bool, callback: Callback | None) -> None:
        """Add an encoded row, or None for a removal, to the open group. `callback` runs when the group is complete."""
        if self._is_closed:
            return
        group = self._open
        if group.is_full:
            self._full.append(group)
            group = self._open = Group()
        group.rows[key] = row
        size = len(key) + len(row) if row is not None else len(key)
        group.bytes += size
        self.backlog_bytes += size
        if sync:
            group.sync = True
        if callback is not None:
            group.callbacks.append(callback)
        if not self._scheduled and self._written is None:
            # Defer the write, so that all rows of this event-loop iteration join the group.
            self._scheduled = True
            self._call_soon(self._start_next)

    def completed(self) -> None:
        """Complete the current group: run its callbacks, and start the next group in the next event-loop iteration.

        The delay lets rows from those callbacks and from newly arrived requests join the next group. With 64 writes in
        flight, this saves a quarter of the syncs and a fifth of the CPU time per write.
        """
        group = self._written
        if group is None or self.failure is not None:
            return
        if self.is_paused:
            self._is_withheld = True
            return
        self._written = None
        self.completed_count += 1
        self.backlog_bytes -= group.bytes
        if not self._scheduled and (self._full or self._open.rows):
            self._scheduled = True
            self._call_soon(self._start_next)
        for callback in group.callbacks:
            callback()
        if self._idle is not None and self.is_idle:
            self._end_wait(self._idle)

    def pause(self) -> None:
        """Hold back the callbacks of all writes until `resume`, as if the current disk sync took that long (R115).

        Rows can still be added.
        """
        self.is_paused = True

    def resume(self) -> None:
        """Undo `pause`. The write callbacks that were held back run in the next event-loop iteration."""
        self.is_paused = False
        if self._is_withheld:
            self._is_withheld = False
            self._call_soon(self.completed)

    async def close(self) -> None:
        """Wait until all pending rows are written, then drop any further ones.

        A later row could otherwise be acknowledged after the last sync, or be written to a closed database.
        """
        while not self.is_idle:
            self._idle = asyncio.get_running_loop().create_future()
            await self._idle
        self._is_closed = True

    def failed(self, error: BaseException) -> None:
        """Handle a failed write or sync: drop all pending rows without retries or callbacks, and call `fatal` once."""
        if self.failure is not None:
            return
        self.failure = error
        self._is_closed = True
        self._full.clear()
        self._open = Group()
        self._written = None
        self._fatal(error)
        if self._idle is not None:
            self._end_wait(self._idle)

    def _end_wait(self, idle: asyncio.Future[None]) -> None:
        self._idle = None
        idle.set_result(None)

    def _start(self) -> None:
        self._scheduled = False
        if self._written is not None or self.failure is not None:
            return
        if self._full:
            group = self._full.popleft()
        elif self._open.rows:
            group, self._open = self._open, Group()
        else:
            return
        self._written = group
        on_write = self.on_write
        if on_write is not None:
            on_write(group)
        self._write(group)
