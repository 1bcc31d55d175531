"""Linearizable quorum reads in one round trip, without a prepare (R20, R37), and local session reads (R49).

A *digest* is a replica's ballots and versions of a key, without the value. A read collects digests from at least N-Q2+1
of the N replicas, where Q2 is the size of an accept quorum. Let m be the greatest accepted or committed ballot in those
digests. The value at m is chosen if one replica has committed it, or if Q2 replicas have accepted it. That value is not
stale, because the replies intersect every accept quorum that formed before the read began (P2). No clock is involved.

The read needs a full Paxos round in two cases:
- A replica reports an eventual write on top of the value at m. A quorum must accept that write before a strong read
  returns it (M8d).
- An eventual write builds on a strong write later than m. This proves that the replies missed a change.

`kvnode.server.coordinator.strong.reads` sends the requests, hedges them, and falls back to a round.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import IntEnum

from kvclient.wire.values import NO_BALLOT, NO_VERSION, Ballot, Version
from kvnode.core.marks import mark
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import Entry, KeyState
from kvnode.core.model.version import entry_counts, entry_is_above, version_is_absent
from kvnode.core.paxos.register import Digest
from kvnode.core.quorum import Quorums, Voters


class Evidence(IntEnum):
    """What the digests received so far prove about a key's current record."""

    PENDING = 0
    """There are too few replies, or they are inconclusive. Wait for more."""
    PROVED = 1
    """The replies prove that the record at `FastRead.ballot` is current. If that is NO_BALLOT, the key is absent."""
    UNPROVED = 2
    """All replicas have replied, but no value is proved chosen.

    The caller should ask once more, then run a Paxos round.
    """
    ROUND = 3
    """The read needs a full Paxos round, because the key has an unmerged eventual write or a transaction's lock."""


def is_chosen(ballot: Ballot, digests: Collection[Digest], q2: int) -> bool:
    """Return whether the replicas' `digests` prove that the value at `ballot` is chosen.

    It is chosen if one replica has committed it, or if `q2` replicas have accepted it. Each digest must come from a
    different replica.
    """
    if any(digest.committed_ballot == ballot for digest in digests):
        return True
    return sum(digest.accepted_ballot == ballot for digest in digests) >= q2


def latest_chosen(digests: Mapping[int, Digest], voters: Voters) -> Ballot | None:
    """Return the key's latest chosen ballot, or None if the replicas' `digests` do not prove which one it is.

    The proof needs digests from a read quorum. NO_BALLOT means that the key has no record. Unlike a strong read, this
    function ignores eventual writes, because it serves recovery after a restart, which needs only the Paxos state
    (R65).
    """
    responders = sum(1 << replica for replica in digests)
    if not voters.can_read(responders):
        return None
    ballot = max(digest.greatest for digest in digests.values())
    if not ballot or any(digest.committed_ballot == ballot for digest in digests.values()):
        return ballot
    holders = sum(1 << replica for replica, digest in digests.items() if digest.accepted_ballot == ballot)
    return ballot if voters.proves_chosen(holders, responders, False) else None


def local_read_obstacle(state: KeyState, seen: Version, now_ms: int) -> str:
    """Return the reason why a replica cannot answer a session read from its own `state`, or "" if it can (R49).

    `seen` is the latest version that the client's session has seen. The replica needs an unexpired committed record of
    at least that version. The key must have no newer eventual write, and no write intent of a transaction.

    A tombstone that is ready to be purged does not count as a record, because the key may have been recreated with
    smaller versions (R38).
    """
    committed = state.committed
    if not state.committed_ballot or state.settled:
        return "it has no record of the key"
    if committed.version < seen:
        mark("session-read-behind-session")
        return "the session has seen a later version"
    if state.overlay:
        mark("session-read-finds-entry")
        return "it has an eventual write that is newer than its record"
    if has_write_intent(state):
        mark("session-read-finds-intent")
        return "a transaction may have changed the key"
    return "its record has expired" if 0 < committed.expires_at_ms <= now_ms else ""


