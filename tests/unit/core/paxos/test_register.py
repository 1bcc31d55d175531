"""R6-R13, R29, R30: how an acceptor handles each message, and which state it makes visible."""

from __future__ import annotations

import pytest
from unit.core.builders import MS, ballot, entry, eventual, key_state, record, register, version

from kvclient.wire.values import NO_BALLOT, NO_VERSION
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_ENTRY, NO_RECORD, Entry, KeyState, Record
from kvnode.core.model.version import ballot_make
from kvnode.core.paxos.register import (
    Digest,
    InvariantViolation,
    Register,
    Verdict,
    digests_agree,
    make_digest,
    visible_body,
)

OFFSET_MS = 500


def prepare(acceptor: Register, number: int) -> Verdict:
    verdict = acceptor.prepare(ballot(number), MS, OFFSET_MS)
    acceptor.invariants()
    return verdict


def accept(
    acceptor: Register, number: int, value: bytes = b"v", base: bytes = NO_VERSION, next_ballot: int = 0
) -> Verdict:
    verdict = acceptor.accept(ballot(number), record(number, value), base, ballot(next_ballot or number + 1))  # type: ignore[arg-type]
    acceptor.invariants()
    return verdict


def commit(acceptor: Register, number: int, *, with_record: bool = False) -> Verdict:
    verdict = acceptor.commit(ballot(number), record(number) if with_record else NO_RECORD)
    acceptor.invariants()
    return verdict


def put(acceptor: Register) -> KeyState:
    """Start a row write as a replica does, and return the state to pass to `on_durable` later."""
    acceptor.pins += 1
    return acceptor.latest


# -- Prepare (R9)


def test_a_prepare_above_the_promise_is_promised() -> None:
    acceptor = register(promised=3)
    assert prepare(acceptor, 4) is Verdict.DONE
    assert acceptor.promise == ballot(4)
    assert acceptor.latest == EMPTY_KEY_STATE, "a promise below the ceiling needs no row (R11)"


@pytest.mark.parametrize("number", [3, 2])
def test_a_prepare_at_or_below_the_promise_is_rejected(number: int) -> None:
    """R9, M5: the ballot must be strictly greater, because two rounds must not share a promise."""
    acceptor = register(promised=3)
    assert prepare(acceptor, number) is Verdict.NACK
    assert acceptor.promise == ballot(3)


@pytest.mark.parametrize(
    "state",
    [
        key_state(accepted=5),
        key_state(committed=5),
        key_state(5, 4),
        key_state(accepted=0, committed=5, overlay=entry(5, 1)),
    ],
)
def test_a_prepare_at_or_below_the_accepted_or_committed_ballot_is_rejected(state: KeyState) -> None:
    """R6: both ballots are part of the effective promise."""
    acceptor = register(state)
    assert acceptor.promise == ballot(5)
    assert prepare(acceptor, 5) is Verdict.NACK
    assert prepare(acceptor, 4) is Verdict.NACK
    assert prepare(acceptor, 6) is Verdict.DONE


def test_the_floor_does_not_apply_to_an_existing_key() -> None:
    """R36: it applies only to absent keys."""
    assert prepare(register(key_state(committed=2), floor=5), 3) is Verdict.DONE
    assert accept(register(key_state(committed=2), floor=5), 3) is Verdict.DONE
    assert commit(register(key_state(accepted=4), floor=5), 4) is Verdict.DONE


@pytest.mark.reaches("prepare-skewed")
def test_a_prepare_from_a_clock_too_far_ahead_is_rejected_and_changes_nothing() -> None:
    """R5: this bounds how far a wrong clock can raise the promise."""
    acceptor = register(promised=3)
    assert acceptor.prepare(ballot_make((MS + OFFSET_MS + 1) << 16, 1, 1, 1), MS, OFFSET_MS) is Verdict.SKEW
    assert acceptor.promise == ballot(3)
    assert acceptor.prepare(ballot_make((MS + OFFSET_MS) << 16, 1, 1, 1), MS, OFFSET_MS) is Verdict.DONE


