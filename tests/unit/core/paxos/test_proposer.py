"""R14-R19, R21: one Paxos round at the proposer, from the promises to the results."""

from __future__ import annotations

from itertools import permutations

import pytest
from unit.core.builders import MS, ballot, cas, create, entry, eventual, operation, promise, put, record, version

from kvclient.wire.values import NO_BALLOT, NO_VERSION, Version
from kvnode.core.model.operation import CONFLICT, VALUE, Operation
from kvnode.core.model.record import NO_ENTRY, NO_RECORD, Entry, Record
from kvnode.core.model.version import ABSENT_VERSION
from kvnode.core.paxos.proposer import CachedPromise, Next, ReplicaState, Round
from kvnode.core.quorum import Quorums, Voters

N3, N4, N5 = Quorums(3, 2, 2), Quorums(4, 2, 3), Quorums(5, 2, 4)
WAIT, PROPOSE, ANSWERED, CHOSEN, RETRY = Next.WAIT, Next.PROPOSE, Next.ANSWERED, Next.CHOSEN, Next.RETRY
NOTHING = promise()


def make_round(*operations: Operation, quorums: Quorums = N3, number: int = 9) -> Round:
    members = (1 << quorums.n) - 1
    round_ = Round(ballot(number), ballot(number + 1), list(operations) or [operation(put())], Voters(members, quorums))
    round_.invariants()
    return round_


def promised(round_: Round, *promises: ReplicaState) -> Next:
    step = WAIT
    for replica, state in enumerate(promises):
        assert step is WAIT
        step = round_.on_promise(replica, state, MS)
        round_.invariants()
    return step


def proposing(*operations: Operation, quorums: Quorums = N3) -> Round:
    round_ = make_round(*operations, quorums=quorums)
    assert promised(round_, *[promise(committed=3)] * max(quorums.q1, round_.operations[0].min_replies)) is PROPOSE
    return round_


# -- Promises


@pytest.mark.parametrize("quorums", [N3, N4, N5, Quorums(5, 3, 3), Quorums(1, 1, 1)])
def test_a_round_proposes_with_q1_promises_and_not_before(quorums: Quorums) -> None:
    """R15."""
    round_ = make_round(quorums=quorums)
    for replica in range(quorums.q1 - 1):
        assert round_.on_promise(replica, NOTHING, MS) is WAIT
        assert not round_.sent
    assert round_.on_promise(quorums.q1 - 1, NOTHING, MS) is PROPOSE
    assert round_.sent
    assert round_.record.version == version(9)
    assert round_.base_version == NO_VERSION, "the round ran a prepare (R10)"


def test_duplicate_promises_and_promises_from_non_members_do_not_count() -> None:
    """R28."""
    round_ = make_round()
    for replica in (0, 0, 3, 60):
        assert round_.on_promise(replica, NOTHING, MS) is WAIT
    assert list(round_.promises) == [0]


def test_a_promise_after_the_proposal_changes_nothing() -> None:
    """R18: two different records are never sent with one ballot."""
    round_ = proposing()
    before = round_.record
    assert round_.on_promise(2, promise(accepted=8), MS) is WAIT
    assert round_.record == before


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_the_base_is_the_record_with_the_greatest_ballot_in_any_reply_order(order: tuple[int, ...]) -> None:
    """R15."""
    states = [promise(committed=3), promise(accepted=5, value=b"five"), promise(accepted=4)]
    round_ = make_round(operation(), quorums=Quorums(3, 3, 2))
    assert promised(round_, *[states[index] for index in order]) is PROPOSE
    assert round_.record == record(5, b"five")


def test_the_base_is_selected_by_ballot_and_not_by_version() -> None:
    """R15, M4a: an identity round gives an old version a high ballot, while an abandoned proposal has a greater
    version.
    """
    carried = promise(committed=3)._replace(committed_ballot=ballot(7))
    round_ = make_round(operation())
    assert promised(round_, promise(accepted=6, value=b"dead"), carried) is ANSWERED
    assert round_.results[0].body == record(3).body


def test_an_accepted_record_below_the_committed_ballot_is_ignored() -> None:
    """R15."""
    state = promise(accepted=4, value=b"dead")._replace(committed_ballot=ballot(6), committed=record(6))
    assert state.greatest == (ballot(6), record(6))
    assert promise(accepted=6, committed=4).greatest == (ballot(6), record(6))
    assert NOTHING.greatest == (b"", NO_RECORD)


