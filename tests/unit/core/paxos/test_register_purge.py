"""R35, R36: how an acceptor handles each step of a tombstone purge, and what remains of the key afterwards."""

from __future__ import annotations

import pytest
from unit.core.builders import MS, ballot, entry, holding, key_state, record, register

from kvclient.wire.values import NO_BALLOT, NO_VERSION
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_ENTRY, KeyState
from kvnode.core.model.version import ballot_greatest_at
from kvnode.core.paxos.change import apply
from kvnode.core.paxos.register import Verdict, make_digest

HORIZON = ballot_greatest_at((MS + 500) << 16)
TOMBSTONE = key_state(committed=3, value=b"")
EXPIRED = holding(record(3, expires_at_ms=MS))
SETTLED = key_state(committed=5, value=b"", settled=True)


@pytest.mark.parametrize("state", [TOMBSTONE, EXPIRED])
def test_the_three_steps_leave_nothing_but_a_floor(state: KeyState) -> None:
    acceptor = register(state)
    assert acceptor.holds_just(ballot(3))
    assert [step(ballot(5)) for step in (acceptor.promise_purge, acceptor.settle)] == [Verdict.DONE] * 2
    acceptor.pins += 1
    acceptor.on_durable(acceptor.latest)
    assert acceptor.remove(ballot(5)) is Verdict.DONE
    acceptor.invariants()
    assert acceptor.latest == EMPTY_KEY_STATE
    assert acceptor.floor == acceptor.promise == ballot(5)


@pytest.mark.parametrize("state", [TOMBSTONE, EXPIRED])
def test_the_settled_tombstone_is_the_one_that_a_round_would_propose(state: KeyState) -> None:
    acceptor = register(state, promised=5)
    acceptor.settle(ballot(5))
    assert acceptor.latest.committed == apply(ballot(5), state.committed, NO_ENTRY, [], MS).record


@pytest.mark.parametrize(
    "state",
    [EMPTY_KEY_STATE, key_state(committed=2), key_state(committed=4), key_state(4, 3), key_state(0, 3, entry(3, 1))],
)
def test_any_other_row_differs_from_the_coordinators(state: KeyState) -> None:
    assert not register(state).holds_just(ballot(3))
    assert not register(state).holds_just(NO_BALLOT)


@pytest.mark.parametrize("promised", [5, 6])
def test_a_batch_needs_a_ballot_above_the_promise(promised: int) -> None:
    acceptor = register(TOMBSTONE, promised=promised)
    assert (acceptor.promise_purge(ballot(5)), acceptor.promise) == (Verdict.NACK, ballot(promised))


@pytest.mark.parametrize(
    ("state", "promised"),
    [
        (TOMBSTONE, 4),
        (TOMBSTONE, 6),
        (EMPTY_KEY_STATE, 5),
        (key_state(committed=3), 5),
        (holding(record(3, expires_at_ms=MS + 1)), 5),
        (key_state(4, 3, value=b""), 5),
        (TOMBSTONE._replace(overlay=entry(3, 1)), 5),
        (SETTLED, 6),
        (SETTLED._replace(overlay=entry(0, 1)), 5),
    ],
)
def test_the_later_steps_leave_any_other_state_unchanged(state: KeyState, promised: int) -> None:
    acceptor = register(state, promised=promised)
    assert (acceptor.settle(ballot(5)), acceptor.remove(ballot(5))) == (Verdict.MISMATCH, Verdict.MISMATCH)
    assert (acceptor.latest, acceptor.floor) == (state, NO_BALLOT)


def test_a_tombstone_that_is_not_settled_is_not_removed() -> None:
    assert register(key_state(committed=5, value=b"")).remove(ballot(5)) is Verdict.MISMATCH


@pytest.mark.reaches("floor-beyond-horizon")
def test_a_far_future_promise_does_not_become_a_floor() -> None:
    acceptor = register()
    acceptor.promised = ballot(9, ms=MS + 60_000)
    assert (acceptor.forget_promise(HORIZON), acceptor.floor) == (Verdict.TOO_EARLY, NO_BALLOT)


def test_a_floor_never_decreases() -> None:
    acceptor = register(SETTLED, floor=20)
    assert (acceptor.remove(ballot(5)), acceptor.floor) == (Verdict.DONE, ballot(20))


def test_only_a_commit_unsettles() -> None:
    acceptor = register(SETTLED)
    acceptor.accept(ballot(6), record(6), NO_VERSION, ballot(7))
    assert acceptor.latest.settled
    acceptor.commit(ballot(6), record(6))
    assert not acceptor.latest.settled


# -- Visibility during a purge (R6, R38)


def test_the_settled_tombstone_is_visible_until_the_removal_is_durable() -> None:
    acceptor = register(SETTLED)
    acceptor.remove(ballot(5))
    acceptor.pins += 1
    assert acceptor.durable == SETTLED
    acceptor.invariants()
    acceptor.on_durable(EMPTY_KEY_STATE)
    assert acceptor.durable == EMPTY_KEY_STATE


def test_a_key_recreated_before_the_removal_is_durable_exposes_no_old_commit() -> None:
    acceptor = register(SETTLED)
    acceptor.remove(ballot(5))
    acceptor.pins += 1
    assert acceptor.accept(ballot(8), record(8), NO_VERSION, ballot(9)) is Verdict.DONE
    accepted = acceptor.latest
    acceptor.pins += 1
    acceptor.invariants()
    acceptor.on_durable(EMPTY_KEY_STATE)
    assert acceptor.durable == EMPTY_KEY_STATE
    assert acceptor.accept(ballot(10), record(10), NO_VERSION, ballot(11)) is Verdict.DONE
    acceptor.pins += 1
    acceptor.on_durable(accepted)
    assert acceptor.durable == accepted, "the purged tombstone must not reappear"
    acceptor.on_durable(acceptor.latest)
    assert acceptor.durable == acceptor.latest
    acceptor.invariants()


def test_a_commit_after_the_removal_is_visible_immediately() -> None:
    acceptor = register(SETTLED)
    acceptor.remove(ballot(5))
    acceptor.pins += 1
    assert acceptor.commit(ballot(8), record(8)) is Verdict.DONE
    assert acceptor.durable.committed_ballot == ballot(8)
    acceptor.on_durable(EMPTY_KEY_STATE)
    assert acceptor.durable == acceptor.latest
    acceptor.invariants()


def test_the_digest_of_a_removed_key_carries_its_floor() -> None:
    """R37."""
    acceptor = register(SETTLED)
    acceptor.digest = make_digest(acceptor.durable, acceptor.floor)
    acceptor.remove(ballot(5))
    acceptor.pins += 1
    acceptor.on_durable(EMPTY_KEY_STATE)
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
