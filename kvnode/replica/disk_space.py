"""Disk backpressure: determine whether the replica accepts all writes, only writes that free space, or none.

When free space is below the reserve, two kinds of writes are still accepted. The Paxos rounds and purge steps that
remove a deleted or expired key (R35) are accepted because otherwise no space would ever be freed. Rounds that end a
multi-key transaction are accepted because readers wait for them.

This is safe, because a replica may reject any message and may accept any that the protocol allows. It also needs little
space: each such write replaces an existing row with one that is no longer than that row, or than a tombstone with its
deduplication table. Below half of the reserve these writes are rejected too, because the log and compaction need space
to finish.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import body_expires_ms, body_is_absent
from kvnode.core.model.dedup import has_txn_state
from kvnode.core.model.record import NO_RECORD, KeyState, Record
from kvnode.core.paxos.register import visible_body
from kvnode.storage.engine import Engine

BACKLOG_BYTES_MAX: Final = 64 * 1024 * 1024
"""Maximum bytes queued for the disk before writes are rejected. At 100 MB/s this is more than half a second of work."""


class DiskSpace:
    """Reports which writes the node's disk can accept, based on its free space and write backlog."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._groups = engine.groups

    @property
    def is_write_stalled(self) -> bool:
        """Whether normal writes must be rejected: free space is down to the reserve, or the disk is too slow."""
        return self._is_too_slow or not (self._groups.has_space or self._engine.writable)

    @property
    def _is_too_slow(self) -> bool:
        groups = self._groups
        return groups.is_behind or groups.backlog_bytes > BACKLOG_BYTES_MAX

    @property
    def may_free(self) -> bool:
        """Whether the disk accepts writes that free space."""
        engine = self._engine
        return not self._is_too_slow and (engine.writable or engine.has_reserve)

    def may_purge(self, key_state: KeyState, now_ms: int) -> bool:
        """Return whether a Paxos round may write to a nearly full disk in order to purge a key.

        The key must be deleted or expired on this replica, and the disk must still accept writes that free space.
        """
        body = visible_body(key_state)
        if not body or not self.may_free:
            return False
        return body_is_absent(body) or 0 < body_expires_ms(body) <= now_ms

    def may_end(self, key_state: KeyState, record: Record = NO_RECORD) -> bool:
        """Return whether a Paxos round may write to a nearly full disk in order to finish a transaction (R54).

        The key must have a stored record with transaction state, and the new `record` must be no larger than that one.
        """
        size = len(record.body) + len(record.window)
        return self.may_free and any(
            has_txn_state(held.window) and size <= len(held.body) + len(held.window)
            for held in (key_state.committed, key_state.accepted)
        )

    def reason(self) -> str:
        """Return the message that explains why writes are being rejected."""
        if not self._engine.writable:
            return "disk full: free space is down to the reserve (disk_reserve_bytes)"
        if self._groups.is_behind:
            return "disk too slow: the write-ahead log is full until RocksDB has stored its earlier rows"
        return f"disk too slow: more than {BACKLOG_BYTES_MAX} bytes are waiting to be written"
