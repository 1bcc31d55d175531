"""A partition's rows as batches with digests, so that a replica is sent only the keys in which it differs (R143).

A node has several roles for the same rows: it streams them to each other replica, and checks the digests that those
send. It keeps the summary of each batch, so it reads the rows once for all roles unless they differ.

Invariants:
- Nothing is purged in a joint ring, so a replica that has held a batch's state still holds it, or a later one.
- A summary replaces a read only if that read began after the writes of earlier rings were on disk (J8), and found no
  undecided proposal (J14).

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
from kvnode.core.quorum import Voters
from kvnode.server import messages as m
from kvnode.server.cluster.view import View
from kvnode.server.replica.register_cache import Registers
from kvnode.server.replica.row_traits import held_bytes

ROWS_MAX: Final = 1024
BYTES_MAX: Final = 512 * 1024
"""Size limit of a streamed batch. The batch ends with the row that reaches it."""
_REMEMBERED_MAX: Final = 65_536

Selection = frozenset[Voters] | None
"""The keys of a partition that a transfer covers, by their replicas and quorums. None means all keys."""


class Summary:
    """The digest, end and greatest promise of a streamed batch, which suffice if the receiver already has its rows."""

    __slots__ = ("digest", "following", "promised")

    def __init__(self, digest: bytes, following: bytes, promised: Ballot) -> None:
        self.digest = digest
        """The hash of the batch's contents; empty if the batch has nothing to send."""
        self.following = following
        """The start of the next batch, or empty at the end of the partition."""
        self.promised = promised
        """The greatest promise in the batch's rows."""


class Batch:
    """One batch of a partition's rows for streaming: the durable states of consecutive keys."""

    __slots__ = ("fingerprints", "following", "promised", "states", "undecided")

    def __init__(self) -> None:
        self.states: dict[bytes, KeyState] = {}
        self.undecided: dict[bytes, Ballot] = {}
        """The ballots of the proposals that were not known to be chosen."""
        self.fingerprints: dict[bytes, bytes] = {}
        """The hash of each key that has a committed record or an overlay entry. `summarize` computes them."""
        self.following = b""
        self.promised = NO_BALLOT

    def summarize(self) -> Summary:
        """Compute the fingerprints of the current `states`, and return the batch's summary."""
        self.fingerprints = {
            key: fingerprint(key, state.committed_ballot, state.overlay, state.settled)
            for key, state in self.states.items()
            if state.committed_ballot or state.overlay
        }
        digest = batch_digest(list(self.fingerprints.values())) if self.fingerprints else b""
        return Summary(digest, self.following, self.promised)

    def records(self, held: set[bytes], is_settled: bool) -> list[list[bytes]]:
        """Return the batch's records whose fingerprints are not in `held`.

        With `is_settled`, only settled (ready to purge) tombstones are returned, and otherwise only the other records.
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
        """Set once the writes of earlier rings are on disk."""

    def on_epoch(self) -> None:
        """Clear the cached batch summaries and digests for a new epoch.

        The digests are kept when a membership change ends, because former replicas check them as they hand over (R43).
        """
        epoch = self._view.membership
        if epoch.is_joint or epoch.number != self._joint_number + 1:
            self._held.clear()
        self._joint_number = epoch.number if epoch.is_joint else 0
        self._summaries.clear()
        self.is_flushed = False

    def select(self, partition: int, matches: Callable[[Voters], bool]) -> Selection:
        """Return the replica sets of a partition that satisfy `matches`, or None if all of them do."""
        voters = {placement.voters for placement in self._view.placements(partition)}
        selected = frozenset([each for each in voters if matches(each)])
        return None if len(selected) == len(voters) else selected

    def read(self, start: bytes, selection: Selection) -> Batch:
        """Read the batch that begins at the row key `start`. Raises DamagedRow."""
        batch, rows, size_bytes = Batch(), 0, 0
        registers = self._registers
        with closing(registers.scans.stored(start, start[:2] + b"\xff")) as scan:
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
        """Return the remembered summary of a batch, which the caller may stream in place of reading it."""
        return self._summaries.get((start, selection))

    def remember(self, start: bytes, selection: Selection, batch: Batch) -> Summary:
        """Summarize a batch that was read in the current epoch, and remember the result."""
        summary = batch.summarize()
        self.note_held(summary.digest)
        if self.is_flushed and not batch.undecided:
            if len(self._summaries) >= _REMEMBERED_MAX:
                self._summaries.clear()
            self._summaries[start, selection] = summary
        return summary

    def holds(self, digest: bytes) -> bool:
        """Return whether this node is known to have had the batch with `digest`."""
        return digest in self._held

    def note_held(self, digest: bytes) -> None:
        """Record that this node has the batch with `digest`."""
        if len(self._held) >= _REMEMBERED_MAX:
            self._held.clear()
        self._held.add(digest)


def digest_of_records(fields: list[bytes]) -> bytes:
    """Return the digest of a batch that consists of the unsettled records in a `Records` message."""
    starts = range(0, len(fields), m.RECORD_FIELDS)
    return batch_digest([fingerprint(fields[at], fields[at + 1], fields[at + 4], False) for at in starts])
