"""Read a partition's rows in batches with digests, so that a membership change sends only the keys that differ (R143).

A node needs each batch several times: to stream it to each other replica, and to check the digests that those replicas
send. It caches a summary of the batch, and reads the rows again only if the digests differ.

Invariants:
- No tombstone is purged during a membership change, so a replica that has held a batch's state still holds it, or a
  later one.
- A summary is cached only if all writes from before the change were on disk when its rows were read (J8). It is not
  cached if the rows include an undecided proposal (J14).

At most `_REMEMBERED_MAX` summaries and as many digests are kept, which covers about 25 million small keys. Beyond that
they are forgotten, and the rows are read again.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Final

from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.core.fingerprint import batch_digest, ends_batch, fingerprint
from kvnode.core.model.record import KeyState
from kvnode.core.model.row_key import partition_end
from kvnode.core.quorum import Voters
from kvnode.server import messages as m
from kvnode.server.cluster.view import View
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes

ROWS_MAX: Final = 1024
BYTES_MAX: Final = 512 * 1024
"""Size limit of a streamed batch of rows. The row that reaches the limit is the last one in the batch."""
_REMEMBERED_MAX: Final = 65_536

Selection = frozenset[Voters] | None
"""A filter on the keys of a partition: the replica sets whose keys a transfer covers, or None for all keys.

Keys of one partition have different replica sets if their stores have different replication settings.
"""


class Summary:
    """A cached description of a batch of rows: its digest, where it ends, and its highest promised ballot.

    It saves the sender from reading the rows again if the receiver already has them.
    """

    __slots__ = ("digest", "following", "promised")

    def __init__(self, digest: bytes, following: bytes, promised: Ballot) -> None:
        self.digest = digest
        """The hash of the batch's contents; empty if the batch has nothing to send."""
        self.following = following
        """The start of the next batch, or empty at the end of the partition."""
        self.promised = promised
        """The highest Paxos ballot that this node has promised for any key in the batch."""


class Batch:
    """One batch of a partition's rows for streaming: the durable states of consecutive keys."""

    __slots__ = ("fingerprints", "following", "promised", "states", "undecided")

    def __init__(self) -> None:
        self.states: dict[bytes, KeyState] = {}
        self.undecided: dict[bytes, Ballot] = {}
        """Maps each key with an undecided Paxos proposal to that proposal's ballot.

        A proposal is undecided if this node has accepted it but does not know that it was chosen.
        """
        self.fingerprints: dict[bytes, bytes] = {}
        """A hash of the state of each key that has a committed record or an eventual write. `summarize` fills it in."""
        self.following = b""
        self.promised = NO_BALLOT

    def summarize(self) -> Summary:
        """Hash the state of each key in the batch into `fingerprints`, and return a summary with their digest."""
        self.fingerprints = {
            key: fingerprint(key, state.committed_ballot, state.overlay, state.settled)
            for key, state in self.states.items()
            if state.committed_ballot or state.overlay
        }
        digest = batch_digest(list(self.fingerprints.values())) if self.fingerprints else b""
        return Summary(digest, self.following, self.promised)

    def records(self, held: set[bytes], is_settled: bool) -> list[list[bytes]]:
        """Return the batch's records that the receiver lacks. `held` has the hashes of the receiver's records.

        If `is_settled` is true, return only the tombstones that are marked as final. Otherwise return only the other
        records.
        """
        records: list[list[bytes]] = []
        for key, found in self.fingerprints.items():
            state = self.states[key]
            if state.settled == is_settled and found not in held:
                committed = state.committed
                records.append([key, state.committed_ballot, committed.body, committed.dedup_table, state.overlay])
        return records


class Batches:
    """Reads this node's rows in batches for streaming, and caches the batches' summaries and digests."""

    def __init__(self, view: View, registers: Registers) -> None:
        self._view = view
        self._registers = registers
        self._summaries: dict[tuple[bytes, Selection], Summary] = {}
        self._held: set[bytes] = set()
        self._joint_number = view.membership.number if view.membership.is_joint else 0
        self.is_flushed = False
        """Whether all writes from before the current membership change are on disk.

        Summaries of batches may be cached only while this is true.
        """

    def on_epoch(self) -> None:
        """Clear the cached batch summaries and digests for a new epoch.

        The digests are kept if a membership change has just ended. Before a former replica drops its data, it uses the
        digests to check that the current replicas have that data (R43).
        """
        epoch = self._view.membership
        if epoch.is_joint or epoch.number != self._joint_number + 1:
            self._held.clear()
        self._joint_number = epoch.number if epoch.is_joint else 0
        self._summaries.clear()
        self.is_flushed = False

    def select(self, partition: int, matches: Callable[[Voters], bool]) -> Selection:
        """Select the keys of `partition` whose replica set satisfies `matches`.

        Return those replica sets, or None if every key of the partition is selected.
        """
        voters = {placement.voters for placement in self._view.placements(partition)}
        selected = frozenset([each for each in voters if matches(each)])
        return None if len(selected) == len(voters) else selected

    def read(self, start: bytes, selection: Selection) -> Batch:
        """Read the batch that begins at the row key `start`. Raises DamagedRow."""
        batch = Batch()
        rows = 0
        size_bytes = 0
        registers = self._registers
        with closing(registers.scans.stored(start, partition_end(start))) as scan:
            for key, stored in scan:
                register = registers.peek(key)
                state = stored if register is None else register.durable
                if state.promised > batch.promised:
                    batch.promised = state.promised
                if selection is None or self._view.of_key(key).voters in selection:
                    batch.states[key] = state
                    if state.accepted_ballot:
                        batch.undecided[key] = state.accepted_ballot
                rows += 1
                size_bytes += len(key) + held_bytes(state)
                if rows >= ROWS_MAX or size_bytes >= BYTES_MAX or ends_batch(key):
                    batch.following = key + b"\0"
                    break
        return batch

    def summary(self, start: bytes, selection: Selection) -> Summary | None:
        """Return the cached summary of the batch that begins at `start`, or None if its rows must be read."""
        return self._summaries.get((start, selection))

    def remember(self, start: bytes, selection: Selection, batch: Batch) -> Summary:
        """Return the summary of a batch of rows, which includes a digest by which a peer can tell that it has them.

        The summary is cached if the rows are on disk and none holds an undecided proposal. The batch must have been
        read in the current epoch.
        """
        summary = batch.summarize()
        self.note_held(summary.digest)
        if self.is_flushed and not batch.undecided:
            if len(self._summaries) >= _REMEMBERED_MAX:
                self._summaries.clear()
            self._summaries[start, selection] = summary
        return summary

    def holds(self, digest: bytes) -> bool:
        """Return whether this node recently read or stored a batch of rows with `digest`, and so already has them."""
        return digest in self._held

    def note_held(self, digest: bytes) -> None:
        """Record that this node stores a batch of rows with `digest`, so that no other node needs to send it."""
        if len(self._held) >= _REMEMBERED_MAX:
            self._held.clear()
        self._held.add(digest)


def digest_of_records(fields: list[bytes]) -> bytes:
    """Return the digest of the records in the `fields` of a `Records` message.

    The caller must ensure that no record is a tombstone marked as final, because the digest ignores that mark.
    """
    starts = range(0, len(fields), m.RECORD_FIELDS)
    return batch_digest([fingerprint(fields[at], fields[at + 1], fields[at + 4], False) for at in starts])
