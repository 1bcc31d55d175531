"""The quorums intersect for every N, Q1 and Q2 that a store may have, and for every change between two of them.

The search of tiny scenarios uses small clusters, and some errors in these sums need seven replicas.
"""

from __future__ import annotations

from itertools import product

import pytest

from kvnode.core.quorum import Quorums, Voters
from scripts.harness.simulator.mutants import majority_writes, membership
from scripts.harness.simulator.patching import Patcher

SIZES = [Quorums(n, q1, q2) for n in range(1, 8) for q1, q2 in product(range(1, n + 1), repeat=2) if q1 + q2 > n]


def first(count):
    return (1 << count) - 1


def changes():
    """Yield each joint ring, with a set of nodes for each way to count the leaving, staying and arriving ones."""
    for old_n, new_n in product(range(1, 8), repeat=2):
        for staying in range(min(old_n, new_n) + 1):
            leaving = old_n - staying
            counts = product(range(leaving + 1), range(staying + 1), range(new_n - staying + 1))
            sets = [first(a) | first(b) << leaving | first(c) << old_n for a, b, c in counts]
            for old, new in product(*([size for size in SIZES if size.n == n] for n in (old_n, new_n))):
                yield Voters(first(old_n), old, first(new_n) << leaving, new), sets


def has_any_quorum(voters, nodes):
    return voters.to_prepare(0).is_won_by(nodes) or voters.to_accept(0).is_won_by(nodes) or voters.can_read(nodes)


@pytest.mark.slow
def test_no_prepare_read_or_scan_misses_an_accept_quorum() -> None:
    """R17, R20, R26, R41, R71. The accept may have come before or after some replicas were declared dead."""
    for size in SIZES:
        for dead in range(size.q2):
            before, after = Voters(first(size.n), size), Voters(first(size.n - dead), size.without(dead))
            for holders in range(1 << size.n):
                others = after.members & ~holders
                if before.to_accept(0).is_won_by(holders) or after.to_accept(0).is_won_by(holders):
                    assert not after.to_prepare(0).is_won_by(others), (size, dead)
                    assert not after.can_read(others), (size, dead)
                    assert not after.can_scan(others), (size, dead)
                    assert not after.is_read_quorum(others.bit_count()), (size, dead)
                    assert not after.proves_chosen(0, others, is_committed=True), (size, dead)


def test_a_read_can_miss_a_write_exactly_if_w_plus_r_is_at_most_n() -> None:
    """R31, R71, R178."""
    for size in SIZES:
        voters = Voters(first(size.n), size)
        for w, r in product(range(1, size.n + 1), repeat=2):
            missed = [~first(count) for count in range(size.n + 1) if voters.includes_at_least(first(count), w)]
            assert any(voters.includes_at_least(nodes, r) for nodes in missed) == (w + r <= size.n)
            assert not (voters.is_majority(w) and any(map(voters.can_scan, missed)))


@pytest.mark.slow
def test_a_joint_quorum_is_a_quorum_of_both_rings() -> None:
    """R41, R179."""
    for joint, sets in changes():
        old, new, prepare, accept = joint.quorums, joint.joining_quorums, joint.to_prepare(0), joint.to_accept(0)
        for nodes in sets:
            in_old, in_new = (nodes & joint.members).bit_count(), (nodes & joint.joining).bit_count()
            assert prepare.is_won_by(nodes) == (in_old >= old.q1 and in_new >= new.q1), (old, new)
            assert accept.is_won_by(nodes) == (in_old >= old.q2 and in_new >= new.q2), (old, new)
            if old.n > 1 and joint.includes_at_least(nodes, old.n // 2 + 1):
                assert min(2 * in_old - old.n, 2 * in_new - new.n) > 0, (old, new)


@pytest.mark.slow
def test_the_replicas_that_have_not_streamed_form_no_quorum_in_either_ring() -> None:
    """R42. They could otherwise hide a chosen value, or make an unchosen proposal look chosen."""
    for joint, sets in changes():
        old, new = joint.old, Voters(joint.joining, joint.joining_quorums)
        for nodes in sets:
            if nodes <= old.members and joint.has_enough_sources(nodes) and not joint.may_have_false_quorum(nodes):
                rest = old.members & ~nodes
                assert not has_any_quorum(old, rest), (old.quorums, new.quorums)
                assert new.quorums.n == 1 or not new.proves_chosen(rest, rest, False), (old.quorums, new.quorums)
            if joint.can_finish_change(nodes):
                assert not new.can_read(~nodes), (old.quorums, new.quorums)


@pytest.mark.patches
@pytest.mark.parametrize(
    ("mutant", "check"),
    [
        (majority_writes.old_majority_suffices_in_the_new_set, test_a_joint_quorum_is_a_quorum_of_both_rings),
        *product(
            (
                membership.old_votes_count_towards_a_lower_q2,
                membership.streaming_completes_with_too_few_sources,
                membership.only_joining_nodes_must_finish_streaming,
            ),
            [test_the_replicas_that_have_not_streamed_form_no_quorum_in_either_ring],
        ),
    ],
)
def test_the_enumeration_catches_wrong_arithmetic(mutant, check) -> None:
    with Patcher() as patch:
        mutant(patch)
        with pytest.raises(AssertionError):
            check()
