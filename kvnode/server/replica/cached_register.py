"""An entry of the register cache, and the estimate of its size in memory."""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import BALLOT_BYTES, Ballot
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import Register
from kvnode.server.replica.row_traits import held_bytes
from kvnode.server.storage.row_delta import SHARED_BYTES_MIN

MISSED: Final = Ballot(b"\xff" * BALLOT_BYTES)
"""A sentinel ballot above all others, for a key that may have been written while this node was down or cut off."""
_ROW_OVERHEAD_BYTES: Final = 600
"""Memory overhead of one decoded row, measured with `sys.getsizeof` for an accepted and a committed record."""
LARGE_ROW_BYTES: Final = _ROW_OVERHEAD_BYTES + SHARED_BYTES_MIN
"""Minimum in-memory size of a key's state at which it can pay to write only a change instead of the whole row."""


class CachedRegister(Register):
    """A key's Paxos state in the replica's cache, with the fields that eviction and write-back need."""

    __slots__ = ("dirty_s", "is_dirty", "is_listed", "is_used", "key", "needs_recovery", "size_bytes")

    def __init__(self, key: bytes, key_state: KeyState, promised: Ballot, floor: Ballot) -> None:
        Register.__init__(self, key_state, promised, floor)
        self.key = key
        self.is_used = False
        self.is_dirty = False
        """True while the register has a commit that has not been written to disk."""
        self.is_listed = False
        """True while the key is in the cache's write-back list, because it may have a commit that is not on disk."""
        self.dirty_s = 0.0
        """Monotonic time at which the key joined the cache's write-back list, with a commit that was only in memory."""
        self.needs_recovery = key_state.accepted_ballot
        """Non-empty if this node may have missed a chosen value, and must ask other replicas for the key (R65).

        It is the ballot in doubt, and a commit at or above it clears it. It is MISSED while the node catches up, the
        ballot of a commit that was rejected because the key might have been purged, or the ballot of a proposal found
        on disk. That proposal may have been chosen and served before this node was killed.
        """
        self.size_bytes = memory_bytes(key_state)


def memory_bytes(key_state: KeyState) -> int:
    """Return the estimated size of a row in memory."""
    return _ROW_OVERHEAD_BYTES + held_bytes(key_state)
