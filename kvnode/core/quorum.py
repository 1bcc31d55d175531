"""Quorum sizes, voters and tallies: a vote is won, lost, or still pending.

Decides: how many replies are enough, and when they have become impossible.  Leaves to others: who is asked and what a
reply says.  A voter is a node's index; only the key's owners are counted, each once: a duplicate or a stranger never
counts (R28).

While the ring changes a key has two sets of owners, those of now and those that it is to have.  Whatever counts needs
its number in each of them, and who is in both counts twice (R41).

Sources: protocol R26-R28; Howard, Malkhi, Spiegelman, "Flexible Paxos" (2016); etcd-io/raft `quorum` for the third
state.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Quorums(NamedTuple):
    """The sizes for one store: N copies, Q1 to prepare, Q2 to accept, with Q1 + Q2 > N (R26)."""

    n: int
    q1: int
    q2: int

    @property
    def read(self) -> int:
        """Replies that a fast read needs: every accept quorum has a member among them (R20)."""
        return self.n - self.q2 + 1

    @property
    def evidence(self) -> int:
        """Replies that a negative answer needs beside one committed mark (R17)."""
        return max(self.q1, self.read)

    def without(self, dead: int) -> Quorums:
        """Return the sizes where so many of the N will never vote again: one that is greater than what is left is all
        of them (R41)."""
        left = self.n - dead
        read, q2 = min(self.read, left), min(self.q2, left)
        return Quorums(read + q2 - 1, min(self.q1, left), q2) if dead else self


NO_QUORUMS: Final = Quorums(0, 0, 0)


class Tally:
    """Yes and no of the voters in `members` (bits), and of those in `joining`, who must agree as well.  `won` and
    `lost` exclude each other; neither means pending."""

    __slots__ = ("joining", "joining_need", "members", "need", "no", "yes")

    def __init__(self, members: int, need: int, joining: int = 0, joining_need: int = 0) -> None:
        self.members = members
        self.need = need
        self.joining = joining
        self.joining_need = joining_need
        self.yes = 0
        self.no = 0

    def add_yes(self, voter: int) -> None:
        """Count a yes; a stranger's vote, and a second one of the same voter, change nothing."""
        self.yes |= 1 << voter & (self.members | self.joining) & ~self.no

    def add_no(self, voter: int) -> None:
        """Count a no; a stranger's vote, and a second one of the same voter, change nothing."""
        self.no |= 1 << voter & (self.members | self.joining) & ~self.yes

    @property
    def won(self) -> bool:
        """True once enough have said yes."""
        return self.is_won_by(self.yes)

    def is_won_by(self, voters: int) -> bool:
        """Return whether the yes of these (bits) would be enough."""
        mine, joining = voters & self.members, voters & self.joining
        return mine.bit_count() >= self.need and joining.bit_count() >= self.joining_need

    @property
    def lost(self) -> bool:
        """True once so many have said no that winning has become impossible."""
        left = ~self.no
        return (self.members & left).bit_count() < self.need or (self.joining & left).bit_count() < self.joining_need

    def invariants(self) -> None:
        """Raise AssertionError if a voter is on both sides or a stranger was counted."""
        assert not self.yes & self.no
        assert not (self.yes | self.no) & ~(self.members | self.joining)
        assert not (self.won and self.lost)


class Voters:
    """Who decides about a key: its owners (bits) and their numbers and, while the ring changes, those that it is to
    have.  Where both are equal there is one set."""

    __slots__ = ("_size", "joining", "joining_quorums", "members", "quorums")

    def __init__(self, members: int, quorums: Quorums, joining: int = 0, joining_quorums: Quorums = NO_QUORUMS) -> None:
        self.members = members
        self._size = members.bit_count()
        self.quorums = quorums
        self.joining = joining
        self.joining_quorums = joining_quorums

    @property
    def old(self) -> Voters:
        """The owners of now alone."""
        return Voters(self.members, self.quorums)

    @property
    def joining_only(self) -> int:
        """Those that are to own the key, and do not yet (bits)."""
        return self.joining & ~self.members

    def to_prepare(self, asked: int) -> Tally:
        """Return the count of promises; `asked` raises their number, to all of a set at most (R27)."""
        return self._tally(max(self.quorums.q1, asked), max(self.joining_quorums.q1, asked))

    def to_accept(self, asked: int) -> Tally:
        """Return the count of acknowledgements; `asked` raises their number, like that of promises."""
        return self._tally(max(self.quorums.q2, asked), max(self.joining_quorums.q2, asked))

    def _tally(self, need: int, joining_need: int) -> Tally:
        if need > self._size:
            need = self._size  # the others are dead
        if not self.joining:
            return Tally(self.members, need)
        return Tally(self.members, need, self.joining, min(joining_need, self.joining.bit_count()))

    def can_complete_round(self, nodes: int, asked: int = 0) -> bool:
        """Return whether these nodes (bits) can carry a round to its end."""
        mine, joining = self.quorums, self.joining_quorums
        return self._tally(max(mine.q1, mine.q2, asked), max(joining.q1, joining.q2, asked)).is_won_by(nodes)

    def lacks_only_joining(self, nodes: int, asked: int = 0) -> bool:
        """Return whether these could carry a round to its end but for new owners, who are about to come: a change that
        keeps them away for long ends itself (R43)."""
        return bool(self.joining) and self.old.can_complete_round(nodes, asked)

    def includes_at_least(self, nodes: int, count: int) -> bool:
        """Return whether `count` of each set, or all of it, are among these nodes (bits): what R and W ask for."""
        return self._tally(count, count).is_won_by(nodes)

    def proves_chosen(self, holders: int, heard: int, is_marked: bool) -> bool:
        """Return whether a ballot that `holders` have, the greatest of all that `heard` have answered with, is chosen:
        an accept quorum has it or, where one of them knows it to be chosen, so many were heard that none that is
        greater can be (R17)."""
        if self._tally(self.quorums.q2, self.joining_quorums.q2).is_won_by(holders):
            return True
        return is_marked and self._tally(self.quorums.evidence, self.joining_quorums.evidence).is_won_by(heard)

    def has_enough_sources(self, sources: int) -> bool:
        """Return whether a new owner has everything, which these (bits) have handed over, itself among them: the other
        old owners are no quorum of anything, not even of a read, and never will be again (R42)."""
        quorums = self.quorums
        needed = min(quorums.n + 1 - min(quorums.q1, quorums.q2, quorums.read), self.members.bit_count())
        return (sources & self.members).bit_count() >= needed

    def can_finish_change(self, whole: int) -> bool:
        """Return whether the new owners may go on alone, of whom these (bits) have everything: all that are new, and
        enough that a read meets one (R42)."""
        return not self.joining_only & ~whole and (self.joining & whole).bit_count() >= self.joining_quorums.q2

    def can_read(self, heard: int) -> bool:
        """Return whether every accept quorum has a member among these nodes (R20)."""
        return self._tally(self.quorums.read, self.joining_quorums.read).is_won_by(heard)

    def can_scan(self, heard: int) -> bool:
        """Return whether every accept quorum, and every majority, has a member among these nodes (R71)."""
        halves = self._tally((self.quorums.n + 1) // 2, (self.joining_quorums.n + 1) // 2)
        return self.can_read(heard) and halves.is_won_by(heard)
