"""One round of one key: prepare, decide, accept; in one round trip where a cached promise allows it.

Decides: R14-R19: which record is the base, when the overlay counts, when an answer has its evidence, when a round is
won, lost, or must begin again above what it saw.  Leaves to others: sending, timing, backing off
(`kvnode.coordinator.strong`), and what the operations do (`change`).

A round has one ballot and proposes at most one record with it, ever.  The caller feeds it replies and obeys the `Next`
that each returns:

    PREPARE  -- promises -->  evidence suffices: ANSWERED  |  PROPOSE: send the accept to all N  |  RETRY
    ACCEPT   -- acks     -->  CHOSEN: tell the results, commit lazily  |  RETRY: a new round above `seen`

After RETRY the round is dead: its late replies must not be fed.  Its accepts may still be chosen, so operations that
were in it are in doubt unless every acceptor that got it refused it (R21).

Two traps, each of which lost acknowledged writes in well-known code: a promise kept after an accept that failed without
a conflict (a `CachedPromise` is made only from Q2 acks, and used once), and "fast-forward" by assignment instead of
maximum.

Sources: Rystsov, "CASPaxos" (2018), sections 2.2 and 3.1 (one-round-trip); protocol R14-R19, P1-P4.
"""

from __future__ import annotations

from enum import IntEnum
from typing import ClassVar, NamedTuple

from kvclient.wire.values import NO_BALLOT, NO_VERSION, Ballot, body_expires_ms
from kvnode.core.model.crdt import combine_entries
from kvnode.core.model.dedup import ENTRY_BYTES
from kvnode.core.model.operation import Operation, Result
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, Entry, Record, entry_body, entry_version
from kvnode.core.model.value_object import ValueObject
from kvnode.core.model.version import entry_counts, entry_is_above, version_base_ballot, version_is_absent
from kvnode.core.paxos import change
from kvnode.core.quorum import Voters


class ReplicaState(NamedTuple):
    """What a replica shows with a promise, or when its whole state is read: everything durable of one key."""

    accepted_ballot: Ballot
    accepted: Record
    committed_ballot: Ballot
    committed: Record
    overlay: Entry
    settled: bool
    floor: Ballot

    @property
    def greatest(self) -> tuple[Ballot, Record]:
        """The record with the greatest ballot; an accepted entry below the committed one is dead (R15)."""
        if self.accepted_ballot > self.committed_ballot:
            return self.accepted_ballot, self.accepted
        return self.committed_ballot, self.committed


class Next(IntEnum):
    """What the caller does next."""

    WAIT = 0
    PROPOSE = 1
    ANSWERED = 2
    CHOSEN = 3
    RETRY = 4


class CachedPromise(ValueObject):
    """Leave to start the next round of a key in phase 2, at exactly `ballot`, once (R19).

    `record` was chosen at the ballot before it; `overlay` is the latest entry that its acknowledgements showed.
    """

    __slots__ = ("ballot", "overlay", "record", "record_ballot")
    __match_args__: ClassVar[tuple[str, ...]] = ("ballot", "record", "record_ballot", "overlay")

    def __init__(self, ballot: Ballot, record: Record, record_ballot: Ballot, overlay: Entry) -> None:
        self.ballot = ballot
        self.record = record
        self.record_ballot = record_ballot
        self.overlay = overlay