def test_a_prepare_one_counter_step_above_the_promise_passes_the_skew_check() -> None:
    """R5: otherwise a node with a correct clock could never write a key that has a far-future promise."""
    far = (MS + 10**6) << 16
    acceptor = Register(EMPTY_KEY_STATE, ballot_make(far, 1, 1, 1))
    assert acceptor.prepare(ballot_make(far + 2, 1, 1, 2), MS, OFFSET_MS) is Verdict.SKEW
    assert acceptor.prepare(ballot_make(far + 1, 1, 1, 2), MS, OFFSET_MS) is Verdict.DONE
    assert acceptor.prepare(ballot_make(far + 1, 1, 1, 3), MS, OFFSET_MS) is Verdict.DONE


def test_a_stale_prepare_from_a_clock_ahead_is_a_nack_and_not_a_skew() -> None:
    far = (MS + 10**6) << 16
    acceptor = Register(EMPTY_KEY_STATE, ballot_make(far, 2, 1, 1))
    assert acceptor.prepare(ballot_make(far, 1, 1, 1), MS, OFFSET_MS) is Verdict.NACK


def test_accepts_and_commits_are_not_rejected_for_their_ballot_time() -> None:
    """R5."""
    acceptor = register()
    far = ballot(9, ms=MS + 10**6)
    assert acceptor.accept(far, record(9), NO_VERSION, ballot(10, ms=MS + 10**6)) is Verdict.DONE
    assert acceptor.commit(far, NO_RECORD) is Verdict.DONE


# -- Accept (R10)


def test_an_accept_at_the_promise_is_accepted_and_promises_the_next_ballot() -> None:
    """R10, R19."""
    acceptor = register(promised=3)
    assert accept(acceptor, 3, next_ballot=8) is Verdict.DONE
    assert acceptor.latest == KeyState(ballot(8), ballot(3), record(3), NO_BALLOT, NO_RECORD, NO_ENTRY, False)
    assert acceptor.promise == ballot(8)
    assert prepare(acceptor, 8) is Verdict.NACK
    assert accept(acceptor, 7) is Verdict.NACK
    assert accept(acceptor, 8) is Verdict.DONE


@pytest.mark.parametrize(
    "state", [register(promised=4), register(key_state(accepted=4)), register(key_state(committed=4))]
)
def test_an_accept_below_the_promise_is_rejected(state: Register) -> None:
    before = state.latest
    assert accept(state, 3) is Verdict.NACK
    assert state.latest == before


@pytest.mark.parametrize("state", [key_state(accepted=4), key_state(committed=4)])
@pytest.mark.parametrize("other", [record(4, b"other"), record(4, dedup_table=b"another dedup_table")])
def test_a_different_record_at_the_same_ballot_violates_an_invariant(state: KeyState, other: Record) -> None:
    """R10, R18: the process must stop."""
    with pytest.raises(InvariantViolation, match="two records"):
        register(state).accept(ballot(4), other, NO_VERSION, ballot(5))
    assert not issubclass(InvariantViolation, ValueError), "it must not be caught as invalid input"


@pytest.mark.parametrize("state", [key_state(accepted=4), key_state(committed=4), key_state(6, 4)])
@pytest.mark.reaches("accept-repeated")
def test_a_repeated_accept_is_acknowledged_and_changes_nothing(state: KeyState) -> None:
    """R10: this holds even below a greater promise, because the record was accepted earlier."""
    acceptor = register(state, promised=9)
    assert accept(acceptor, 4) is Verdict.REPEAT
    assert acceptor.latest == state
    assert acceptor.promise == ballot(9)


def test_an_accept_that_its_commit_has_overtaken_is_rejected() -> None:
    """R10: an acknowledgement would claim a promise of the next ballot, which this replica has not made."""
    overtaken, in_order = register(), register()
    assert accept(in_order, 4) is Verdict.DONE
    for acceptor in (overtaken, in_order):
        assert commit(acceptor, 4, with_record=True) is Verdict.DONE
    assert accept(overtaken, 4) is Verdict.NACK
    assert accept(in_order, 4) is Verdict.REPEAT


