"""R35, R36: how an acceptor handles each step of a tombstone purge, and what remains of the key afterwards."""

from __future__ import annotations

import pytest
from unit.core.builders import MS, ballot, entry, key_state, record, register

from kvclient.wire.values import NO_BALLOT, NO_VERSION
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_ENTRY, Entry, KeyState
from kvnode.core.model.version import ballot_greatest_at
from kvnode.core.paxos.register import Register, Verdict, make_digest

GRACE_MS = 1000
HORIZON = ballot_greatest_at((MS + 500) << 16)
TOMBSTONE = key_state(committed=5, value=b"")
ANCHORED = TOMBSTONE._replace(anchored_ms=MS)
SETTLED = ANCHORED._replace(settled=True)


def test_the_three_steps_leave_nothing_but_a_floor() -> None:
    acceptor = register(TOMBSTONE, promised=9)
    assert acceptor.anchor(ballot(5), MS) is Verdict.DONE
    assert acceptor.settle(ballot(5), MS + GRACE_MS, GRACE_MS) is Verdict.DONE
    acceptor.pins += 1
    acceptor.on_durable(acceptor.latest)
    assert acceptor.remove(ballot(5), HORIZON) is Verdict.DONE
    acceptor.invariants()
    assert acceptor.latest == EMPTY_KEY_STATE
    assert acceptor.floor == acceptor.promise == ballot(9), "C11: the floor is not below the promise"


@pytest.mark.reaches("anchor-repeated", "settle-repeated")
def test_repeated_steps_are_acknowledged_and_keep_their_time() -> None:
    acceptor = register(ANCHORED)
    assert acceptor.anchor(ballot(5), MS + 500) is Verdict.REPEAT
    assert acceptor.latest.anchored_ms == MS
    acceptor = register(SETTLED)
    assert acceptor.anchor(ballot(5), MS + 500) is Verdict.REPEAT
    assert acceptor.settle(ballot(5), MS, GRACE_MS) is Verdict.REPEAT


@pytest.mark.parametrize("elapsed_ms", [-10_000, 0, GRACE_MS - 1])
@pytest.mark.reaches("settle-too-early")
def test_a_tombstone_is_not_settled_before_the_grace_period_ends(elapsed_ms: int) -> None:
    acceptor = register(ANCHORED)
    assert acceptor.settle(ballot(5), MS + elapsed_ms, GRACE_MS) is Verdict.TOO_EARLY
    assert acceptor.latest == ANCHORED


def test_the_purge_steps_must_run_in_order() -> None:
    acceptor = register(TOMBSTONE)
    assert acceptor.settle(ballot(5), MS + 10 * GRACE_MS, GRACE_MS) is Verdict.TOO_EARLY
    for state in (TOMBSTONE, ANCHORED):
        acceptor = register(state)
        assert acceptor.remove(ballot(5), HORIZON) is Verdict.MISMATCH
        assert acceptor.latest == state


OTHERS = [
    EMPTY_KEY_STATE,
    key_state(committed=4, value=b""),
    key_state(committed=6, value=b""),
    key_state(committed=5),
    key_state(6, 5, value=b""),
    key_state(5, value=b""),
    key_state(committed=5, value=b"", overlay=entry(5, 1)),
    key_state(committed=5, value=b"", overlay=entry(5, 1, b"")),
    key_state(committed=5, value=b"", overlay=entry(6, 1)),
    TOMBSTONE._replace(committed=record(5, b"", dedup_table=b"w")),
]


@pytest.mark.parametrize("state", OTHERS)
@pytest.mark.parametrize("settled", [False, True])
def test_a_purge_step_leaves_any_other_state_unchanged(state: KeyState, settled: bool) -> None:
    state = state._replace(settled=settled and bool(state.committed_ballot) and not state.accepted_ballot)
    acceptor = Register(state, NO_BALLOT)
    for verdict in (
        acceptor.anchor(ballot(5), MS),
        acceptor.settle(ballot(5), MS + GRACE_MS, GRACE_MS),
        acceptor.remove(ballot(5), HORIZON),
    ):
        assert verdict is Verdict.MISMATCH
    assert acceptor.latest == state


@pytest.mark.reaches("purge-step-finds-entry")
def test_an_entry_based_on_an_absent_key_prevents_removing_a_settled_tombstone() -> None:
    acceptor = register(SETTLED)
    assert acceptor.store(entry(0, 1)) is Verdict.DONE
    assert acceptor.remove(ballot(5), HORIZON) is Verdict.MISMATCH
    assert acceptor.latest.overlay == entry(0, 1)


@pytest.mark.parametrize(("floor", "verdict"), [(4, Verdict.MISMATCH), (5, Verdict.GONE), (6, Verdict.GONE)])
def test_a_purge_step_reports_an_already_removed_key_as_gone(floor: int, verdict: Verdict) -> None:
    acceptor = register(EMPTY_KEY_STATE, floor=floor)
    assert acceptor.anchor(ballot(5), MS) is verdict
    assert acceptor.settle(ballot(5), MS, 0) is verdict
    assert acceptor.remove(ballot(5), HORIZON) is verdict


@pytest.mark.reaches("floor-beyond-horizon")
def test_a_far_future_promise_does_not_become_a_floor() -> None:
    acceptor = register(SETTLED)
    acceptor.promised = ballot(9, ms=MS + 60_000)
    assert acceptor.remove(ballot(5), HORIZON) is Verdict.TOO_EARLY
    assert (acceptor.latest, acceptor.floor) == (SETTLED, NO_BALLOT)


def test_a_floor_never_decreases() -> None:
    acceptor = register(SETTLED, floor=20)
    acceptor.remove(ballot(5), HORIZON)
    assert acceptor.floor == ballot(20)