class Round:
    """A round over a batch of operations on one key."""

    __slots__ = (
        "_newly_proposed",
        "ballot",
        "base",
        "base_ballot",
        "base_version",
        "next_ballot",
        "operations",
        "overlay",
        "promises",
        "record",
        "refused",
        "results",
        "seen",
        "sent",
        "tally",
        "voters",
    )

    def __init__(self, ballot: Ballot, next_ballot: Ballot, operations: list[Operation], voters: Voters) -> None:
        assert next_ballot > ballot
        self.ballot = ballot
        self.next_ballot = next_ballot
        self.operations = operations
        self.voters = voters
        self.tally = voters.to_prepare(operations[0].min_replies if operations and operations[0].is_read else 0)
        self.promises: dict[int, ReplicaState] = {}
        self.base_ballot = NO_BALLOT
        self.base = NO_RECORD
        """What the round is computed from; after ANSWERED it is proved to be chosen."""
        self.record = NO_RECORD
        self.base_version = NO_VERSION
        """Version that an accept without a prepare was computed from; empty after a prepare (R10)."""
        self.results: list[Result] = []
        self.overlay = NO_ENTRY
        self.seen = ballot
        """Greatest ballot met: a new round must lie above it (R18)."""
        self.sent = False
        """True once the record may have been proposed to an acceptor."""
        self.refused = 0
        """Acceptors that refused the record, as bits: if all did, the operations are not in doubt (R21)."""
        self._newly_proposed: list[Operation] = []

    # -- phase 1

    def on_promise(self, replica: int, promise: ReplicaState, now_ms: int) -> Next:
        """Take a promise; with Q1 of them choose the base, fold, and apply the operations (R15-R17)."""
        if self.sent or replica in self.promises:
            return Next.WAIT
        self.tally.add_yes(replica)
        if not self.tally.yes >> replica & 1:
            return Next.WAIT
        self.promises[replica] = promise
        if not self.tally.won:
            return Next.WAIT
        ballot, base = max((p.greatest for p in self.promises.values()), key=lambda pair: pair[0])
        self.base_ballot, self.base = ballot, base
        is_settled = any(p.settled and p.committed_ballot == ballot for p in self.promises.values())
        is_absent = is_settled or version_is_absent(base.version)
        entry, stale = _entry_to_fold(self.promises, base, is_absent, self.ballot)
        if stale:
            self.seen = max(self.seen, stale)
            return Next.RETRY
        outcome = change.apply(self.ballot, base, entry, self.operations, now_ms, is_settled=is_settled)
        if not outcome.needs_accept and self._has_evidence(ballot):
            self.results = outcome.results
            return Next.ANSWERED
        return self._propose(outcome)

    def _has_evidence(self, ballot: Ballot) -> bool:
        """Return whether the promises prove that the base is chosen, so that nothing need be accepted (R17).

        "Absent" is proved by any Q1 empty promises: whatever was chosen below this ballot has a member among them, and
        nothing below it can be chosen any more.
        """
        if not ballot:
            return True
        holders, is_marked = 0, False
        for replica, promise in self.promises.items():
            if ballot in (promise.accepted_ballot, promise.committed_ballot):
                holders |= 1 << replica
                is_marked = is_marked or promise.committed_ballot == ballot
        return self.voters.proves_chosen(holders, self.tally.yes, is_marked)

    # -- phase 2

    def begin_cached(self, cached: CachedPromise, home: Entry, now_ms: int) -> Next:
        """Start in phase 2 at a cached promise (R19): PROPOSE, or RETRY if it may not be used (nothing was sent).

        `home` is the overlay that this node's own replica shows.
        """
        assert cached.ballot == self.ballot > cached.record_ballot
        self.base_ballot, self.base = cached.record_ballot, cached.record
        base = cached.record
        entry = NO_ENTRY
        for candidate in (home, cached.overlay):
            if not candidate:
                continue
            if entry_counts(candidate, base.version, False):
                entry = combine_entries(base.body, entry, candidate)
            elif entry_is_above(candidate, base.version):
                return Next.RETRY
        if base.expires_at_ms or (entry and body_expires_ms(entry_body(entry))):
            return Next.RETRY  # the cached ballot's time is older than what may have expired since (R63)
        if not len(base.window) % ENTRY_BYTES:  # of a key that is held no entry is passed over: none is folded
            self.base_version = entry_version(entry) if entry else base.version
        outcome = change.apply(self.ballot, base, entry, self.operations, now_ms)
        return self._propose(outcome)

    def _propose(self, outcome: change.Change) -> Next:
        self.record, self.results = outcome.record, outcome.results
        self.sent = True
        self.tally = self.voters.to_accept(max([0, *[operation.min_replies for operation in self.operations]]))
        for operation in self.operations:
            operation.was_proposed = True
            if not operation.may_be_chosen:
                operation.may_be_chosen = True
                self._newly_proposed.append(operation)
        return Next.PROPOSE

    def on_accepted(self, replica: int, overlay: Entry) -> Next:
        """Take an acknowledgement of the record; Q2 of them choose it (R16), or as many as were asked for (R27)."""
        if not self.sent:
            return Next.WAIT
        if overlay:
            self.overlay = combine_entries(self.record.body, self.overlay, overlay)
        self.tally.add_yes(replica)
        return Next.CHOSEN if self.tally.won else Next.WAIT

    def cached_promise(self) -> CachedPromise:
        """Return the promise that a chosen round leaves behind: all that acked have promised `next_ballot`."""
        return CachedPromise(self.next_ballot, self.record, self.ballot, self.overlay)

    def anchor(self) -> Ballot:
        """Return this round's ballot if it was a mere identity round of a tombstone, all of whose outcomes may be
        forgotten (R24): after CHOSEN with all N, step 1 of its purge (R35)."""
        record = self.record
        is_bare = record.is_tombstone and not record.window
        return self.ballot if is_bare and record.body == self.base.body else NO_BALLOT

    # -- refusals, in either phase

    def on_nack(self, replica: int, promised: Ballot) -> Next:
        """Take a refusal by a greater promise; RETRY once the quorum has become impossible (R18)."""
        self.seen = max(self.seen, promised)
        return self.on_refused(replica)

    def on_refused(self, replica: int) -> Next:
        """Take a refusal for another reason (unseen overlay, clock skew, full disk): nothing was changed there."""
        self.tally.add_no(replica)
        if self.sent:
            self.refused |= 1 << replica
        return Next.RETRY if self.tally.lost else Next.WAIT

    def on_lost(self, replica: int) -> Next:
        """Take the loss of a link: the replica may or may not have done what it was sent."""
        self.tally.add_no(replica)
        return Next.RETRY if self.tally.lost else Next.WAIT

    def clear_if_refused(self, reached: int) -> None:
        """After RETRY: if all acceptors that got the record (`reached`, as bits) refused it, this round had no effect
        and puts no operation in doubt (R21)."""
        if not reached & ~self.refused:
            for operation in self._newly_proposed:
                operation.may_be_chosen = False

    def invariants(self) -> None:
        """Raise AssertionError if the round is in a state that it cannot reach."""
        self.tally.invariants()
        assert self.sent == bool(self.record.body)
        assert not self.sent or len(self.results) == len(self.operations)
        assert self.next_ballot > self.ballot


def _entry_to_fold(
    promises: dict[int, ReplicaState], base: Record, is_absent: bool, ballot: Ballot
) -> tuple[Entry, Ballot]:
    """Return the latest entry that counts over the base, or all where they merge, and the sballot that proves the round
    stale (R15); either may be none.

    A change that was made below this round's own `ballot` and that the base does not know was purged since (P1), unless
    this round cannot win: so an entry that had seen it is later than the base, and counts.
    """
    entry, stale, version = NO_ENTRY, NO_BALLOT, base.version
    for promise in promises.values():
        overlay = promise.overlay
        if not overlay:
            continue
        sballot = version_base_ballot(entry_version(overlay))
        is_above = entry_is_above(overlay, version)
        if entry_counts(overlay, version, is_absent) or (is_above and sballot < ballot):
            entry = combine_entries(base.body, entry, overlay)
        elif is_above:
            stale = max(stale, sballot)
    return entry, stale