def test_an_accept_keeps_the_committed_record_and_the_overlay() -> None:
    """R30: an overlay entry is not dropped when a record is only accepted."""
    acceptor = register(key_state(committed=3, overlay=entry(3, 1)))
    assert accept(acceptor, 5) is Verdict.DONE
    assert acceptor.latest.committed_ballot == ballot(3)
    assert acceptor.latest.overlay == entry(3, 1)


def test_an_accept_replaces_an_older_accepted_record() -> None:
    """R10: this replica need not have seen the prepare, because other replicas promised."""
    acceptor = register(key_state(accepted=3))
    assert accept(acceptor, 5) is Verdict.DONE
    assert acceptor.latest.accepted == record(5)


# -- Unseen overlay entries (R10, R19)


@pytest.mark.parametrize("late", [entry(3, 1), entry(4, 1)])
@pytest.mark.reaches("accept-misses-entry")
def test_an_accept_without_a_prepare_is_rejected_if_an_entry_is_later_than_its_base(late: Entry) -> None:
    """R10: otherwise consecutive strong writes could overwrite eventual writes that all N replicas hold."""
    acceptor = register(key_state(committed=3, overlay=late))
    before, promise = acceptor.latest, acceptor.promise
    assert accept(acceptor, 5, base=version(3)) is Verdict.UNSEEN
    assert acceptor.latest == before
    assert acceptor.promise == promise


@pytest.mark.parametrize("base", [eventual(3, 1), eventual(3, 2), version(4)])
def test_an_accept_without_a_prepare_ignores_folded_and_older_entries(base: bytes) -> None:
    acceptor = register(key_state(committed=3, overlay=entry(3, 1)))
    assert accept(acceptor, 5, base=base) is Verdict.DONE


def test_an_accept_after_a_prepare_ignores_a_later_entry() -> None:
    """R10: the promises reported the entries that existed then, and later ones are superseded."""
    assert accept(register(key_state(committed=3, overlay=entry(3, 1))), 5) is Verdict.DONE


def test_a_nack_takes_precedence_over_an_unseen_entry() -> None:
    acceptor = register(key_state(committed=3, overlay=entry(3, 1)), promised=9)
    assert accept(acceptor, 5, base=version(3)) is Verdict.NACK


# -- Commit (R12)


@pytest.mark.parametrize("with_record", [False, True])
def test_a_commit_of_the_accepted_ballot_needs_no_record(with_record: bool) -> None:
    acceptor = register(key_state(accepted=4))
    assert commit(acceptor, 4, with_record=with_record) is Verdict.DONE
    assert acceptor.latest.committed == record(4)
    assert acceptor.latest.committed_ballot == ballot(4)
    assert not acceptor.latest.accepted_ballot, "a commit also drops the accepted record"


def test_a_commit_without_record_of_an_unknown_ballot_changes_nothing() -> None:
    """R12: dropping the accepted record without recording the commit would lose an acknowledged write."""
    acceptor = register(key_state(accepted=4, committed=2))
    before = acceptor.latest
    assert commit(acceptor, 5) is Verdict.UNKNOWN
    assert acceptor.latest == acceptor.durable == before


def test_a_commit_with_its_record_is_applied_by_a_replica_that_never_accepted_it() -> None:
    acceptor = register()
    assert commit(acceptor, 5, with_record=True) is Verdict.DONE
    assert acceptor.latest.committed == record(5)


def test_a_commit_drops_a_lower_accepted_record_and_keeps_a_higher_one() -> None:
    """R12, R15: a lower proposal is obsolete, and a higher one is undecided."""
    below, above = register(key_state(accepted=4)), register(key_state(accepted=6))
    commit(below, 5, with_record=True)
    commit(above, 5, with_record=True)
    assert not below.latest.accepted_ballot
    assert below.latest.accepted == NO_RECORD
    assert above.latest.accepted_ballot == ballot(6)
    assert above.latest.accepted == record(6)


