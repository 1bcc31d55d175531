"""Mutants that report a wrong outcome to the client (R21, R24, R63, R67)."""

from __future__ import annotations

from typing import Any

from kvclient.wire.values import body_times
from kvnode.core.model.operation import NOT_APPLIED, VALUE, Result
from kvnode.core.paxos.key_state import WorkingState
from kvnode.core.paxos.proposer import Round
from kvnode.core.quorum import Voters
from kvnode.server.coordinator.eventual.lww import Eventual
from kvnode.server.coordinator.strong.reads import StrongReads
from scripts.harness.simulator.patching import Patcher


def may_be_chosen_is_always_cleared(patch: Patcher) -> None:
    def mutated(round_: Any, reached: Any) -> Any:
        for operation in round_.operations:
            operation.may_be_chosen = False

    patch.setattr(Round, "clear_if_refused", mutated)


def may_be_chosen_is_never_set(patch: Patcher) -> None:
    propose = Round._propose

    def mutated(round_: Any, outcome: Any) -> Any:
        step = propose(round_, outcome)
        for operation in round_.operations:
            operation.may_be_chosen = False
        return step

    patch.setattr(Round, "_propose", mutated)


def may_be_chosen_is_never_cleared(patch: Patcher) -> None:
    patch.setattr(Round, "clear_if_refused", lambda round_, reached: None)


def one_rejection_clears_may_be_chosen(patch: Patcher) -> None:
    clear = Round.clear_if_refused
    patch.setattr(Round, "clear_if_refused", lambda round_, reached: clear(round_, 0 if round_.refused else reached))


def deadline_rejection_is_always_final(patch: Patcher) -> None:
    def too_late(key: Any, operation: Any) -> Result:
        key.must_accept = key.must_accept or not operation.is_first_try
        return Result(NOT_APPLIED, code="deadline-exceeded", is_final=True)

    patch.setattr("kvnode.core.paxos.change._reject_late", too_late)


def wall_clock_replaces_ballot_time(patch: Patcher) -> None:
    init = WorkingState.__init__

    def by_clock(key: Any, ballot: Any, base: Any, now_ms: Any) -> Any:
        init(key, ballot, base, now_ms)
        key.ballot_ms = now_ms

    patch.setattr(WorkingState, "__init__", by_clock)


def quorum_reachability_is_not_checked(patch: Patcher) -> None:
    patch.setattr(Voters, "can_complete_round", lambda voters, nodes, targets=0: True)
    patch.setattr(Eventual, "_can_reach", lambda eventual, write: True)


def expiry_uses_reader_clock(patch: Patcher) -> None:
    def result(reads: Any, reading: Any, body: Any) -> Any:
        is_late = body and 0 < body_times(body)[0] <= reads._clock.wall_ms()
        return Result(VALUE, body=b"" if is_late else body)

    patch.setattr(StrongReads, "_result", result)