class FastRead:
    """Collects the replicas' replies to one quorum read, and determines whether they prove a value to be chosen.

    Each reply is a digest, which holds the key's ballots and versions without the value. Set `needed` to wait for more
    replies than a read quorum (R27).

    A read normally checks whether the key was deleted and purged between two replies. Set `is_second` to skip that
    check in a repeated read, which must have begun after the first read ended (R20, R37).
    """

    __slots__ = ("_digests", "ballot", "is_second", "needed", "quorums")

    def __init__(self, quorums: Quorums, *, needed: int = 0, is_second: bool = False) -> None:
        self.quorums = quorums
        self.needed = max(needed, quorums.read)
        self.is_second = is_second
        self._digests: dict[int, Digest] = {}
        self.ballot = NO_BALLOT

    def on_digest(self, replica: int, encoded: bytes) -> Evidence:
        """Add a replica's digest, and return what the digests prove so far.

        A second digest from the same replica is ignored and returns PENDING. Raises ValueError if the digest is
        malformed.
        """
        if replica in self._digests:
            return Evidence.PENDING
        self._digests[replica] = Digest(encoded)
        return Evidence.PENDING if len(self._digests) < self.needed else self._evaluate()

    def _evaluate(self) -> Evidence:
        digests = self._digests.values()
        ballot = max(digest.greatest for digest in digests)
        if self._needs_round(ballot):
            return Evidence.ROUND
        is_proved = not ballot or is_chosen(ballot, digests, self.quorums.q2)
        if is_proved and not (self._has_crossed_a_purge() and not self.is_second):
            self.ballot = ballot
            return Evidence.PROVED
        return Evidence.PENDING if len(digests) < self.quorums.n else Evidence.UNPROVED

    def _needs_round(self, ballot: Ballot) -> bool:
        """Return whether the read needs a Paxos round. It needs one in each of these cases:

        - An eventual write must be merged into the record at `ballot`.
        - An eventual write builds on a newer strong write, which the replies have missed.
        - A transaction holds an intent on the key, and so may already have changed it (R56).
        """
        if any(digest.is_locked and digest.greatest == ballot for digest in self._digests.values()):
            mark("quorum-read-finds-intent")
            return True
        entries = [digest for digest in self._digests.values() if digest.overlay_version]
        if not entries:
            return False
        base, is_absent = self._base(ballot)
        heads = [Entry(bytes([each.overlay_flags]) + each.overlay_version) for each in entries]
        return any(entry_counts(head, base, is_absent) or entry_is_above(head, base) for head in heads)

    def _base(self, ballot: Ballot) -> tuple[Version, bool]:
        """Return a tuple of the version of the key's value at `ballot`, and whether the key counts as absent then.

        The result does not depend on the order in which the replies arrived.
        """
        digests = self._digests.values()
        version = NO_VERSION
        for digest in digests:
            if ballot and ballot == digest.committed_ballot:
                version = digest.committed_version
            elif ballot and ballot == digest.accepted_ballot:
                version = digest.accepted_version
        is_settled = any(digest.is_settled and digest.committed_ballot == ballot for digest in digests)
        return version, is_settled or version_is_absent(version)

    def _has_crossed_a_purge(self) -> bool:
        """Return whether a reply may be obsolete because the key was deleted and purged during this read (R37).

        A replica without the key reports its purge floor, which is the ballot up to which it has purged keys. A record
        in another reply may be obsolete if its ballot is at or below that floor. The exception is a tombstone that is
        ready to be purged.
        """
        floor = max(digest.floor for digest in self._digests.values())
        return bool(floor) and any(
            NO_BALLOT < digest.greatest <= floor and not (digest.is_settled and not digest.accepted_ballot)
            for digest in self._digests.values()
        )

    @property
    def responders(self) -> list[int]:
        """The replicas that have replied, in order of arrival."""
        return list(self._digests)

    @property
    def replies(self) -> int:
        """The number of replicas that have replied."""
        return len(self._digests)

    @property
    def is_inconclusive(self) -> bool:
        """True if a quorum has replied, but the replies do not yet prove a value to be chosen.

        Use this only after `on_digest` has returned PENDING.
        """
        return len(self._digests) >= self.needed

    @property
    def needs_commit_notification(self) -> bool:
        """True if a replica has accepted the chosen record but has not committed it.

        That replica may have missed the commit notification, so the caller should send it again (R20).
        """
        return any(digest.accepted_ballot == self.ballot for digest in self._digests.values()) and bool(self.ballot)

    @property
    def laggards(self) -> list[int]:
        """The replicas that replied without the chosen record and need read repair (R20).

        The list is empty for a settled (ready to purge) tombstone. Such a tombstone is equivalent to an absent key, and
        copying it to other replicas would undo the purge (R38).
        """
        if any(digest.is_settled and digest.committed_ballot == self.ballot for digest in self._digests.values()):
            mark("quorum-read-finds-settled-tombstone")
            return []
        return [replica for replica, digest in self._digests.items() if digest.greatest < self.ballot]
