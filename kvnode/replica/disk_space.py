"""What the disk of this node still takes: everything, only what frees space, or nothing.

Decides: when a replica refuses for its disk's sake, and what a full disk takes all the same.  Leaves to others: how
much is free and how far the disk is behind (the engine), the refusal (`replica`).

Below the reserve nothing is taken but what removes a deleted or expired key (R35): the rounds of its tombstone, and the
steps of its purge; else nothing would ever become free.  Nor is what ends a transaction over several keys refused, for
readers wait for that.  That is safe: a replica may refuse any message, and take any that its rules allow.  And it is
little: each writes a row, over one that is there, that is no longer than that, or than a tombstone and its request
window.  Below half of the reserve that is refused as well: log and compaction need room to end in.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import body_expires_ms, body_is_absent
from kvnode.core.model.dedup import ENTRY_BYTES
from kvnode.core.model.record import NO_RECORD, KeyState, Record
from kvnode.core.paxos.register import visible_body
from kvnode.storage.engine import Engine

BACKLOG_BYTES_MAX: Final = 64 * 1024 * 1024
"""Bytes waiting for the disk before writes are refused: at 100 MB/s, more than half a second of work."""


class DiskSpace:
    """The room on one node's disk."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._groups = engine.groups

    @property
    def is_write_stalled(self) -> bool:
        """True while the disk cannot take more: full up to its reserve, or too far behind."""
        groups = self._groups
        return groups.backlog_bytes > BACKLOG_BYTES_MAX or not (groups.has_space or self._engine.writable)

    @property
    def may_free(self) -> bool:
        """True while the disk takes what frees space."""
        engine = self._engine
        return self._groups.backlog_bytes <= BACKLOG_BYTES_MAX and (engine.writable or engine.has_reserve)

    def may_bury(self, image: KeyState, now_ms: int) -> bool:
        """Return whether a round of this key may go on, though others may not: it is deleted here, or has expired."""
        body = visible_body(image)
        if not body or not self.may_free:
            return False
        return body_is_absent(body) or 0 < body_expires_ms(body) <= now_ms

    def may_end(self, image: KeyState, record: Record = NO_RECORD) -> bool:
        """Return whether a round of this key may go on because it may end a transaction that something waits for (R54).
        Its record must be no longer than the one that tells of that transaction."""
        size = len(record.body) + len(record.window)
        return self.may_free and any(
            len(held.window) % ENTRY_BYTES and size <= len(held.body) + len(held.window)
            for held in (image.committed, image.accepted)
        )

    def reason(self) -> str:
        """Return why something was refused."""
        if not self._engine.writable:
            return "the disk is full up to its reserve (disk_reserve_bytes)"
        return f"{BACKLOG_BYTES_MAX} bytes wait for the disk already"