# -- Overlay (R15)


def test_an_applicable_entry_is_folded_and_needs_an_accept() -> None:
    """R15, R20, M8d."""
    round_ = make_round(operation())
    assert promised(round_, promise(committed=3), promise(committed=3, overlay=entry(3, 1, b"e"))) is PROPOSE
    assert round_.record.content == b"\x00e"
    assert round_.record.version == Version(ballot(3) + eventual(3, 1)[28:])


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_the_latest_of_several_applicable_entries_is_folded(order: tuple[int, ...]) -> None:
    """R15: last write wins."""
    states = [promise(committed=3, overlay=entry(3, at)) for at in (1, 7, 4)]
    round_ = make_round(operation(), quorums=Quorums(3, 3, 2))
    assert promised(round_, *[states[index] for index in order]) is PROPOSE
    assert round_.record.version[28:] == eventual(3, 7)[28:]


@pytest.mark.parametrize("late", [entry(2, 99), entry(0, 99)])
def test_an_entry_that_had_not_seen_the_base_is_superseded(late: Entry) -> None:
    """R15, C4: its timestamp does not matter."""
    round_ = make_round(operation())
    assert promised(round_, promise(committed=3, overlay=late), promise(committed=3)) is ANSWERED
    assert round_.results[0].body == record(3).body


@pytest.mark.reaches("promise-has-newer-entry")
def test_an_entry_based_on_a_missed_change_proves_the_round_stale() -> None:
    """R15: the proposer retries above that change's ballot."""
    round_ = make_round(operation(put()), number=2)
    assert promised(round_, promise(committed=1), promise(overlay=entry(5, 1))) is RETRY
    assert round_.seen == ballot(5)
    assert not round_.sent
    round_.clear_if_refused(0b111)
    assert not round_.operations[0].was_proposed


def test_an_applicable_entry_does_not_hide_one_that_proves_the_round_stale() -> None:
    round_ = make_round(operation())
    states = promise(committed=3, overlay=entry(3, 1)), promise(committed=3, overlay=entry(15, 1))
    assert promised(round_, *states) is RETRY


@pytest.mark.parametrize("base", [NOTHING, promise(committed=3)])
def test_an_entry_based_on_a_purged_change_below_the_round_is_folded(base: ReplicaState) -> None:
    """R15: a change chosen below the round's ballot is in the base's history, so it must have been purged."""
    round_ = make_round(operation(), number=6)
    assert promised(round_, base, base._replace(overlay=entry(5, 1, b"e"))) is PROPOSE
    assert round_.record.content == b"\x00e"
    assert round_.record.version == eventual(5, 1), "other copies of the entry would outrank the fold"


def test_an_absent_flagged_entry_applies_to_no_record_and_to_a_settled_tombstone() -> None:
    """R15, R38."""
    over_nothing, over_settled, over_unsettled = (
        make_round(operation()),
        make_round(operation()),
        make_round(operation()),
    )
    tombstone = promise(committed=3, value=b"")
    assert promised(over_nothing, NOTHING, promise(overlay=entry(0, 1))) is PROPOSE
    assert over_nothing.record.version == eventual(0, 1)
    settled = promise(committed=3, value=b"", settled=True)
    assert promised(over_settled, settled, tombstone._replace(overlay=entry(0, 1))) is PROPOSE
    assert over_settled.record.content == b"\x00e"
    assert promised(over_unsettled, tombstone, tombstone._replace(overlay=entry(0, 1))) is ANSWERED


def test_a_settled_flag_at_another_ballot_does_not_make_the_base_absent() -> None:
    settled = promise(committed=3, value=b"", settled=True)
    round_ = make_round(operation())
    assert promised(round_, settled, promise(accepted=5)._replace(overlay=entry(0, 1))) is PROPOSE
    assert round_.record == record(5)


# -- Skipping the accept phase (R17)


