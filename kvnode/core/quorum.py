"""Quorum sizes and vote counting for Flexible Paxos, including joint quorums.

A voter is a node index, and sets of nodes are bitmasks. A vote is won, lost or pending.

Invariants:
- Only the key's replicas count, each at most once (R28).
- During a membership change a key has an old and a new replica set. Every quorum must be met in both, and a node in
  both sets counts in each (R41).

Sources: protocol R26-R28; Howard, Malkhi, Spiegelman, "Flexible Paxos" (2016); the `quorum` package of etcd-io/raft for
the pending state.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Quorums(NamedTuple):
    """A store's quorum sizes: N replicas, a prepare quorum Q1 and an accept quorum Q2, with Q1 + Q2 > N (R26)."""

    n: int
    q1: int
    q2: int

    @property
    def intersect(self) -> bool:
        """Whether every prepare quorum shares a replica with every accept quorum (R26)."""
        return self.q1 + self.q2 > self.n

    @property
    def read(self) -> int:
        """Size of a read quorum, which intersects every accept quorum (R20)."""
        return self.n - self.q2 + 1

    @property
    def evidence(self) -> int:
        """Number of promises that a Paxos round needs in order to skip its accept phase (R17).

        Skipping has two more conditions. The round must change nothing, and one of the promises must report the latest
        value as committed.
        """
        return max(self.q1, self.read)

    def without(self, dead: int) -> Quorums:
        """Return the quorum sizes after `dead` replicas are permanently lost (R41).

        No quorum is larger than the number of remaining replicas.
        """
        left = self.n - dead
        read = min(self.read, left)
        q2 = min(self.q2, left)
        smaller = Quorums(read + q2 - 1, min(self.q1, left), q2) if dead else self
        assert smaller.intersect or not self.intersect, (self, dead)
        return smaller


NO_QUORUMS: Final = Quorums(0, 0, 0)


def _count(nodes: int) -> int:
    """Return the number of nodes in a bitmask.

    In compiled code, this loop is several times as fast as `int.bit_count`.
    """
    count = 0
    while nodes:
        nodes &= nodes - 1
        count += 1
    return count


class Tally:
    """Counts the votes on one request.

    A quorum is `need` votes from the current replicas (the bitmask `members`) and, during a membership change, also
    `joining_need` votes from the new replicas (the bitmask `joining`).

    The vote is pending while neither `won` nor `lost` is true.
    """

    __slots__ = ("joining", "joining_need", "members", "need", "no", "yes")

    def __init__(self, members: int, need: int, joining: int = 0, joining_need: int = 0) -> None:
        self.members = members
        self.need = need
        self.joining = joining
        self.joining_need = joining_need
        self.yes = 0
        self.no = 0

    def add_yes(self, voter: int) -> None:
        """Count a yes vote. Votes from non-members and repeated votes are ignored."""
        self.yes |= 1 << voter & (self.members | self.joining) & ~self.no

    def add_no(self, voter: int) -> None:
        """Count a no vote. Votes from non-members and repeated votes are ignored."""
        self.no |= 1 << voter & (self.members | self.joining) & ~self.yes
        self.invariants()

    @property
    def won(self) -> bool:
        """True once a quorum has voted yes."""
        return self.is_won_by(self.yes)

    def is_won_by(self, voters: int) -> bool:
        """Return whether the nodes in the bitmask `voters` form a quorum."""
        mine = voters & self.members
        joining = voters & self.joining
        return _count(mine) >= self.need and (not self.joining_need or _count(joining) >= self.joining_need)

    @property
    def lost(self) -> bool:
        """True once the no votes make a quorum impossible."""
        left = ~self.no
        return (self.members & left).bit_count() < self.need or (self.joining & left).bit_count() < self.joining_need

    def invariants(self) -> None:
        """Raise AssertionError if a voter was counted on both sides or a non-member was counted."""
        assert not self.yes & self.no
        assert not (self.yes | self.no) & ~(self.members | self.joining)
        assert not (self.won and self.lost)


