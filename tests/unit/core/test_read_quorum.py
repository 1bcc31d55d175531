"""The count of an eventual read's replies (R31), for every version and order of three replicas."""

from __future__ import annotations

from itertools import permutations, product

import pytest
from support.world import body
from unit.core.builders import ballot, entry, holding, key_state, locked, record, set_with, without_elements

from kvclient.wire.values import NO_VERSION, body_pack
from kvnode.core.model.crdt import make_overlay_entry
from kvnode.core.model.record import NO_RECORD, KeyState, Record
from kvnode.core.model.version import PURGE_PLACEHOLDER, version_successor
from kvnode.core.paxos.register import make_digest
from kvnode.core.quorum import Quorums, Voters
from kvnode.core.read_quorum import ReadReplies, ReadVerdict, may_miss_strong_write, must_include_strong_writes, newest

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
    [
        (1, 1, 1, False),
        (2, 2, 1, True),
        (3, 2, 1, False),
        (3, 3, 1, True),
        (3, 1, 2, True),
        (5, 3, 2, False),
        (5, 4, 2, True),
    ],
)
def test_a_read_includes_strong_writes_if_it_overlaps_them(n, w, r, must):
    assert must_include_strong_writes(Voters(2**n - 1, Quorums(n, n // 2 + 1, n // 2 + 1)), r, w) is must


SETTLED = key_state(committed=3, value=b"", settled=True)


def compare(local: KeyState, other: KeyState, *, is_ordered: bool = True) -> ReadReplies:
    replies = ReadReplies(THREE, 2, is_ordered)
    replies.on_state(0, make_digest(local, b""))
    replies.on_digest(1, make_digest(other, b""))
    return replies


def test_a_settled_tombstone_does_not_hide_a_key_that_was_written_again_after_its_purge():
    replies = compare(SETTLED, key_state(overlay=entry(base=0, at=1)))
    assert (replies.verdict, replies.take_fetches()) == (ReadVerdict.WAIT, [1])


def test_a_repair_spreads_a_committed_record_but_no_settled_tombstone():
    """A replica that has purged the tombstone would take it for a new delete (R38)."""
    assert newest([key_state(committed=3)]).ballot == ballot(3)
    assert not newest([SETTLED._replace(overlay=entry(base=0, at=1))]).ballot


def test_only_the_replica_that_lacks_a_strong_write_is_repaired():
    states = [key_state(committed=3), key_state(committed=2)]
    assert compare(*states).take_repairs(newest(states)) == [1]


def test_a_crdt_is_repaired_exactly_where_an_operation_is_missing():
    tea = set_with("tea", at=1)
    states = [key_state(overlay=make_overlay_entry(each)) for each in (tea, set_with("milk", at=2, base=tea))]
    replies = compare(*states, is_ordered=False)
    replies.on_state(1, make_digest(states[1], b""))
    assert replies.take_repairs(newest(states)) == [0]


def test_an_emptied_crdt_is_not_sent_to_a_replica_that_may_have_purged_it():
    emptied = key_state(overlay=make_overlay_entry(without_elements(set_with("tea", at=1))))
    assert not newest([emptied]).improves(NO_VERSION)


LOCKED = locked(record(3), record(4).body)
TEA, MILK = Record(set_with("tea", at=2), b""), Record(set_with("milk", at=1), b"")
STRONG_WRITES = {
    "a proposal": ([holding(record(3), proposed=record(4))], True),
    "a proposal of the same value": ([holding(record(3), proposed=record(3))], False),
    "a proposal below an eventual write": ([key_state(accepted=4, overlay=entry(base=4, at=1))], False),
    "a proposal that a later commit has decided": ([key_state(accepted=4), holding(record(3), at=5)], False),
    "a proposal that is committed elsewhere": ([key_state(accepted=4), key_state(committed=4)], False),
    "a proposed placeholder": ([holding(NO_RECORD, proposed=Record(PURGE_PLACEHOLDER, b""))], False),
    "a committed intent": ([key_state(committed=2), holding(LOCKED)], True),
    "a proposed intent at a replica that lags": ([holding(record(3)), holding(NO_RECORD, proposed=LOCKED)], True),
    "an intent that a later commit has resolved": ([holding(LOCKED), key_state(committed=4)], False),
    "a proposed CRDT with a lower version and another element": ([holding(TEA, proposed=MILK)], True),
    "a proposed CRDT with nothing new": ([holding(TEA, proposed=TEA)], False),
}


@pytest.mark.parametrize("case", STRONG_WRITES)
def test_a_read_notices_exactly_the_strong_writes_that_may_be_acknowledged_but_not_visible(case):
    states, may_miss = STRONG_WRITES[case]
    assert may_miss_strong_write(states, newest(states).body, now_ms=0) is may_miss


@pytest.mark.parametrize(
    ("steps", "content", "now_ms", "may_miss"),
    [(1, b"", 50, False), (1, b"", 49, True), (2, b"", 50, True), (1, b"\0v", 50, True)],
    ids=["its tombstone", "its tombstone, too early", "the tombstone of a renewal", "a renewal"],
)
def test_a_read_of_an_expired_value_ignores_only_the_proposal_of_its_tombstone(steps, content, now_ms, may_miss):
    version = record(3).version
    expiring = Record(body_pack(version, 50, 1, b"\0v"), b"")
    for _ in range(steps):
        version = version_successor(version)
    state = holding(expiring, proposed=Record(body_pack(version, 0, 0, content), b""))
    assert may_miss_strong_write([state], expiring.body, now_ms) is may_miss