EVIDENCE = [
    (N3, [promise(accepted=3), promise(accepted=3)], ANSWERED),
    (N3, [promise(accepted=3), promise(committed=3)], ANSWERED),
    (N3, [promise(committed=3), NOTHING], ANSWERED),
    (N3, [promise(accepted=3), NOTHING], PROPOSE),
    (N3, [promise(accepted=5), promise(committed=3)], PROPOSE),
    (N3, [promise(5, 3), promise(5, 3)], ANSWERED),
    (N3, [promise(5, 3), promise(committed=3)], PROPOSE),
    (N3, [NOTHING, NOTHING], ANSWERED),
    (N4, [promise(accepted=3), promise(accepted=3)], PROPOSE),
    (N4, [promise(committed=3), NOTHING], ANSWERED),
    (N4, [promise(committed=3), promise(accepted=3)], ANSWERED),
    (N4, [promise(accepted=5), promise(committed=3)], PROPOSE),
    (N4, [NOTHING, NOTHING], ANSWERED),
    (N5, [promise(accepted=3), promise(accepted=3)], PROPOSE),
    (N5, [promise(committed=3), NOTHING], ANSWERED),
    (N5, [NOTHING, NOTHING], ANSWERED),
    (Quorums(4, 3, 2), [promise(accepted=3), promise(accepted=3), NOTHING], ANSWERED),
    (Quorums(4, 3, 2), [promise(accepted=3), NOTHING, NOTHING], PROPOSE),
    (Quorums(4, 3, 2), [NOTHING, NOTHING, NOTHING], ANSWERED),
    (Quorums(5, 3, 3), [promise(accepted=3), promise(accepted=3), NOTHING], PROPOSE),
    (Quorums(5, 3, 3), [promise(accepted=3), promise(committed=3), promise(accepted=3)], ANSWERED),
    (Quorums(5, 4, 2), [promise(committed=3), NOTHING, NOTHING, NOTHING], ANSWERED),
]


@pytest.mark.parametrize(("quorums", "promises", "expected"), EVIDENCE)
@pytest.mark.parametrize("work", [operation(), operation(cas(version(1)))])
def test_a_no_op_skips_the_accept_only_if_the_promises_prove_the_base_chosen(
    quorums: Quorums, promises: list[ReplicaState], expected: Next, work: Operation
) -> None:
    """R17, C8: Q2 promises report the base, or one reports it committed and it is the greatest of max(Q1, N-Q2+1)."""
    for order in permutations(promises):
        round_ = make_round(Operation(work.steps, work.series, 1, 1, 0, MS, MS + 5000), quorums=quorums)
        assert promised(round_, *order) is expected
        assert round_.results[0].kind == (CONFLICT if work.steps else VALUE)
        assert round_.sent is bool(round_.record.body) is round_.operations[0].may_be_chosen is (expected is PROPOSE)


def test_the_dedup_table_of_an_absent_key_is_kept_in_a_neutral_tombstone() -> None:
    """R7, R23: a rejected retry changes nothing, so an eventual write based on the absent key still applies."""
    round_ = make_round(operation(cas(version(1)), attempt=2))
    assert promised(round_, NOTHING, NOTHING) is PROPOSE
    assert round_.record.is_tombstone
    assert round_.record.version == ABSENT_VERSION
    later = make_round(operation(), number=9)
    carrier = ReplicaState(ballot(5), round_.record, NO_BALLOT, NO_RECORD, NO_ENTRY, False, NO_BALLOT)
    assert promised(later, carrier, carrier._replace(overlay=entry(0, 1))) is PROPOSE
    assert later.record.content == b"\x00e"


# -- Acknowledgements (R16)


@pytest.mark.parametrize("quorums", [N3, N4, N5, Quorums(4, 3, 2)])
def test_a_round_is_chosen_by_q2_acknowledgements_and_not_before(quorums: Quorums) -> None:
    round_ = proposing(quorums=quorums)
    for replica in range(quorums.q2 - 1):
        assert round_.on_accepted(replica, NO_ENTRY) is WAIT
    assert round_.on_accepted(quorums.n - 1, NO_ENTRY) is CHOSEN


def test_duplicate_and_foreign_acknowledgements_do_not_count() -> None:
    """R28."""
    round_ = proposing()
    for replica in (1, 1, 3, 17):
        assert round_.on_accepted(replica, NO_ENTRY) is WAIT


