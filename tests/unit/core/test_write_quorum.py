"""The count of an eventual write's acknowledgements (R21, R29), for every outcome and order of three replicas."""

from __future__ import annotations

from itertools import permutations, product

import pytest
from unit.core.test_read_quorum import THREE

from kvnode.core.write_quorum import WriteAcks

LOCAL = 1


def histories(w: int):
    """Yield a count after each reply, with the replies so far by replica."""
    for outcomes, order in product(product(("stored", "rejected", "unknown"), repeat=3), permutations(range(3))):
        for length in range(4):
            acks = WriteAcks(THREE, w, local=1 << LOCAL, may_be_kept=False)
            acks.awaited = THREE.members
            replies = {replica: outcomes[replica] for replica in order[:length]}
            for replica, outcome in replies.items():
                if outcome == "stored":
                    acks.on_stored(replica, is_stand_in=False)
                elif outcome == "rejected":
                    acks.on_rejected(replica)
                else:
                    acks.on_unknown(replica)
            yield acks, replies


@pytest.mark.parametrize("w", [1, 2, 3])
def test_a_write_is_acknowledged_once_w_replicas_have_it_and_the_coordinators_has_replied(w):
    for acks, replies in histories(w):
        stored = list(replies.values()).count("stored")
        assert acks.won == (stored >= w and LOCAL in replies), replies
        assert acks.lost == (stored + 3 - len(replies) < w), replies


def test_an_abandoned_write_is_certainly_not_applied_only_if_every_replica_has_rejected_it():
    for acks, replies in histories(w=3):
        acks.abandon()
        assert acks.may_be_kept == (list(replies.values()) != ["rejected"] * 3), replies
        assert not acks.awaited