@pytest.mark.parametrize("number", [5, 4, 1])
def test_a_commit_at_or_below_the_committed_ballot_changes_nothing(number: int) -> None:
    acceptor = register(key_state(committed=5))
    before = acceptor.latest
    assert commit(acceptor, number, with_record=True) is Verdict.REPEAT
    assert acceptor.latest == before


def test_a_commit_neither_checks_nor_lowers_the_promise() -> None:
    """R12."""
    acceptor = register(promised=9)
    assert commit(acceptor, 5, with_record=True) is Verdict.DONE
    assert acceptor.promise == ballot(9)


def test_a_commit_above_the_promise_raises_the_effective_promise() -> None:
    """R6."""
    acceptor = register(promised=3)
    commit(acceptor, 5, with_record=True)
    assert acceptor.promise == ballot(5)
    assert accept(acceptor, 4) is Verdict.NACK


def test_a_commit_with_a_different_record_than_was_accepted_violates_an_invariant() -> None:
    acceptor = register(key_state(accepted=4))
    with pytest.raises(InvariantViolation, match="differs from the accepted one"):
        acceptor.commit(ballot(4), record(4, b"other"))


# -- Overlay (R8, R29, R30)


def test_an_entry_is_stored_and_replaces_an_older_one() -> None:
    """R29."""
    acceptor = register()
    assert acceptor.store(entry(0, 1)) is Verdict.DONE
    assert acceptor.store(entry(0, 2)) is Verdict.DONE
    assert acceptor.latest.overlay == entry(0, 2)
    acceptor.invariants()


def test_the_same_entry_again_is_a_repeat() -> None:
    """R25: the same version identifies the same write."""
    acceptor = register(key_state(overlay=entry(0, 1)))
    assert acceptor.store(entry(0, 1)) is Verdict.REPEAT


@pytest.mark.parametrize(
    ("state", "late"),
    [
        (key_state(overlay=entry(0, 2)), entry(0, 1)),
        (key_state(committed=3, overlay=entry(3, 1)), entry(2, 9)),
        (key_state(committed=3), entry(2, 9)),
        (key_state(committed=3), entry(0, 9)),
        (key_state(committed=3, overlay=entry(4, 1)), entry(3, 9)),
    ],
)
def test_an_older_entry_or_one_with_an_older_base_is_superseded_and_not_stored(state: KeyState, late: object) -> None:
    """R29, C4: this does not depend on clocks."""
    acceptor = register(state)
    assert acceptor.store(late) is Verdict.SUPERSEDED  # type: ignore[arg-type]
    assert acceptor.latest == state


def test_an_entry_based_on_a_change_that_this_replica_missed_is_stored() -> None:
    """R7, R8: its base ballot belongs to a chosen change."""
    acceptor = register(key_state(committed=3))
    assert acceptor.store(entry(4, 1)) is Verdict.DONE
    assert visible_body(acceptor.latest) == entry(4, 1)[1:]


def test_an_entry_is_stored_beside_an_undecided_proposal_and_a_greater_promise() -> None:
    """R29: promises never cause an eventual write to be rejected."""
    acceptor = register(key_state(accepted=5, committed=3), promised=99)
    assert acceptor.store(entry(3, 1)) is Verdict.DONE
    assert acceptor.latest.accepted_ballot == ballot(5)
    assert acceptor.promise == ballot(99)


@pytest.mark.parametrize(
    ("held", "stays"), [(entry(3, 9), False), (entry(0, 9), False), (entry(5, 1), True), (entry(6, 1), True)]
)
def test_a_commit_drops_exactly_the_entries_that_it_supersedes(held: object, stays: bool) -> None:
    """R30."""
    acceptor = register(key_state(committed=3))
    acceptor.latest = acceptor.durable = acceptor.latest._replace(overlay=held)  # type: ignore[arg-type]
    acceptor.commit(ballot(5), record(5))
    acceptor.invariants()
    assert bool(acceptor.latest.overlay) is stays
    assert acceptor.latest.overlay == acceptor.durable.overlay


