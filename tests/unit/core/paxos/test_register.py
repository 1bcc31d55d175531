"""R6-R13, R29, R30: how an acceptor handles each message, and which state it makes visible."""

from __future__ import annotations

import pytest
from unit.core.builders import MS, ballot, entry, eventual, image, record, register, version

from kvclient.wire.values import NO_BALLOT, NO_VERSION
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_ENTRY, NO_RECORD, Entry, KeyState, Record
from kvnode.core.model.version import ballot_make
from kvnode.core.paxos.register import (
    InvariantViolation,
    Register,
    Verdict,
    digest_parse,
    digests_agree,
    make_digest,
    visible_body,
)

OFFSET_MS = 500


def prepare(made: Register, number: int) -> Verdict:
    verdict = made.prepare(ballot(number), MS, OFFSET_MS)
    made.invariants()
    return verdict


def accept(made: Register, number: int, value: bytes = b"v", base: bytes = NO_VERSION, next_ballot: int = 0) -> Verdict:
    verdict = made.accept(ballot(number), record(number, value), base, ballot(next_ballot or number + 1))  # type: ignore[arg-type]
    made.invariants()
    return verdict


def commit(made: Register, number: int, *, with_record: bool = False) -> Verdict:
    verdict = made.commit(ballot(number), record(number) if with_record else NO_RECORD)
    made.invariants()
    return verdict


def put(made: Register) -> KeyState:
    """Start a row write as a replica does, and return the state to pass to `on_durable` later."""
    made.pins += 1
    return made.latest


# -- Prepare (R9)


def test_a_prepare_above_the_promise_is_promised() -> None:
    made = register(promised=3)
    assert prepare(made, 4) is Verdict.DONE
    assert made.promise == ballot(4)
    assert made.latest == EMPTY_KEY_STATE, "a promise below the ceiling needs no row (R11)"


@pytest.mark.parametrize("number", [3, 2])
def test_a_prepare_at_or_below_the_promise_is_rejected(number: int) -> None:
    """R9, M5: the ballot must be strictly greater, because two rounds must not share a promise."""
    made = register(promised=3)
    assert prepare(made, number) is Verdict.NACK
    assert made.promise == ballot(3)


@pytest.mark.parametrize(
    "state", [image(accepted=5), image(committed=5), image(5, 4), image(accepted=0, committed=5, overlay=entry(5, 1))]
)
def test_a_prepare_at_or_below_the_accepted_or_committed_ballot_is_rejected(state: KeyState) -> None:
    """R6: both ballots are part of the effective promise."""
    made = register(state)
    assert made.promise == ballot(5)
    assert prepare(made, 5) is Verdict.NACK
    assert prepare(made, 4) is Verdict.NACK
    assert prepare(made, 6) is Verdict.DONE


def test_the_floor_does_not_apply_to_an_existing_key() -> None:
    """R36: it applies only to absent keys."""
    assert prepare(register(image(committed=2), floor=5), 3) is Verdict.DONE
    assert accept(register(image(committed=2), floor=5), 3) is Verdict.DONE
    assert commit(register(image(accepted=4), floor=5), 4) is Verdict.DONE


def test_a_prepare_from_a_clock_too_far_ahead_is_rejected_and_changes_nothing() -> None:
    """R5: this bounds how far a wrong clock can raise the promise."""
    made = register(promised=3)
    assert made.prepare(ballot_make((MS + OFFSET_MS + 1) << 16, 1, 1, 1), MS, OFFSET_MS) is Verdict.SKEW
    assert made.promise == ballot(3)
    assert made.prepare(ballot_make((MS + OFFSET_MS) << 16, 1, 1, 1), MS, OFFSET_MS) is Verdict.DONE


def test_a_prepare_one_counter_step_above_the_promise_passes_the_skew_check() -> None:
    """R5: otherwise a node with a correct clock could never write a key that has a far-future promise."""
    far = (MS + 10**6) << 16
    made = Register(EMPTY_KEY_STATE, ballot_make(far, 1, 1, 1))
    assert made.prepare(ballot_make(far + 2, 1, 1, 2), MS, OFFSET_MS) is Verdict.SKEW
    assert made.prepare(ballot_make(far + 1, 1, 1, 2), MS, OFFSET_MS) is Verdict.DONE
    assert made.prepare(ballot_make(far + 1, 1, 1, 3), MS, OFFSET_MS) is Verdict.DONE


