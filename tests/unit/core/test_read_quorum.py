"""The count of an eventual read's replies (R31), for every version and order of three replicas."""

from __future__ import annotations

from itertools import permutations, product

import pytest
from support.world import body

from kvnode.core.model.record import NO_RECORD, KeyState
from kvnode.core.paxos.register import make_digest
from kvnode.core.quorum import Quorums, Voters
from kvnode.core.read_quorum import ReadReplies, ReadVerdict, must_include_strong_writes, newest

THREE = Voters(0b111, Quorums(3, 2, 2))


def state(version: int) -> KeyState:
    entry = b"\0" + body(version.to_bytes(44, "big"), b"value") if version else b""
    return KeyState(b"", b"", NO_RECORD, b"", NO_RECORD, entry, False)


def digest(version: int) -> bytes:
    return make_digest(state(version), b"")


def begin(version: int, r: int = 2, *, is_ordered: bool = True) -> ReadReplies:
    replies = ReadReplies(THREE, r, is_ordered)
    replies.on_state(0, digest(version))
    return replies


@pytest.mark.parametrize("r", [2, 3])
def test_the_answer_is_the_newest_of_r_replies_and_every_replica_ends_with_the_newest_of_all(r):
    for versions, order in product(product(range(3), repeat=3), permutations((1, 2))):
        replies, held, stored = begin(versions[0], r), [versions[0]], list(versions)
        for count, replica in enumerate(order, 2):
            replies.on_digest(replica, digest(versions[replica]))
            is_ahead = versions[replica] > max(held)
            assert replies.take_fetches() == [replica] * is_ahead
            if is_ahead:
                assert replies.verdict is (ReadVerdict.ANSWER if count > r else ReadVerdict.WAIT)
                held.append(versions[replica])
                replies.on_state(replica, digest(versions[replica]))
            assert replies.verdict is (ReadVerdict.ANSWER if count >= r else ReadVerdict.WAIT)
            for stale in replies.take_repairs(newest([state(each) for each in held])):
                assert stored[stale] < max(held)
                stored[stale] = max(held)
        assert stored == [max(versions)] * 3
        assert not replies.awaited


def test_equal_digests_share_a_fetch_until_it_fails_or_is_hedged():
    failed, hedged = begin(1), begin(1)
    for replies in (failed, hedged):
        replies.on_digest(1, digest(2))
        replies.on_digest(2, digest(2))
        assert (replies.take_fetches(), replies.take_fetches()) == ([1], [])
    assert hedged.take_fetches(hedge=True) == [2]
    failed.on_failed(1)
    assert (failed.verdict, failed.take_fetches()) == (ReadVerdict.WAIT, [2])
    failed.on_failed(2)
    assert failed.verdict is ReadVerdict.FAIL


def test_a_crdt_with_a_smaller_version_is_fetched():
    replies = begin(2, is_ordered=False)
    replies.on_digest(1, digest(1))
    assert (replies.verdict, replies.take_fetches()) == (ReadVerdict.WAIT, [1])


def test_a_malformed_digest_does_not_count():
    replies = begin(1)
    with pytest.raises(ValueError, match="malformed digest"):
        replies.on_digest(1, b"\2short")
    assert (replies.verdict, replies.take_fetches()) == (ReadVerdict.WAIT, [])


@pytest.mark.parametrize(
    ("n", "w", "r", "must"),
    [(1, 1, 1, False), (3, 2, 1, False), (3, 3, 1, True), (3, 1, 2, True), (5, 3, 2, False), (5, 4, 2, True)],
)
def test_a_read_includes_strong_writes_if_it_overlaps_them(n, w, r, must):
    assert must_include_strong_writes(Voters(2**n - 1, Quorums(n, n // 2 + 1, n // 2 + 1)), r, w) is must