def test_an_acknowledgement_before_the_proposal_is_ignored() -> None:
    round_ = make_round()
    assert round_.on_accepted(0, NO_ENTRY) is WAIT
    assert round_.tally.yes == 0


def test_an_acknowledgement_after_a_rejection_by_the_same_replica_does_not_count() -> None:
    round_ = proposing()
    round_.on_nack(0, ballot(12))
    assert round_.on_accepted(0, NO_ENTRY) is WAIT
    assert round_.on_accepted(1, NO_ENTRY) is WAIT
    assert round_.on_accepted(2, NO_ENTRY) is CHOSEN


def test_min_replies_can_raise_the_accept_quorum_but_not_lower_it() -> None:
    """R27."""
    more, fewer = operation(put()), operation(put())
    more.min_replies, fewer.min_replies = 3, 1
    round_ = proposing(more)
    assert [round_.on_accepted(replica, NO_ENTRY) for replica in range(3)] == [WAIT, WAIT, CHOSEN]
    round_ = proposing(fewer)
    assert [round_.on_accepted(replica, NO_ENTRY) for replica in range(2)] == [WAIT, CHOSEN]


# -- Rejections (R18)


def test_nacks_end_the_round_once_q1_is_impossible_and_record_the_greatest_ballot() -> None:
    """R9, R18."""
    round_ = make_round()
    assert round_.on_nack(0, ballot(20)) is WAIT
    assert round_.on_nack(1, ballot(15)) is RETRY
    assert round_.seen == ballot(20), "the maximum, not the latest"


def test_rejected_accepts_end_the_round_once_q2_is_impossible() -> None:
    round_ = proposing(quorums=N4)
    assert round_.on_nack(0, ballot(20)) is WAIT
    assert round_.on_refused(1) is RETRY


def test_a_lost_connection_counts_as_a_no_vote() -> None:
    round_ = make_round()
    assert round_.on_lost(0) is WAIT
    assert round_.on_lost(0) is WAIT
    assert round_.on_lost(5) is WAIT
    assert round_.on_lost(2) is RETRY


def test_a_lost_connection_does_not_undo_an_acknowledgement() -> None:
    round_ = proposing()
    round_.on_accepted(0, NO_ENTRY)
    assert round_.on_lost(0) is WAIT
    assert round_.on_accepted(1, NO_ENTRY) is CHOSEN


# -- Operations in doubt (R21)


def test_a_proposed_operation_is_in_doubt_and_no_longer_a_first_try() -> None:
    work = operation(put())
    proposing(work)
    assert work.may_be_chosen
    assert work.was_proposed
    assert not work.is_first_try


def test_doubt_is_cleared_only_if_every_acceptor_reached_rejected_the_record() -> None:
    """R21: a missing reply is not a rejection."""
    work = operation(put())
    round_ = proposing(work)
    round_.on_nack(0, ballot(20))
    round_.on_refused(1)
    round_.clear_if_refused(0b111)
    assert work.may_be_chosen
    round_.clear_if_refused(-1)
    assert work.may_be_chosen
    round_.clear_if_refused(0b011)
    assert not work.may_be_chosen
    assert work.was_proposed


@pytest.mark.parametrize("reached", [0b001, 0b111])
def test_a_lost_connection_is_not_a_rejection(reached: int) -> None:
    work = operation(put())
    round_ = proposing(work)
    round_.on_lost(0)
    round_.on_nack(1, ballot(20))
    round_.clear_if_refused(reached)
    assert work.may_be_chosen


def test_an_accept_that_reached_no_acceptor_leaves_no_doubt() -> None:
    work = operation(put())
    proposing(work).clear_if_refused(0)
    assert not work.may_be_chosen


def test_a_rejected_prepare_does_not_count_as_a_rejected_accept() -> None:
    """A nack in phase 1 does not show what the acceptor did with the Accept."""
    work = operation(put())
    round_ = make_round(work)
    round_.on_nack(2, ballot(4))
    assert promised(round_, promise(committed=3), promise(committed=3)) is PROPOSE
    round_.clear_if_refused(0b100)
    assert work.may_be_chosen


def test_a_round_does_not_clear_the_doubt_of_an_earlier_one() -> None:
    """R21: *every* attempt must have been rejected."""
    work = operation(put())
    proposing(work)
    again = proposing(work)
    for replica in range(3):
        again.on_nack(replica, ballot(20))
    again.clear_if_refused(0b111)
    assert work.may_be_chosen


