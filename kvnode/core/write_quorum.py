"""Counts the acknowledgements of an eventual write towards Dynamo's W quorum (R21, R29).

`server.coordinator.eventual.replication` passes each acknowledgement to `WriteAcks.on_stored`, and replies to the
client once `WriteAcks.won` is true. One object counts for a single write, or for a batch of writes to the same
replicas. Sets of nodes are bitmasks.

A write needs W durable copies. The coordinator's own copy must be among them, so that the coordinator's next read shows
the write. That copy is not required in two cases:
- The coordinator's replica has rejected the write.
- The coordinator's disk is slow, and a *stand-in* has acknowledged. A stand-in is a replica that has stored both the
  write and a hint for every other replica. The hints deliver the write even if the coordinator crashes before its own
  copy is durable.

During a membership change, W copies are needed among the old replicas and among the new ones (R41). With W = 1, the
coordinator's copy therefore suffices only if the coordinator stays a replica.
"""

from __future__ import annotations

from kvnode.core.quorum import Voters


class WriteAcks:
    """Counts the replicas' replies to an eventual write, under one epoch (version) of the cluster's membership."""

    __slots__ = ("_local", "_voters", "_w", "awaited", "holders", "may_be_kept", "stand_ins")

    def __init__(self, voters: Voters, w: int, local: int, may_be_kept: bool) -> None:
        """Start counting towards `w` acknowledgements.

        `local` is a bitmask in which only the coordinator's bit is set. `may_be_kept` is true if a replica may have
        stored an earlier attempt of the write.
        """
        self._voters = voters
        self._w = w
        self._local = local
        self.awaited = 0
        """The replicas whose replies are outstanding."""
        self.holders = 0
        """The replicas that have the write, or a greater version, on disk."""
        self.stand_ins = 0
        self.may_be_kept = may_be_kept
        """Whether some replica may have stored the write, or an earlier attempt of it.

        A replica does not count while its reply is still awaited.
        """

    def on_stored(self, replica: int, is_stand_in: bool) -> None:
        """Count the acknowledgement of the node with index `replica`.

        `is_stand_in` means that this node has also stored hints for all other replicas. The write then need not wait
        for the coordinator's own disk.
        """
        bit = 1 << replica
        self.awaited &= ~bit
        self.holders |= bit
        self.may_be_kept = True
        if is_stand_in:
            self.stand_ins |= bit

    def on_rejected(self, replica: int) -> None:
        """Count a replica that has not stored the write and never will."""
        self.awaited &= ~(1 << replica)

    def on_unknown(self, replica: int) -> None:
        """Count a replica that will not acknowledge the write, but may have stored it."""
        self.awaited &= ~(1 << replica)
        self.may_be_kept = True

    def forgo_new_replicas(self) -> None:
        """Let the old replicas suffice during a membership change, as they must for a write with w="any"."""
        self._voters = self._voters.old

    def abandon(self) -> None:
        """Stop waiting for the outstanding replies."""
        self.may_be_kept = self.may_be_kept or self.awaited != 0
        self.awaited = 0

    @property
    def awaits_local(self) -> bool:
        """True while the coordinator's own replica has neither acknowledged the write nor failed."""
        return self.awaited & self._local != 0

    @property
    def won(self) -> bool:
        """True once the client may be told that the write is applied."""
        return (self.stand_ins != 0 or not self.awaits_local) and self._suffice(self.holders)

    @property
    def lost(self) -> bool:
        """True once W acknowledgements have become impossible."""
        return not self._suffice(self.holders | self.awaited)

    def _suffice(self, replicas: int) -> bool:
        return self._voters.includes_at_least(replicas, self._w)
