"""R26-R28: votes are won, lost or pending; each member counts once."""

from __future__ import annotations

from itertools import combinations, product

import pytest

from kvnode.core.quorum import Quorums, Tally

SIZES = [
    Quorums(1, 1, 1),
    Quorums(3, 2, 2),
    Quorums(4, 2, 3),
    Quorums(4, 3, 2),
    Quorums(5, 3, 3),
    Quorums(5, 2, 4),
    Quorums(7, 4, 4),
]


@pytest.mark.parametrize("quorums", SIZES)
def test_a_read_quorum_intersects_every_accept_quorum(quorums: Quorums) -> None:
    """R20, R26."""
    nodes = range(quorums.n)
    for read, accept in product(combinations(nodes, quorums.read), combinations(nodes, quorums.q2)):
        assert set(read) & set(accept)
    assert quorums.evidence == max(quorums.q1, quorums.read)


@pytest.mark.parametrize("quorums", [size for size in SIZES if size.n > 1])
def test_a_smaller_read_set_misses_some_accept_quorum(quorums: Quorums) -> None:
    """M10a."""
    nodes = set(range(quorums.n))
    small = set(range(quorums.read - 1))
    assert len(nodes - small) >= quorums.q2


@pytest.mark.parametrize(
    ("yes", "no", "verdict"),
    [
        ([0], [], "pending"),
        ([0, 3], [], "won"),
        ([], [0], "pending"),
        ([], [0, 1], "lost"),
        ([1, 1, 1], [3, 3], "pending"),  # A duplicate does not count.
        ([2, 4, 200], [2, 4, 200], "pending"),  # A non-member does not count.
        ([0], [0, 1], "pending"),  # A voter's first vote is final.
    ],
)
def test_a_tally_counts_each_member_once_and_ignores_non_members(yes: list[int], no: list[int], verdict: str) -> None:
    """R28: a vote is lost as soon as winning is impossible."""
    tally = Tally(0b1011, 2)
    for voter in yes:
        tally.add_yes(voter)
    for voter in no:
        tally.add_no(voter)
    tally.invariants()
    assert (tally.won, tally.lost) == (verdict == "won", verdict == "lost")


def test_a_vote_that_needs_more_voters_than_exist_is_lost_from_the_start() -> None:
    assert Tally(0b1, 2).lost