def test_a_stale_prepare_from_a_clock_ahead_is_a_nack_and_not_a_skew() -> None:
    far = (MS + 10**6) << 16
    made = Register(EMPTY_KEY_STATE, ballot_make(far, 2, 1, 1))
    assert made.prepare(ballot_make(far, 1, 1, 1), MS, OFFSET_MS) is Verdict.NACK


def test_accepts_and_commits_are_not_rejected_for_their_ballot_time() -> None:
    """R5."""
    made = register()
    far = ballot(9, ms=MS + 10**6)
    assert made.accept(far, record(9), NO_VERSION, ballot(10, ms=MS + 10**6)) is Verdict.DONE
    assert made.commit(far, NO_RECORD) is Verdict.DONE


# -- Accept (R10)


def test_an_accept_at_the_promise_is_accepted_and_promises_the_next_ballot() -> None:
    """R10, R19."""
    made = register(promised=3)
    assert accept(made, 3, next_ballot=8) is Verdict.DONE
    assert made.latest == KeyState(ballot(8), ballot(3), record(3), NO_BALLOT, NO_RECORD, NO_ENTRY, False)
    assert made.promise == ballot(8)
    assert prepare(made, 8) is Verdict.NACK
    assert accept(made, 7) is Verdict.NACK
    assert accept(made, 8) is Verdict.DONE


@pytest.mark.parametrize("state", [register(promised=4), register(image(accepted=4)), register(image(committed=4))])
def test_an_accept_below_the_promise_is_rejected(state: Register) -> None:
    before = state.latest
    assert accept(state, 3) is Verdict.NACK
    assert state.latest == before


@pytest.mark.parametrize("state", [image(accepted=4), image(committed=4)])
@pytest.mark.parametrize("other", [record(4, b"other"), record(4, window=b"another window")])
def test_a_different_record_at_the_same_ballot_violates_an_invariant(state: KeyState, other: Record) -> None:
    """R10, R18: the process must stop."""
    with pytest.raises(InvariantViolation, match="two records"):
        register(state).accept(ballot(4), other, NO_VERSION, ballot(5))
    assert not issubclass(InvariantViolation, ValueError), "nothing may catch it as bad input"


@pytest.mark.parametrize("state", [image(accepted=4), image(committed=4), image(6, 4)])
def test_a_repeated_accept_is_acknowledged_and_changes_nothing(state: KeyState) -> None:
    """R10: this holds even below a greater promise, because the record was accepted earlier."""
    made = register(state, promised=9)
    assert accept(made, 4) is Verdict.REPEAT
    assert made.latest == state
    assert made.promise == ballot(9)


def test_an_accept_keeps_the_committed_record_and_the_overlay() -> None:
    """R30: an overlay entry is not dropped when a record is only accepted."""
    made = register(image(committed=3, overlay=entry(3, 1)))
    assert accept(made, 5) is Verdict.DONE
    assert made.latest.committed_ballot == ballot(3)
    assert made.latest.overlay == entry(3, 1)


def test_an_accept_replaces_an_older_accepted_record() -> None:
    """R10: this replica need not have seen the prepare, because other replicas promised."""
    made = register(image(accepted=3))
    assert accept(made, 5) is Verdict.DONE
    assert made.latest.accepted == record(5)


# -- Unseen overlay entries (R10, R19)


@pytest.mark.parametrize("late", [entry(3, 1), entry(4, 1)])
def test_an_accept_without_a_prepare_is_rejected_if_an_entry_is_later_than_its_base(late: Entry) -> None:
    """R10: otherwise consecutive strong writes could overwrite eventual writes that all N replicas hold."""
    made = register(image(committed=3, overlay=late))
    before, promise = made.latest, made.promise
    assert accept(made, 5, base=version(3)) is Verdict.UNSEEN
    assert made.latest == before
    assert made.promise == promise