# -- Cached promises (R19)


def cached(number: int = 9, overlay: Entry = NO_ENTRY) -> CachedPromise:
    return CachedPromise(ballot(number), ballot(3), overlay)


def test_a_chosen_round_caches_exactly_the_ballot_that_its_acceptors_promised() -> None:
    """R19."""
    round_ = proposing()
    round_.on_accepted(0, entry(9, 2))
    round_.on_accepted(1, entry(9, 1))
    left = round_.cached_promise()
    assert left == CachedPromise(ballot(10), ballot(9), entry(9, 2)), "the latest entry in the acknowledgements"


def test_a_cached_promise_starts_in_phase_2_and_sends_the_version_of_its_base() -> None:
    """R10, R19."""
    round_ = make_round(operation(put()))
    assert round_.begin_cached(cached(), record(3), NO_ENTRY, MS) is PROPOSE
    assert round_.base_version == version(3)
    assert round_.record.version == version(9)
    round_.invariants()


def test_a_cached_promise_is_used_at_its_own_ballot_only() -> None:
    """R19: skipping to a greater ballot than `next` would lose an update."""
    with pytest.raises(AssertionError):
        make_round(operation()).begin_cached(cached(8), record(3), NO_ENTRY, MS)


@pytest.mark.parametrize(
    ("local", "acks", "folded"),
    [
        (entry(3, 5), NO_ENTRY, 5),
        (NO_ENTRY, entry(3, 5), 5),
        (entry(3, 5), entry(3, 6), 6),
        (entry(3, 6), entry(3, 5), 6),
        (entry(3, 6), entry(2, 99), 6),
    ],
)
def test_a_cached_round_folds_entries_from_the_local_replica_and_the_acks(
    local: Entry, acks: Entry, folded: int
) -> None:
    """R19: an acknowledgement also promises `next`, so it carries the overlay entry like a promise."""
    round_ = make_round(operation())
    assert round_.begin_cached(cached(overlay=acks), record(3), local, MS) is PROPOSE
    assert round_.base_version == eventual(3, folded)
    assert round_.record.version[28:] == eventual(3, folded)[28:]


@pytest.mark.parametrize("late", [entry(2, 99), entry(0, 99)])
def test_a_cached_round_ignores_entries_that_had_not_seen_its_base(late: Entry) -> None:
    round_ = make_round(operation())
    assert round_.begin_cached(cached(overlay=late), record(3), late, MS) is PROPOSE
    assert round_.record == record(3)


@pytest.mark.parametrize(
    ("local", "acks"), [(entry(5, 1), NO_ENTRY), (NO_ENTRY, entry(5, 1)), (entry(3, 1), entry(5, 1))]
)
@pytest.mark.reaches("cached-promise-behind-entry")
def test_a_cached_promise_is_not_used_if_an_entry_is_based_on_a_later_change(local: Entry, acks: Entry) -> None:
    """R15, R19."""
    round_ = make_round(operation(put()))
    assert round_.begin_cached(cached(overlay=acks), record(3), local, MS) is RETRY
    assert not round_.sent
    assert not round_.operations[0].was_proposed


@pytest.mark.parametrize(
    ("base", "local"),
    [(record(3, expires_at_ms=MS + 1000), NO_ENTRY), (record(3), entry(3, 1, expires_at_ms=MS + 1000))],
    ids=("record", "entry"),
)
def test_a_cached_promise_is_used_only_until_the_value_expires(base: Record, local: Entry) -> None:
    """R19, R63: from then on, the cached ballot's time is too old to apply the expiry."""
    assert make_round(operation(put())).begin_cached(cached(), base, local, MS + 999) is PROPOSE
    round_ = make_round(operation(put()))
    assert round_.begin_cached(cached(), base, local, MS + 1000) is RETRY
    assert not round_.sent


def test_a_cached_round_always_needs_an_accept() -> None:
    """R19, M6d: even a conflict is never reported from the cache alone."""
    round_ = make_round(operation(create()))
    assert round_.begin_cached(cached(), record(3), NO_ENTRY, MS) is PROPOSE
    assert round_.results[0].kind == CONFLICT
    assert round_.record == record(3)
