"""Group commit: rows that arrive while one group is written form the next (R45).

Decides: which rows go together, in which order groups are written and callbacks run, and that nothing runs after a
failure.  Leaves to the engines: how a group is written and synced, and in which thread.  Sources: the measurements in
`docs/decisions/0001-rocksdb.md`; PostgreSQL's fsyncgate for "crash, never retry".

Invariants:
- At most one group is being written; groups are written in the order in which they were formed.
- The callbacks of a group run in the order of its puts, after the group is complete, never twice.
- After a failure `fatal` is called once and no callback ever again.
- What is added after a failure, or after the end, is dropped, for the node is stopping.

A group holds at most `GROUP_ROWS_MAX` rows and about `GROUP_BYTES_MAX` bytes; further rows wait in groups behind it,
so that a flood cannot make one sync last for seconds.  Nothing here refuses a row: `backlog_bytes` says how much
waits, and whoever puts rows refuses requests by it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from kvnode.core.model.record import KeyState
from kvnode.storage import row_codec

GROUP_ROWS_MAX: Final = 4096
GROUP_BYTES_MAX: Final = 8 << 20
"""Half a write buffer by default, and some 10 ms of writing on a slow disk: more in one sync gains nothing."""

Then = Callable[[], None]


class Group:
    """Rows that are written, or removed, as one atomic batch.  The later of two with one key replaces the earlier."""

    __slots__ = ("bytes", "rows", "sync", "thens")

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes | None] = {}
        """None: the row is removed."""
        self.thens: list[Then] = []
        self.bytes = 0
        self.sync = False

    @property
    def is_full(self) -> bool:
        """True if later rows belong into another group."""
        return self.bytes >= GROUP_BYTES_MAX or len(self.rows) >= GROUP_ROWS_MAX


class GroupCommitter:
    """Forms groups from rows and hands them on one at a time.  Belongs to the event loop's thread."""

    def __init__(
        self,
        call_soon: Callable[[Then], object],
        write: Callable[[Group], None],
        fatal: Callable[[BaseException], None],
    ) -> None:
        """`write` starts writing a group; when it is done `completed` or `failed` must be called, on the loop."""
        self._call_soon = call_soon
        self._write = write
        self._fatal = fatal
        self._open = Group()
        self._full: deque[Group] = deque()
        self._written: Group | None = None
        self._scheduled = False
        self.failure: BaseException | None = None
        self.backlog_bytes = 0
        """Bytes of rows that were added and are not complete."""
        self.has_space = True
        """False while less of the disk is free than its reserve; whoever writes looks."""
        self._idle: asyncio.Future[None] | None = None
        """Done when nothing is left to write."""
        self._is_closed = False

    @property
    def is_idle(self) -> bool:
        """True if nothing is being written and nothing waits, or nothing ever will be written again."""
        return self.failure is not None or not (self._scheduled or self._written or self._full or self._open.rows)

    def put(self, key: bytes, image: KeyState, *, sync: bool, callback: Then | None) -> None:
        """Add a row to the open group."""
        self.add(key, row_codec.encode(key, image), sync, callback)

    def remove(self, key: bytes, *, sync: bool, callback: Then | None) -> None:
        """Let the open group remove a row."""
        self.add(key, None, sync, callback)

    def put_meta(self, name: str, value: bytes, *, sync: bool, callback: Then | None) -> None:
        """Add a meta value to the open group."""
        key = row_codec.meta_key(name)
        self.add(key, row_codec.encode_meta(key, value), sync, callback)

    def remove_meta(self, name: str, *, sync: bool, callback: Then | None) -> None:
        """Let the open group remove a meta value."""
        self.add(row_codec.meta_key(name), None, sync, callback)

    def add(self, key: bytes, row: bytes | None, sync: bool, callback: Then | None) -> None:
        """Add a row to the open group (None removes it); `then` runs when its group is complete."""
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
            group.thens.append(callback)
        if not self._scheduled and self._written is None:
            # The rest of this turn's rows belong into the same group.
            self._scheduled = True
            self._call_soon(self._start)

    def completed(self) -> None:
        """Note that the group that was handed on is complete: run its callbacks, and hand on the next in the next turn.

        So what the callbacks put, and what has come in meanwhile, still joins the next group.  Larger groups mean fewer
        syncs: with 64 writes in flight a quarter fewer, and a fifth less CPU time per write.
        """
        group = self._written
        if group is None or self.failure is not None:
            return
        self._written = None
        self.backlog_bytes -= group.bytes
        if not self._scheduled and (self._full or self._open.rows):
            self._scheduled = True
            self._call_soon(self._start)
        for callback in group.thens:
            callback()
        if self._idle is not None and self.is_idle:
            self._end_wait(self._idle)

    async def close(self) -> None:
        """Return when nothing is left to write, and take nothing any more.

        It might be acknowledged after the last sync, or written to what is closed already.
        """
        while not self.is_idle:
            self._idle = asyncio.get_running_loop().create_future()
            await self._idle
        self._is_closed = True

    def failed(self, error: BaseException) -> None:
        """Note that the group could not be written or synced: nothing is retried, nothing is called back."""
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
        self._write(group)