@pytest.mark.parametrize(
    ("change", "state"),
    [("accept", ANCHORED), ("accept", SETTLED), ("commit", ANCHORED), ("commit", SETTLED), ("store", ANCHORED)],
)
def test_any_change_stops_the_purge_and_only_a_commit_unsettles(change: str, state: KeyState) -> None:
    """The purge of the old tombstone must not continue over newer data."""
    acceptor = register(state)
    if change == "accept":
        acceptor.accept(ballot(6), record(6), NO_VERSION, ballot(7))
    elif change == "commit":
        acceptor.commit(ballot(6), record(6, b""))
    else:
        acceptor.store(entry(5, 1))
    assert acceptor.latest.anchored_ms == 0
    assert acceptor.latest.settled == (state is SETTLED and change == "accept")


def test_a_promise_does_not_reset_the_anchored_state() -> None:
    acceptor = register(ANCHORED)
    assert acceptor.prepare(ballot(6), MS, 500) is Verdict.DONE
    acceptor.latest = acceptor.latest._replace(promised=ballot(6))
    assert acceptor.settle(ballot(5), MS + GRACE_MS, GRACE_MS) is Verdict.DONE


def test_settling_drops_a_superseded_entry() -> None:
    hidden = Register(ANCHORED._replace(overlay=Entry(entry(4, 1))), NO_BALLOT)
    assert hidden.settle(ballot(5), MS + GRACE_MS, GRACE_MS) is Verdict.DONE
    assert hidden.latest.overlay == NO_ENTRY


# -- Visibility during a purge (R6, R38)


def test_the_settled_tombstone_is_visible_until_the_removal_is_durable() -> None:
    acceptor = register(SETTLED)
    acceptor.remove(ballot(5), HORIZON)
    acceptor.pins += 1
    assert acceptor.durable == SETTLED
    acceptor.invariants()
    acceptor.on_removed()
    assert acceptor.durable == EMPTY_KEY_STATE


def test_a_key_recreated_before_the_removal_is_durable_exposes_no_old_commit() -> None:
    acceptor = register(SETTLED)
    acceptor.remove(ballot(5), HORIZON)
    acceptor.pins += 1
    assert acceptor.accept(ballot(8), record(8), NO_VERSION, ballot(9)) is Verdict.DONE
    accepted = acceptor.latest
    acceptor.pins += 1
    acceptor.invariants()
    acceptor.on_removed()
    assert acceptor.durable == SETTLED
    assert acceptor.accept(ballot(10), record(10), NO_VERSION, ballot(11)) is Verdict.DONE
    acceptor.pins += 1
    acceptor.on_durable(accepted)
    assert acceptor.durable == accepted, "the purged tombstone must not reappear"
    acceptor.on_durable(acceptor.latest)
    assert acceptor.durable == acceptor.latest
    acceptor.invariants()


def test_a_commit_after_the_removal_is_visible_immediately() -> None:
    acceptor = register(SETTLED)
    acceptor.remove(ballot(5), HORIZON)
    acceptor.pins += 1
    assert acceptor.commit(ballot(8), record(8)) is Verdict.DONE
    assert acceptor.durable.committed_ballot == ballot(8)
    acceptor.on_removed()
    assert acceptor.durable == acceptor.latest
    acceptor.invariants()


def test_the_digest_of_a_removed_key_carries_its_floor() -> None:
    """R37."""
    acceptor = register(SETTLED)
    acceptor.digest = make_digest(acceptor.durable, acceptor.floor)
    acceptor.remove(ballot(5), HORIZON)
    acceptor.pins += 1
    acceptor.on_removed()
    assert acceptor.digest == b""
    assert ballot(5) in make_digest(acceptor.durable, acceptor.floor)


@pytest.mark.parametrize("number", [4, 5])
def test_a_purged_key_rejects_ballots_at_or_below_its_floor(number: int) -> None:
    """R9, R10, R12, R36, C11: such ballots predate the purge."""
    acceptor = register(floor=5)
    assert acceptor.prepare(ballot(number), MS, 500) is Verdict.NACK
    assert acceptor.accept(ballot(number), record(number), NO_VERSION, ballot(number + 1)) is Verdict.NACK
    assert acceptor.commit(ballot(number), record(number)) is Verdict.FLOOR
    assert acceptor.latest == EMPTY_KEY_STATE
    assert acceptor.prepare(ballot(6), MS, 500) is Verdict.DONE
    assert acceptor.accept(ballot(6), record(6), NO_VERSION, ballot(7)) is Verdict.DONE
    assert register(floor=5).commit(ballot(6), record(6)) is Verdict.DONE


# -- Keys that hold only a promise (R6)


def test_a_promise_alone_becomes_a_floor() -> None:
    acceptor = register(EMPTY_KEY_STATE._replace(promised=ballot(7)))
    assert acceptor.forget_promise(HORIZON) is Verdict.DONE
    assert (acceptor.latest, acceptor.floor, acceptor.promise) == (EMPTY_KEY_STATE, ballot(7), ballot(7))


@pytest.mark.parametrize("state", [key_state(5), key_state(committed=5), EMPTY_KEY_STATE._replace(overlay=entry(0, 1))])
def test_a_key_with_a_record_or_an_entry_keeps_its_row(state: KeyState) -> None:
    acceptor = register(state)
    assert acceptor.forget_promise(HORIZON) is Verdict.MISMATCH
    assert acceptor.latest == state


@pytest.mark.reaches("promise-row-in-use")
def test_a_promise_is_not_dropped_while_a_row_write_is_pending() -> None:
    acceptor = register(EMPTY_KEY_STATE._replace(promised=ballot(7)))
    acceptor.pins = 1
    assert acceptor.forget_promise(HORIZON) is Verdict.MISMATCH
