"""Adapts a request's R or W while the number of a store's replicas changes (R179).

A client turns "quorum" and the store's defaults into numbers with its own copy of the ring. That copy may be older or
newer than this node's, and a retry repeats the number of the first attempt.
"""

from __future__ import annotations

from kvnode.core.membership import Epoch
from kvnode.core.quorum import Voters
from kvnode.core.ring import RingRecord


class ReplicaCounts:
    """The changes of the stores' N that this process has seen."""

    def __init__(self, ring: RingRecord) -> None:
        self._ring = ring
        self._epoch = 0
        self.most = 0
        """The greatest N before or after any change. A client may have derived an R or W of up to this number."""
        self.grown: dict[str, int] = {}
        """The former majority of each store whose N is rising or has just risen."""

    def adopt(self, epoch: Epoch) -> None:
        """Note the changes that `epoch` begins or completes."""
        self._note_change(self._ring, epoch.ring)
        if epoch.next is not None:
            self._note_change(epoch.ring, epoch.next)
        self._ring = epoch.ring
        self._epoch = epoch.number

    def _note_change(self, before: RingRecord, after: RingRecord) -> None:
        for store in (*before.stores, *after.stores):
            old = before.quorums(store).n
            new = after.quorums(store).n
            if old != new:
                self.most = max(self.most, old, new)
            if old < new:
                old_majority = old // 2 + 1
                self.grown[store] = min(self.grown.get(store, old_majority), old_majority)

    def on_clients_follow(self, epoch: int) -> None:
        """Stop raising counts, because clients now use the ring `epoch`, unless a later ring has arrived."""
        if epoch == self._epoch:
            self.grown.clear()

    def raised(self, store: str, voters: Voters, count: int) -> int:
        """Return `count`, raised if necessary so that a "quorum" request stays a majority while N rises.

        Suppose that N grows from 3 to 5. A client with the old ring still sends W = 2, which is now a minority, so a
        quorum read could miss its write. That 2 is therefore raised to 3.
        """
        if store not in self.grown or count < self.grown[store]:
            return count
        # In a joint ring, `Voters` raises every majority above 1 for the new set.
        return max(count, voters.quorums.n // 2 + 1, 2 if voters.joining_quorums.n > 1 else 1)