@pytest.mark.parametrize("base", [eventual(3, 1), eventual(3, 2), version(4)])
def test_an_accept_without_a_prepare_ignores_folded_and_older_entries(base: bytes) -> None:
    made = register(image(committed=3, overlay=entry(3, 1)))
    assert accept(made, 5, base=base) is Verdict.DONE


def test_an_accept_after_a_prepare_ignores_a_later_entry() -> None:
    """R10: the promises reported the entries that existed then, and later ones are superseded."""
    assert accept(register(image(committed=3, overlay=entry(3, 1))), 5) is Verdict.DONE


def test_a_nack_takes_precedence_over_an_unseen_entry() -> None:
    made = register(image(committed=3, overlay=entry(3, 1)), promised=9)
    assert accept(made, 5, base=version(3)) is Verdict.NACK


# -- Commit (R12)


@pytest.mark.parametrize("with_record", [False, True])
def test_a_commit_of_the_accepted_ballot_needs_no_record(with_record: bool) -> None:
    made = register(image(accepted=4))
    assert commit(made, 4, with_record=with_record) is Verdict.DONE
    assert made.latest.committed == record(4)
    assert made.latest.committed_ballot == ballot(4)
    assert not made.latest.accepted_ballot, "mark and drop are one step"


def test_a_commit_without_record_of_an_unknown_ballot_changes_nothing() -> None:
    """R12: dropping the accepted record without recording the commit would lose an acknowledged write."""
    made = register(image(accepted=4, committed=2))
    before = made.latest
    assert commit(made, 5) is Verdict.UNKNOWN
    assert made.latest == made.durable == before


def test_a_commit_with_its_record_is_applied_by_a_replica_that_never_accepted_it() -> None:
    made = register()
    assert commit(made, 5, with_record=True) is Verdict.DONE
    assert made.latest.committed == record(5)


def test_a_commit_drops_a_lower_accepted_record_and_keeps_a_higher_one() -> None:
    """R12, R15: a lower proposal is obsolete, and a higher one is undecided."""
    below, above = register(image(accepted=4)), register(image(accepted=6))
    commit(below, 5, with_record=True)
    commit(above, 5, with_record=True)
    assert not below.latest.accepted_ballot
    assert below.latest.accepted == NO_RECORD
    assert above.latest.accepted_ballot == ballot(6)
    assert above.latest.accepted == record(6)


@pytest.mark.parametrize("number", [5, 4, 1])
def test_a_commit_at_or_below_the_committed_ballot_changes_nothing(number: int) -> None:
    made = register(image(committed=5))
    before = made.latest
    assert commit(made, number, with_record=True) is Verdict.REPEAT
    assert made.latest == before


def test_a_commit_neither_checks_nor_lowers_the_promise() -> None:
    """R12."""
    made = register(promised=9)
    assert commit(made, 5, with_record=True) is Verdict.DONE
    assert made.promise == ballot(9)


def test_a_commit_above_the_promise_raises_the_effective_promise() -> None:
    """R6."""
    made = register(promised=3)
    commit(made, 5, with_record=True)
    assert made.promise == ballot(5)
    assert accept(made, 4) is Verdict.NACK


def test_a_commit_with_a_different_record_than_was_accepted_violates_an_invariant() -> None:
    made = register(image(accepted=4))
    with pytest.raises(InvariantViolation, match="another record"):
        made.commit(ballot(4), record(4, b"other"))


# -- Overlay (R8, R29, R30)


def test_an_entry_is_stored_and_replaces_an_older_one() -> None:
    """R29."""
    made = register()
    assert made.store(entry(0, 1)) is Verdict.DONE
    assert made.store(entry(0, 2)) is Verdict.DONE
    assert made.latest.overlay == entry(0, 2)
    made.invariants()


def test_the_same_entry_again_is_a_repeat() -> None:
    """R25: the same version identifies the same write."""
    made = register(image(overlay=entry(0, 1)))
    assert made.store(entry(0, 1)) is Verdict.REPEAT