@pytest.mark.reaches("entry-below-record")
def test_only_an_unsettled_tombstone_supersedes_an_entry() -> None:
    """R8, R38."""
    assert register(key_state(committed=3, value=b"")).store(entry(2, 1)) is Verdict.SUPERSEDED
    acceptor = register(key_state(committed=3, value=b"", settled=True))
    for made in (entry(0, 1), entry(2, 1)):
        assert acceptor.store(made) is Verdict.DONE
        assert visible_body(acceptor.latest) == made[1:]


def test_reads_see_the_overlay_or_the_committed_record_but_never_a_proposal() -> None:
    """R8: no dirty reads."""
    assert visible_body(EMPTY_KEY_STATE) == b""
    assert visible_body(key_state(accepted=5)) == b""
    assert visible_body(key_state(accepted=5, committed=3)) == record(3).body
    assert visible_body(key_state(committed=3, overlay=entry(3, 1))) == entry(3, 1)[1:]
    assert visible_body(key_state(committed=3, overlay=entry(2, 9))) == record(3).body


# -- Visibility (R6)


def test_nothing_is_visible_before_its_row_is_durable() -> None:
    """R6."""
    acceptor = register()
    accept(acceptor, 3)
    row = put(acceptor)
    acceptor.store(entry(0, 1))
    assert acceptor.durable == EMPTY_KEY_STATE
    acceptor.on_durable(row)
    assert acceptor.durable.accepted_ballot == ballot(3)
    acceptor.invariants()


def test_only_the_durable_row_is_visible_while_later_rows_are_pending() -> None:
    acceptor = register()
    accept(acceptor, 3)
    first = put(acceptor)
    accept(acceptor, 5)
    second = put(acceptor)
    acceptor.on_durable(first)
    assert acceptor.durable.accepted_ballot == ballot(3)
    acceptor.on_durable(second)
    assert acceptor.durable.accepted_ballot == ballot(5)
    assert acceptor.pins == 0


def test_a_commit_is_visible_before_it_is_durable() -> None:
    """R6, R12."""
    acceptor = register()
    accept(acceptor, 3)
    row = put(acceptor)
    commit(acceptor, 3)
    assert acceptor.durable.committed == record(3)
    assert not acceptor.durable.accepted_ballot
    acceptor.on_durable(row)
    assert acceptor.durable == acceptor.latest
    assert acceptor.durable.committed_ballot == ballot(3)


def test_a_commit_does_not_expose_an_accept_that_is_not_durable() -> None:
    """R6: the proposal above the commit stays invisible until it is durable."""
    acceptor = register(key_state(accepted=3))
    accept(acceptor, 5)
    row = put(acceptor)
    commit(acceptor, 3, with_record=True)
    assert acceptor.durable.committed_ballot == ballot(3)
    assert not acceptor.durable.accepted_ballot
    assert acceptor.latest.accepted_ballot == ballot(5)
    acceptor.on_durable(row)
    assert acceptor.durable.accepted_ballot == ballot(5)


def test_a_row_written_before_a_commit_does_not_undo_the_commit() -> None:
    """R6: rows become durable in order, and commits can arrive in between."""
    acceptor = register()
    accept(acceptor, 3)
    first = put(acceptor)
    acceptor.store(entry(0, 1))
    second = put(acceptor)
    commit(acceptor, 3)
    acceptor.on_durable(first)
    assert acceptor.durable.committed_ballot == ballot(3)
    assert not acceptor.durable.accepted_ballot
    assert not acceptor.durable.overlay
    acceptor.on_durable(second)
    assert acceptor.durable == acceptor.latest
    assert not acceptor.latest.overlay, "the entry had not seen the record (R30)"


