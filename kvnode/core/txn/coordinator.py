"""The course of one transaction over several keys, as its coordinator sees it: what follows from each answer.

Decides: R53-R55, the coordinator's side: when the decider may be asked to decide, when a run is given up, and what may
be said of the outcome.  Leaves to others: messages, pauses and deadlines (`kvnode.coordinator.transactions`), and what
happens at the keys (`parts`).

The caller tells it every answer and obeys the `Next` that it gets:

    INTEND  send INTEND with `run` to every follower   -- all ready -->  DECIDE
    DECIDE  ask the decider to decide                  -- applied   -->  APPLIED: FINISH, then FORGET
    ASK     ask the decider what became of it, which fences `run_to_fence`
    REFUSED nothing was changed, and never will be: say `why`; end what followers hold up to `refused_up_to`
    UNKNOWN nobody here can tell, or say more than `why`; whoever meets an intent finds out

"Not applied" is said only of runs that can never decide: those that are fenced at the decider; or those of a first
attempt, whose only coordinator this is, as long as it knows what became of every DECIDE that it has sent.
"""

from __future__ import annotations

from enum import IntEnum

from kvclient.wire.values import NO_VERSION, Version
from kvnode.core.model.operation import APPLIED, CONFLICT, FENCED, NOT_APPLIED, UNKNOWN, Result
from kvnode.core.txn.participant import RUN_MAX, first_run, last_run


class Next(IntEnum):
    """What the caller does next."""

    WAIT = 0
    PREWRITE = 1
    COMMIT_PRIMARY = 2
    CHECK_STATUS = 3
    APPLIED = 4
    REFUSED = 5
    UNKNOWN = 6


class TxnStateMachine:
    """One coordinator's work on one transaction; position 0 is the decider, the others are followers."""

    __slots__ = (
        "_attempt",
        "_is_in_doubt",
        "_is_prewriting",
        "_is_sure",
        "_ready",
        "failure",
        "refused_up_to",
        "run",
        "run_to_fence",
        "versions",
    )  # fmt: skip

    def __init__(self, attempt: int, keys: int) -> None:
        self._attempt = attempt
        self.run = first_run(attempt)
        self.versions: list[Version] = [NO_VERSION] * keys
        """What each key has become; empty: nobody knows, or it was only checked."""
        self.failure: tuple[int, Result] | None = None
        """At which key it failed, and how; None while it has not."""
        self.refused_up_to = 0
        self.run_to_fence = self.run
        self._ready: set[int] = set()
        self._is_prewriting = True
        self._is_sure = attempt == 1
        """No run of this attempt can decide without this coordinator's doing, nor has one in doubt."""
        self._is_in_doubt = False
        """Somebody may yet choose a DECIDE that this coordinator has sent."""

    @property
    def lacks_versions(self) -> bool:
        """After APPLIED: true if the decider alone has told this, so that followers must be asked what they became."""
        return len(self._ready) < len(self.versions) - 1

    def on_prewrite_result(self, position: int, run: int, result: Result) -> Next:
        """Take a follower's answer to INTEND."""
        if run != self.run or not self._is_prewriting:
            return Next.WAIT
        if result.kind is not APPLIED:
            return self._on_refusal(position, result)
        self.versions[position] = result.version
        self._ready.add(position)
        if len(self._ready) < len(self.versions) - 1:
            return Next.WAIT
        self._is_prewriting = False
        return Next.COMMIT_PRIMARY

    def on_commit_result(self, result: Result) -> Next:
        """Take the decider's answer to DECIDE."""
        if result.kind is APPLIED:
            return self._on_applied(result)
        if result.kind is CONFLICT:  # and recorded: no run will ever decide
            self.failure, self.refused_up_to = (0, result), RUN_MAX
            return Next.REFUSED
        if result.kind is not UNKNOWN:
            return self._on_refusal(0, result)
        self._is_sure, self._is_in_doubt = False, True
        self.failure = (0, result)
        if result.code != "in doubt":
            return Next.UNKNOWN
        self.failure, self.run_to_fence = None, self.run
        return Next.CHECK_STATUS

    def on_status_result(self, result: Result) -> Next:
        """Take the decider's answer to ASK."""
        if result.kind is APPLIED:
            return self._on_applied(result)
        if result.kind is FENCED and not result.is_final:  # perhaps it was applied, and that is forgotten (R24)
            self.failure = (0, Result(UNKNOWN, code="too late to tell"))
            return Next.UNKNOWN
        if result.kind is not FENCED:
            if self.failure is None or self._is_in_doubt or self.failure[1].kind is not NOT_APPLIED:
                self.failure = (0, Result(UNKNOWN, code="in doubt"))
            return Next.UNKNOWN  # else this attempt has no effect, though others may have
        self.refused_up_to = result.run
        return self._begin_again(result.run) if self.failure is None else Next.REFUSED

    def _on_applied(self, result: Result) -> Next:
        self.versions[0] = result.version
        return Next.APPLIED

    def _on_refusal(self, position: int, result: Result) -> Next:
        self._is_prewriting = False
        if result.kind is FENCED:
            return self._begin_again(result.run)
        self.failure = position, result
        if self._is_sure:
            self.refused_up_to = last_run(self._attempt)
            return Next.REFUSED
        self.run_to_fence = RUN_MAX if result.kind is CONFLICT else self.run  # who asks once more hears the same
        return Next.CHECK_STATUS

    def _begin_again(self, fence: int) -> Next:
        """This run was refused for somebody who waited: begin the next, above the fence; unless that is of a later
        attempt, which others work on."""
        run = 1 + (self.run if fence == RUN_MAX else max(self.run, fence))
        if run > last_run(self._attempt):
            self.failure = (0, Result(UNKNOWN, code="in doubt"))
            return Next.UNKNOWN
        self.run, self._is_prewriting = run, True
        self._ready.clear()
        return Next.PREWRITE