@pytest.mark.parametrize(
    ("state", "late"),
    [
        (image(overlay=entry(0, 2)), entry(0, 1)),
        (image(committed=3, overlay=entry(3, 1)), entry(2, 9)),
        (image(committed=3), entry(2, 9)),
        (image(committed=3), entry(0, 9)),
        (image(committed=3, overlay=entry(4, 1)), entry(3, 9)),
    ],
)
def test_an_older_entry_or_one_with_an_older_base_is_superseded_and_not_stored(state: KeyState, late: object) -> None:
    """R29, C4: this does not depend on clocks."""
    made = register(state)
    assert made.store(late) is Verdict.SUPERSEDED  # type: ignore[arg-type]
    assert made.latest == state


def test_an_entry_based_on_a_change_that_this_replica_missed_is_stored() -> None:
    """R7, R8: its base ballot belongs to a chosen change."""
    made = register(image(committed=3))
    assert made.store(entry(4, 1)) is Verdict.DONE
    assert visible_body(made.latest) == entry(4, 1)[1:]


def test_an_entry_is_stored_beside_an_undecided_proposal_and_a_greater_promise() -> None:
    """R29: promises never cause an eventual write to be rejected."""
    made = register(image(accepted=5, committed=3), promised=99)
    assert made.store(entry(3, 1)) is Verdict.DONE
    assert made.latest.accepted_ballot == ballot(5)
    assert made.promise == ballot(99)


@pytest.mark.parametrize(
    ("held", "stays"), [(entry(3, 9), False), (entry(0, 9), False), (entry(5, 1), True), (entry(6, 1), True)]
)
def test_a_commit_drops_exactly_the_entries_that_it_supersedes(held: object, stays: bool) -> None:
    """R30."""
    made = register(image(committed=3))
    made.latest = made.durable = made.latest._replace(overlay=held)  # type: ignore[arg-type]
    made.commit(ballot(5), record(5))
    made.invariants()
    assert bool(made.latest.overlay) is stays
    assert made.latest.overlay == made.durable.overlay


def test_an_entry_flagged_absent_is_stored_over_a_settled_tombstone() -> None:
    """R8."""
    made = register(image(committed=3, value=b"", settled=True))
    assert made.store(entry(2, 1)) is Verdict.SUPERSEDED
    assert made.store(entry(0, 1)) is Verdict.DONE
    assert visible_body(made.latest) == entry(0, 1)[1:]


def test_reads_see_the_overlay_or_the_committed_record_but_never_a_proposal() -> None:
    """R8: no dirty reads."""
    assert visible_body(EMPTY_KEY_STATE) == b""
    assert visible_body(image(accepted=5)) == b""
    assert visible_body(image(accepted=5, committed=3)) == record(3).body
    assert visible_body(image(committed=3, overlay=entry(3, 1))) == entry(3, 1)[1:]
    assert visible_body(image(committed=3, overlay=entry(2, 9))) == record(3).body


# -- Visibility (R6)


def test_nothing_is_visible_before_its_row_is_durable() -> None:
    """R6."""
    made = register()
    accept(made, 3)
    row = put(made)
    made.store(entry(0, 1))
    assert made.durable == EMPTY_KEY_STATE
    made.on_durable(row)
    assert made.durable.accepted_ballot == ballot(3)
    made.invariants()


def test_only_the_durable_row_is_visible_while_later_rows_are_pending() -> None:
    made = register()
    accept(made, 3)
    first = put(made)
    accept(made, 5)
    second = put(made)
    made.on_durable(first)
    assert made.durable.accepted_ballot == ballot(3)
    made.on_durable(second)
    assert made.durable.accepted_ballot == ballot(5)
    assert made.pins == 0


def test_a_commit_is_visible_before_it_is_durable() -> None:
    """R6, R12."""
    made = register()
    accept(made, 3)
    row = put(made)
    commit(made, 3)
    assert made.durable.committed == record(3)
    assert not made.durable.accepted_ballot
    made.on_durable(row)
    assert made.durable == made.latest
    assert made.durable.committed_ballot == ballot(3)


def test_a_commit_does_not_expose_an_accept_that_is_not_durable() -> None:
    """R6: the proposal above the commit stays invisible until it is durable."""
    made = register(image(accepted=3))
    accept(made, 5)
    row = put(made)
    commit(made, 3, with_record=True)
    assert made.durable.committed_ballot == ballot(3)
    assert not made.durable.accepted_ballot
    assert made.latest.accepted_ballot == ballot(5)
    made.on_durable(row)
    assert made.durable.accepted_ballot == ballot(5)