def test_a_durable_row_keeps_its_accept_above_a_later_commit() -> None:
    acceptor = register()
    accept(acceptor, 5)
    first = put(acceptor)
    accept(acceptor, 7)
    second = put(acceptor)
    commit(acceptor, 3, with_record=True)
    acceptor.on_durable(first)
    assert acceptor.durable.accepted_ballot == ballot(5)
    assert acceptor.durable.committed_ballot == ballot(3)
    acceptor.on_durable(second)
    assert acceptor.durable == acceptor.latest


def test_a_change_of_the_visible_state_clears_the_cached_digest() -> None:
    acceptor = register()
    accept(acceptor, 3)
    row = put(acceptor)
    acceptor.digest = b"cached"
    acceptor.on_durable(row)
    assert acceptor.digest == b""
    acceptor.digest = b"cached"
    commit(acceptor, 3)
    assert acceptor.digest == b""


def test_a_loaded_row_is_visible_and_keeps_its_promise() -> None:
    acceptor = register(key_state(accepted=3)._replace(promised=ballot(8)))
    assert acceptor.durable == acceptor.latest
    assert acceptor.promise == ballot(8)
    assert register(key_state(committed=2), promised=9).promise == ballot(9)


# -- Invariants


@pytest.mark.parametrize(
    "broken",
    [
        key_state(accepted=3, committed=3),
        key_state(accepted=2, committed=3),
        key_state(accepted=3)._replace(accepted=NO_RECORD),
        key_state(committed=3)._replace(committed=NO_RECORD),
        key_state(committed=3)._replace(committed_ballot=NO_BALLOT),
        key_state(committed=3, overlay=entry(2, 1)),
    ],
)
def test_an_unreachable_state_violates_an_invariant(broken: KeyState) -> None:
    with pytest.raises(InvariantViolation):
        Register(broken, NO_BALLOT).invariants()


def test_a_lowered_promise_or_a_visible_but_missing_commit_violates_an_invariant() -> None:
    acceptor = register(key_state(accepted=3))
    acceptor.promised = ballot(2)
    with pytest.raises(InvariantViolation, match="promise decreased"):
        acceptor.invariants()
    acceptor = register()
    acceptor.durable = key_state(committed=3)
    with pytest.raises(InvariantViolation, match="a commit is visible"):
        acceptor.invariants()


# -- Digests (R20)

STATES = [
    EMPTY_KEY_STATE,
    key_state(accepted=3),
    key_state(committed=3),
    key_state(5, 3),
    key_state(committed=3, overlay=entry(3, 1)),
    key_state(5, 3, overlay=entry(3, 1)),
    key_state(overlay=entry(0, 1)),
    key_state(committed=3, value=b"", settled=True),
    key_state(committed=3, value=b"", settled=True, overlay=entry(0, 1)),
]


@pytest.mark.parametrize("flags", [128, 128 | 16])
def test_a_digest_with_an_intent_but_no_record_is_rejected(flags: int) -> None:
    with pytest.raises(ValueError, match="flags"):
        Digest(bytes([flags]) + bytes(2 * 72 + 44 + 28 if flags == 255 else 0))


@pytest.mark.parametrize("other", STATES)
def test_digests_agree_only_on_a_local_commit_and_the_same_greatest_ballot(other: KeyState) -> None:
    """R20."""
    local = make_digest(key_state(committed=3), NO_BALLOT)
    agrees = other in (key_state(accepted=3), key_state(committed=3))
    assert digests_agree(local, make_digest(other, NO_BALLOT)) is agrees
    assert not digests_agree(make_digest(other, NO_BALLOT), make_digest(key_state(committed=4), NO_BALLOT))


@pytest.mark.reaches("accept-skewed")
def test_an_accept_whose_next_ballot_is_beyond_the_horizon_changes_nothing() -> None:
    """R5."""
    acceptor, horizon = register(), ballot(0, ms=MS + 500)[:8]
    assert acceptor.accept(ballot(1), record(1), b"", ballot(2, ms=MS + 3_600_000), horizon) is Verdict.SKEW
    assert (acceptor.is_absent, acceptor.promise) == (True, b"")
