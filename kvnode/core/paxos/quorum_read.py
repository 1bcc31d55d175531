"""The fast strong read: one round trip, no promise, and still never stale.

Decides: R20 and the gathering rule of R37: when a set of digests proves which record is the current one.  Leaves to
others: whom to ask and when to hedge (`kvnode.coordinator.strong_reads`), and the identity round that follows if the
digests prove nothing.  Also, when one replica alone may answer a session (R49).

With at least N-Q2+1 replies, let m be the greatest ballot that any of them holds, accepted or committed.  If one reply
marks m committed, or Q2 replies accepted it, m is chosen; and any ballot chosen before the read began has a member of
its accept quorum among the replies, so m is not older (P2).  No clock is involved.

An overlay entry that counts over the record must be absorbed by an accept before a strong read may return it (M8d), and
one that names a greater sballot proves that the replies missed a change: both send the read to a round.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import IntEnum

from kvclient.wire.values import NO_BALLOT, NO_VERSION, Ballot, Version
from kvnode.core.model.dedup import has_write_intent
from kvnode.core.model.record import Entry, KeyState
from kvnode.core.model.version import entry_counts, entry_is_above, version_is_absent
from kvnode.core.paxos.register import Digest, digest_parse
from kvnode.core.quorum import Quorums, Voters


class Evidence(IntEnum):
    """What the replies so far amount to."""

    PENDING = 0
    """Not enough replies, or not yet conclusive: wait for the others."""
    PROVED = 1
    """`ballot` is the current record's (none: the key is absent)."""
    UNPROVED = 2
    """Everybody has answered and nothing is proved: ask once more, then run a round."""
    ROUND = 3
    """Only a round can answer: the overlay must be folded."""


def is_chosen(ballot: Ballot, digests: Collection[Digest], q2: int) -> bool:
    """Return whether one replica each prove that a ballot is chosen: one marks it committed, or Q2 accepted it."""
    if any(digest.committed_ballot == ballot for digest in digests):
        return True
    return sum(digest.accepted_ballot == ballot for digest in digests) >= q2


def latest_chosen(digests: Mapping[int, Digest], voters: Voters) -> Ballot | None:
    """Return the greatest ballot that these replicas hold, if they are enough and prove it chosen; none: the key has no
    record.  None: they prove nothing.

    Unlike a strong read it does not ask about the overlay: who shows what he has needs only the register (R65).
    """
    heard = sum(1 << replica for replica in digests)
    if not voters.can_read(heard):
        return None
    ballot = max(digest.greatest for digest in digests.values())
    if not ballot or any(digest.committed_ballot == ballot for digest in digests.values()):
        return ballot
    holders = sum(1 << replica for replica, digest in digests.items() if digest.accepted_ballot == ballot)
    return ballot if voters.proves_chosen(holders, heard, False) else None


def local_read_obstacle(image: KeyState, seen: Version, now_ms: int) -> str:
    """Return why a replica may not answer a session by itself, which has seen `seen` of the key; "" if it may (R49).

    A settled tombstone is no record: its key may have begun a new life, whose versions may be smaller (R38).
    """
    committed = image.committed
    if not image.committed_ballot or image.settled:
        return "it has no record of the key"
    if committed.version < seen:
        return "the session has seen a later version"
    if image.overlay:
        return "an eventual write stands over its record"
    if has_write_intent(image):
        return "a transaction may have changed the key"
    return "its record has expired" if 0 < committed.expires_at_ms <= now_ms else ""


class FastRead:
    """The digests of one gathering.

    `needed` raises the number of replies (R27).  `is_second`: every request was sent after the first gathering ended
    (R20, R37).
    """

    __slots__ = ("_digests", "ballot", "is_second", "needed", "quorums")

    def __init__(self, quorums: Quorums, *, needed: int = 0, is_second: bool = False) -> None:
        self.quorums = quorums
        self.needed = max(needed, quorums.read)
        self.is_second = is_second
        self._digests: dict[int, Digest] = {}
        self.ballot = NO_BALLOT

    def on_digest(self, replica: int, encoded: bytes) -> Evidence:
        """Take one replica's digest, each replica's once.  Raises ValueError if it is malformed."""
        if replica in self._digests:
            return Evidence.PENDING
        self._digests[replica] = digest_parse(encoded)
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
        """Return whether some entry counts over the record at `ballot`, or proves that the replies missed a change; or
        a transaction may have changed the key already (R56)."""
        if any(digest.is_locked and digest.greatest == ballot for digest in self._digests.values()):
            return True
        entries = [digest for digest in self._digests.values() if digest.overlay_version]
        if not entries:
            return False
        base, is_absent = self._base(ballot)
        heads = [Entry(bytes([each.overlay_flags]) + each.overlay_version) for each in entries]
        return any(entry_counts(head, base, is_absent) or entry_is_above(head, base) for head in heads)

    def _base(self, ballot: Ballot) -> tuple[Version, bool]:
        """Return the version of the record at `ballot`, and whether it counts as absent; whoever answered first."""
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
        """Return whether an absent reply's floor stands above another's unsettled record: the read may have begun
        before a purge and counted an old record with an absent one (R37)."""
        floor = max(digest.floor for digest in self._digests.values())
        return bool(floor) and any(
            digest.greatest and not digest.is_settled and digest.greatest <= floor for digest in self._digests.values()
        )

    @property
    def responders(self) -> list[int]:
        """Replicas that have answered, in the order in which they did."""
        return list(self._digests)

    @property
    def replies(self) -> int:
        """Replicas that have answered."""
        return len(self._digests)

    @property
    def is_inconclusive(self) -> bool:
        """True if a quorum has answered, and the others are needed to decide (after PENDING)."""
        return len(self._digests) >= self.needed

    @property
    def needs_commit_notification(self) -> bool:
        """True if a replica holds the settled record only as accepted: the mark may be lost, send it again (R20)."""
        return any(digest.accepted_ballot == self.ballot for digest in self._digests.values()) and bool(self.ballot)

    @property
    def laggards(self) -> list[int]:
        """Replicas that answered and do not hold the settled record: repair them with a commit (R20).

        None lacks a tombstone that is being purged: absent and settled are the same, and to spread it again would undo
        the purge (R38).
        """
        if any(digest.is_settled and digest.committed_ballot == self.ballot for digest in self._digests.values()):
            return []
        return [replica for replica, digest in self._digests.items() if digest.greatest < self.ballot]