def test_a_row_written_before_a_commit_does_not_undo_the_commit() -> None:
    """R6: rows become durable in order, and commits can arrive in between."""
    made = register()
    accept(made, 3)
    first = put(made)
    made.store(entry(0, 1))
    second = put(made)
    commit(made, 3)
    made.on_durable(first)
    assert made.durable.committed_ballot == ballot(3)
    assert not made.durable.accepted_ballot
    assert not made.durable.overlay
    made.on_durable(second)
    assert made.durable == made.latest
    assert not made.latest.overlay, "the entry had not seen the record (R30)"


def test_a_durable_row_keeps_its_accept_above_a_later_commit() -> None:
    made = register()
    accept(made, 5)
    first = put(made)
    accept(made, 7)
    second = put(made)
    commit(made, 3, with_record=True)
    made.on_durable(first)
    assert made.durable.accepted_ballot == ballot(5)
    assert made.durable.committed_ballot == ballot(3)
    made.on_durable(second)
    assert made.durable == made.latest


def test_a_change_of_the_visible_state_clears_the_cached_digest() -> None:
    made = register()
    accept(made, 3)
    row = put(made)
    made.digest = b"cached"
    made.on_durable(row)
    assert made.digest == b""
    made.digest = b"cached"
    commit(made, 3)
    assert made.digest == b""


def test_a_loaded_row_is_visible_and_keeps_its_promise() -> None:
    made = register(image(accepted=3)._replace(promised=ballot(8)))
    assert made.durable == made.latest
    assert made.promise == ballot(8)
    assert register(image(committed=2), promised=9).promise == ballot(9)


# -- Invariants


@pytest.mark.parametrize(
    "broken",
    [
        image(accepted=3, committed=3),
        image(accepted=2, committed=3),
        image(accepted=3)._replace(accepted=NO_RECORD),
        image(committed=3)._replace(committed=NO_RECORD),
        image(committed=3)._replace(committed_ballot=NO_BALLOT),
        image(committed=3, overlay=entry(2, 1)),
    ],
)
def test_an_unreachable_state_violates_an_invariant(broken: KeyState) -> None:
    with pytest.raises(InvariantViolation):
        Register(broken, NO_BALLOT).invariants()


def test_a_lowered_promise_or_a_visible_but_missing_commit_violates_an_invariant() -> None:
    made = register(image(accepted=3))
    made.promised = ballot(2)
    with pytest.raises(InvariantViolation, match="promise fell"):
        made.invariants()
    made = register()
    made.durable = image(committed=3)
    with pytest.raises(InvariantViolation, match="a commit is shown"):
        made.invariants()


# -- Digests (R20)

STATES = [
    EMPTY_KEY_STATE,
    image(accepted=3),
    image(committed=3),
    image(5, 3),
    image(committed=3, overlay=entry(3, 1)),
    image(5, 3, overlay=entry(3, 1)),
    image(overlay=entry(0, 1)),
    image(committed=3, value=b"", settled=True),
    image(committed=3, value=b"", settled=True, overlay=entry(0, 1)),
]


@pytest.mark.parametrize("flags", [128, 128 | 16])
def test_a_digest_with_an_intent_but_no_record_is_rejected(flags: int) -> None:
    with pytest.raises(ValueError, match="flags"):
        digest_parse(bytes([flags]) + bytes(2 * 72 + 44 + 28 if flags == 255 else 0))


@pytest.mark.parametrize("other", STATES)
def test_digests_agree_only_on_a_local_commit_and_the_same_greatest_ballot(other: KeyState) -> None:
    """R20."""
    home = make_digest(image(committed=3), NO_BALLOT)
    agrees = other in (image(accepted=3), image(committed=3))
    assert digests_agree(home, make_digest(other, NO_BALLOT)) is agrees
    assert not digests_agree(make_digest(other, NO_BALLOT), make_digest(image(committed=4), NO_BALLOT))
