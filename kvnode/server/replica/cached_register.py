"""The cache entry that holds one key's Paxos state (its *register*), and an estimate of the entry's size in memory."""

from __future__ import annotations

from typing import Final

from kvclient.wire.values import BALLOT_BYTES, Ballot
from kvnode.core.model.record import KeyState
from kvnode.core.paxos.register import Register
from kvnode.server.replica.row_traits import held_bytes
from kvnode.server.storage.row_delta import SHARED_BYTES_MIN

MISSED: Final = Ballot(b"\xff" * BALLOT_BYTES)
"""A placeholder ballot for a key whose writes this node may have missed while it was down or cut off.

It compares higher than every real ballot.
"""
_ROW_OVERHEAD_BYTES: Final = 600
"""Memory overhead of one decoded row, measured with `sys.getsizeof` for an accepted and a committed record."""
LARGE_ROW_BYTES: Final = _ROW_OVERHEAD_BYTES + SHARED_BYTES_MIN
"""Size in memory from which a key's state counts as large.

For a large state, it can be cheaper to write only a change than to rewrite the whole row.
"""


class CachedRegister(Register):
    """A key's Paxos state in the replica's cache, with the fields that eviction and write-back need."""

    __slots__ = (
        "dirty_s",
        "is_dirty",
        "is_listed",
        "is_on_probation",
        "is_used",
        "key",
        "needs_recovery",
        "size_bytes",
    )

    def __init__(self, key: bytes, key_state: KeyState, promised: Ballot, floor: Ballot) -> None:
        Register.__init__(self, key_state, promised, floor)
        self.key = key
        self.is_used = False
        self.is_on_probation = False
        """True while the key is in `Probation` instead of the cache's eviction order."""
        self.is_dirty = False
        """True while the register has a commit that has not been written to disk."""
        self.is_listed = False
        """True while the key is in the cache's write-back list, because it may have a commit that is not on disk."""
        self.dirty_s = 0.0
        """Monotonic time at which the key was added to the cache's list of commits that are not on disk yet."""
        self.needs_recovery = key_state.accepted_ballot
        """The ballot of a chosen value that this node may have missed, or empty if there is none (R65).

        While it is set, the node must ask other replicas for the key. A commit at this ballot or a higher one clears
        it. The ballot is one of the following:

        - `MISSED`, while the node catches up.
        - The ballot of a commit that was rejected because the key might have been purged.
        - The ballot of a proposal found on disk, which may have been chosen and served before this node was killed.
        """
        self.size_bytes = memory_bytes(key, key_state)


def memory_bytes(key: bytes, key_state: KeyState) -> int:
    """Return the estimated size of a row and its key in memory."""
    return _ROW_OVERHEAD_BYTES + len(key) + held_bytes(key_state)