class Voters:
    """The replicas that vote on a key, as bitmasks, with their quorum sizes.

    `members` is the current replica set. If a membership change is giving the key a different replica set, `joining` is
    the whole new set. Otherwise `joining` is 0.
    """

    __slots__ = ("_round_need", "_size", "joining", "joining_quorums", "members", "quorums", "read_quorum")

    def __init__(self, members: int, quorums: Quorums, joining: int = 0, joining_quorums: Quorums = NO_QUORUMS) -> None:
        self.members = members
        self._size = members.bit_count()
        self.quorums = quorums
        self.joining = joining
        self.joining_quorums = joining_quorums
        self.read_quorum: int = quorums.read
        self._round_need: int = min(max(quorums.q1, quorums.q2), self._size)

    @property
    def old(self) -> Voters:
        """The current replica set alone, without the new one."""
        return Voters(self.members, self.quorums)

    @property
    def joining_only(self) -> int:
        """Bitmask of the nodes that are in the new replica set but not in the current one."""
        return self.joining & ~self.members

    def is_leaving(self, replica: int) -> bool:
        """Return whether a membership change takes the key away from the node whose bit is `replica`."""
        return self.joining != 0 and self.members & ~self.joining & replica != 0

    def min_replies(self, w: int) -> int:
        """Return the `min_replies` of a strong write that asks for `w` replicas, or 0 if any round has as many (R27).

        A round with a cached promise may consult only half of the replicas before its outcome is decided (R212).
        """
        return w if w > 1 and w > min(self.quorums.q1, self.quorums.q2, (self.quorums.n + 1) // 2) else 0

    def to_prepare(self, min_replies: int) -> Tally:
        """Return a vote counter for the prepare phase.

        It requires Q1 promises, or `min_replies` if that is greater, but never more than there are replicas (R27).
        """
        return self._tally(max(self.quorums.q1, min_replies), max(self.joining_quorums.q1, min_replies))

    def to_accept(self, min_replies: int) -> Tally:
        """Return a vote counter for the accept phase.

        It requires Q2 votes, or `min_replies` if that is greater, but never more than there are replicas (R27).
        """
        return self._tally(max(self.quorums.q2, min_replies), max(self.joining_quorums.q2, min_replies))

    def _tally(self, need: int, joining_need: int) -> Tally:
        if need > self._size:
            need = self._size  # The other replicas are declared dead.
        if not self.joining:
            return Tally(self.members, need)
        return Tally(self.members, need, self.joining, min(joining_need, self.joining.bit_count()))

    def can_complete_round(self, nodes: int, min_replies: int = 0) -> bool:
        """Return whether the nodes in the bitmask `nodes` form both a prepare quorum and an accept quorum."""
        if not self.joining and not min_replies:
            return _count(nodes & self.members) >= self._round_need
        mine = self.quorums
        joining = self.joining_quorums
        return self._tally(max(mine.q1, mine.q2, min_replies), max(joining.q1, joining.q2, min_replies)).is_won_by(
            nodes
        )

    def lacks_only_joining(self, nodes: int, min_replies: int = 0) -> bool:
        """Return whether, during a membership change, the bitmask `nodes` holds a quorum of the old replica set.

        The result is False if no change is in progress. A caller that lacks a quorum only among the new replicas should
        wait rather than fail. Either the new replicas become available, or the change is aborted and the old set
        suffices again (R43).
        """
        return bool(self.joining) and self.old.can_complete_round(nodes, min_replies)

    def is_majority(self, count: int) -> bool:
        """Return whether `count` replicas are a majority of the current replica set, or of the new one."""
        return 2 * count > self.quorums.n or 0 < self.joining_quorums.n < 2 * count

    def meets_every_majority(self, count: int) -> bool:
        """Return whether any `count` replicas include one of every majority. False during a membership change."""
        return not self.joining and 2 * count >= self._size

    def is_read_quorum(self, count: int) -> bool:
        """Return whether `count` replicas intersect every accept quorum of the current set, or of the new one."""
        return count >= self.read_quorum or (self.joining != 0 and count >= self.joining_quorums.read)

    def includes_at_least(self, nodes: int, count: int) -> bool:
        """Return whether the bitmask `nodes` includes at least `count` replicas, as an R or W quorum requires.

        During a membership change, this must hold for both the old and the new replica set. If a set has fewer than
        `count` replicas, all of them are required. A majority of the old set, other than 1, also requires a majority of
        the new set (R179).
        """
        if _count(nodes & self.members) < min(count, self._size):
            return False
        joining = self.joining
        if not joining:
            return True
        if count > 1 and 2 * count > self.quorums.n:
            count = max(count, self.joining_quorums.n // 2 + 1)
        return (nodes & joining).bit_count() >= min(count, joining.bit_count())

    def proves_chosen(self, holders: int, responders: int, is_committed: bool) -> bool:
        """Return whether the greatest ballot among a set of replies is provably chosen (R17).

        `responders` is a bitmask of the replicas that replied, and `holders` is a bitmask of those that hold the
        ballot. There are two possible proofs:
        - The holders form an accept quorum.
        - One holder has committed the ballot (`is_committed`), and enough replicas replied to rule out a greater chosen
          ballot.
        """
        if self._tally(self.quorums.q2, self.joining_quorums.q2).is_won_by(holders):
            return True
        return is_committed and self._tally(self.quorums.evidence, self.joining_quorums.evidence).is_won_by(responders)

    def has_enough_sources(self, sources: int) -> bool:
        """Return whether a new replica has copied data from enough old replicas to have every chosen value.

        `sources` is a bitmask of the new replica itself and the nodes that it has copied from. The copies are enough if
        the other old replicas are too few to form any quorum, even a read quorum (R42).
        """
        quorums = self.quorums
        needed = min(quorums.n + 1 - min(quorums.q1, quorums.q2, quorums.read), self.members.bit_count())
        return (sources & self.members).bit_count() >= needed

    def may_have_false_quorum(self, decided: int) -> bool:
        """Return whether a proposal that the old replicas did not choose may have Q2 votes among the new ones (R42).

        `decided` is a bitmask of the old replicas that have decided their proposals. A single new replica is exempt,
        because no other can hold a competing proposal.
        """
        q2 = self.joining_quorums.q2
        return (
            q2 < self.quorums.q2 and _count(self.joining) > 1 and _count(self.members & self.joining & ~decided) >= q2
        )

    def can_finish_change(self, complete: int) -> bool:
        """Return whether a membership change can finish, so that the new replica set takes over.

        `complete` is a bitmask of the replicas that have all data. It must include every joining node. It must also
        include an accept quorum of the new set, so that every read reaches a complete replica (R42).
        """
        return not self.joining_only & ~complete and (self.joining & complete).bit_count() >= self.joining_quorums.q2

    def can_read(self, responders: int) -> bool:
        """Return whether the nodes in the bitmask `responders` intersect every accept quorum (R20)."""
        return self._tally(self.quorums.read, self.joining_quorums.read).is_won_by(responders)

    def can_scan(self, responders: int) -> bool:
        """Return whether the replicas in the bitmask `responders` are enough to answer a scan of keys (R71).

        They are enough if they intersect every accept quorum and every majority.
        """
        halves = self._tally((self.quorums.n + 1) // 2, (self.joining_quorums.n + 1) // 2)
        return self.can_read(responders) and halves.is_won_by(responders)
