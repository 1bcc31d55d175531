"""The count of the replies to a query for versions (R178)."""

from __future__ import annotations

from itertools import product

import pytest
from unit.core.builders import holding, key_state, locked, record
from unit.core.test_read_quorum import THREE, digest, state

from kvnode.core.paxos.register import make_digest
from kvnode.core.quorum import Quorums, Voters
from kvnode.core.version_quorum import VersionReplies, version_to_exceed


def begin(count: int, voters: Voters = THREE) -> VersionReplies:
    replies = VersionReplies(voters, count, local=1)
    for key in (b"a", b"b"):
        replies.on_local(key, state(5), digest(5))
    return replies


@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_query_is_decided_as_soon_as_the_other_replies_cannot_matter(count):
    for events in product(("replies", "fails", "is silent"), repeat=2):
        replies = begin(count)
        for replica, event in enumerate(events, 1):
            if event == "replies":
                replies.on_digests(replica, [digest(5)] * 2)
            elif event == "fails":
                replies.on_failed(replica)
        assert replies.won == (1 + events.count("replies") >= count), events
        assert replies.lost == (3 - events.count("fails") < count), events


def test_each_key_must_exceed_the_greatest_of_its_own_versions():
    replies = begin(3)
    replies.on_digests(1, [digest(5), digest(7)])
    replies.on_digests(2, [digest(5), digest(6)])
    assert list(replies.to_exceed) == [b"b"]
    assert version_to_exceed(replies.to_exceed[b"b"], state(5)) == ((7).to_bytes(44, "big"), True)


def test_a_joint_ring_needs_a_quorum_of_each_set():
    replies = begin(2, Voters(0b0111, Quorums(3, 2, 2), 0b1011, Quorums(3, 2, 2)))
    replies.on_digests(2, [digest(5)] * 2)
    assert not replies.won
    replies.on_digests(3, [digest(5)] * 2)
    assert replies.won


@pytest.mark.parametrize("rest", [[], [None], [b"\xff"], [digest(5)] * 2], ids=["few", "none", "garbled", "many"])
def test_a_malformed_reply_does_not_count(rest):
    replies = begin(2)
    with pytest.raises(ValueError, match="digest"):
        replies.on_digests(1, [digest(5), *rest])
    assert not replies.won


@pytest.mark.parametrize("locked_at", [0, 1, 2])
def test_an_intent_at_any_replica_makes_the_write_read_the_key_strongly(locked_at):
    states = [key_state(committed=3), key_state(committed=2), key_state(committed=1)]
    states[locked_at] = holding(locked(record(3), record(4).body))
    replies = VersionReplies(THREE, 3, local=1)
    replies.on_local(b"a", states[0], make_digest(states[0], b""))
    for replica in (1, 2):
        replies.on_digests(replica, [make_digest(states[replica], b"")])
    assert version_to_exceed(replies.to_exceed[b"a"], states[0]) == (record(3).version, False)
