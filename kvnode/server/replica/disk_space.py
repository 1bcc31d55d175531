"""Disk backpressure: determine which writes the replica's disk can accept (R68).

Depending on its free space and its speed, a disk accepts all writes, only those that help to free space, or none.

`kvnode.core.full_disk` decides which writes a nearly full disk still accepts.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import Ballot
from kvnode.core import full_disk
from kvnode.core.model.record import KeyState, Record
from kvnode.server.storage.engine import Engine

_ROUNDS_MAX: Final = 4096
"""Maximum number of Paxos rounds that this node remembers as allowed to write to a nearly full disk.

At the limit, the oldest rounds are forgotten, so their Accepts may be rejected.
"""


class DiskSpace:
    """Reports which writes the node's disk can accept, based on its free space and write backlog."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._groups = engine.groups
        self.backlog_bytes_max = engine.footprint().backlog_bytes_max
        self._rounds: dict[Ballot, None] = {}
        self._streamed_bytes: dict[int, int] = {}
        """The bytes of the reserve that each node's stream has used in the ring `_streamed_epoch`."""
        self._streamed_epoch = 0

    @property
    def is_write_stalled(self) -> bool:
        """Whether normal writes must be rejected: free space is down to the reserve, or the disk is too slow."""
        return self._is_too_slow or not (self._groups.has_space or self._engine.writable)

    @property
    def backlog_bytes(self) -> int:
        """Total size of the rows that are waiting to be written."""
        return self._groups.backlog_bytes

    @property
    def _is_too_slow(self) -> bool:
        groups = self._groups
        return groups.is_behind or groups.backlog_bytes > self.backlog_bytes_max

    @property
    def may_free(self) -> bool:
        """Whether the disk accepts writes that free space."""
        engine = self._engine
        return not self._is_too_slow and (engine.writable or engine.has_reserve)

    def admit_round(self, ballot: Ballot) -> None:
        """Allow the Paxos round with `ballot` to write to a nearly full disk, because it only reads and deletes."""
        if len(self._rounds) >= _ROUNDS_MAX:
            self._rounds = dict.fromkeys(list(self._rounds)[_ROUNDS_MAX // 2 :])
        self._rounds[ballot] = None

    def may_prepare(self, key_state: KeyState, ballot: Ballot, now_ms: int) -> bool:
        """Return whether a nearly full disk accepts a Paxos Prepare at `ballot`.

        It does if the round only reads and deletes (`admit_round`), if the key is deleted or expired, or if the key has
        a transaction to finish.
        """
        return self.may_free and (ballot in self._rounds or full_disk.admits_prepare(key_state, now_ms))

    def may_accept(self, key_state: KeyState, ballot: Ballot, record: Record) -> bool:
        """Return whether a nearly full disk accepts the Paxos proposal `record`.

        It does if the round only reads and deletes (`admit_round`), or if the proposal deletes a stored key or finishes
        a transaction.
        """
        return self.may_free and (ballot in self._rounds or full_disk.admits_proposal(key_state, record))

    def may_delete(self, key_state: KeyState, body: bytes) -> bool:
        """Return whether `body` is a tombstone for a stored key, and the disk has room at least for deletes."""
        return self.may_free and full_disk.deletes_stored_key(key_state, body)

    def admit_streamed(self, epoch: int, sender: int, senders: int, size_bytes: int) -> bool:
        """Return whether a nearly full disk stores `size_bytes` more from one of a membership change's streams (R187).

        Disks that fill at about the same time each lack a few writes. Each sender has its own share of the allowance,
        because the change may not need the stream of a sender that is far ahead.
        """
        if epoch != self._streamed_epoch:
            self._streamed_epoch = epoch
            self._streamed_bytes = {}
        used_bytes = self._streamed_bytes.get(sender, 0) + size_bytes
        if not self.may_free or 2 * senders * used_bytes > self.backlog_bytes_max:
            return False
        self._streamed_bytes[sender] = used_bytes
        return True

    def reason(self) -> str:
        """Return the message that explains why writes are being rejected."""
        if not self._engine.writable:
            return "disk full: free space is down to the reserve; delete keys or add disk space"
        if self._groups.is_behind:
            return "too many writes: the write-ahead log is full until the database has stored its earlier rows"
        return f"disk too slow: more than {self.backlog_bytes_max} bytes are waiting to be written"
