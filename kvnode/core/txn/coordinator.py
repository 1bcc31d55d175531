"""The coordinator side of two-phase commit, as in Percolator, as a state machine without I/O (R53-R55).

`kvnode.server.coordinator.txn.two_phase_commit` sends the messages and handles delays and deadlines, and `participant`
implements the steps at each key. The caller passes in every result and acts on the returned `Next`:

    PREWRITE        send Prewrite with `run` to every secondary; COMMIT_PRIMARY follows once all succeed
    COMMIT_PRIMARY  run CommitPrimary at the primary
    CHECK_STATUS    run CheckTxnStatus at the primary, which fences runs up to `run_to_fence`
    APPLIED         committed: resolve the intents, then drop the commit record
    REFUSED         aborted: report `failure`, and discard the intents of runs up to `refused_up_to`
    UNKNOWN         outcome unknown: report `failure`; a request that encounters an intent will resolve it

A *run* is one try at committing the transaction. A run that is *fenced* at the primary can never commit.

Invariant: the coordinator reports "not applied" only for runs that can never commit. It knows this in two cases. In the
first, the run is fenced. In the second, the run belongs to the client's first attempt. A first attempt has only one
coordinator, so that coordinator can tell whether any CommitPrimary has succeeded.
"""

from __future__ import annotations

from enum import IntEnum

from kvclient.wire import codes
from kvclient.wire.values import NO_VERSION, Version
from kvnode.core.marks import mark
from kvnode.core.model.operation import APPLIED, CONFLICT, FENCED, NOT_APPLIED, UNKNOWN, Result
from kvnode.core.txn.participant import RUN_MAX, first_run, last_run


class Next(IntEnum):
    """The action that the caller of a `TxnStateMachine` must take next."""

    WAIT = 0
    PREWRITE = 1
    COMMIT_PRIMARY = 2
    CHECK_STATUS = 3
    APPLIED = 4
    REFUSED = 5
    UNKNOWN = 6


class TxnStateMachine:
    """A coordinator's two-phase commit state for one transaction.

    The transaction's keys are identified by their positions. Position 0 is the primary key, and the others are
    secondary keys.
    """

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
        """The version that the transaction wrote or checked at each key, in order; empty if none is known."""
        self.failure: tuple[int, Result] | None = None
        """A tuple of the failed key's position and its result, or None if the transaction has not failed."""
        self.refused_up_to = 0
        self.run_to_fence = self.run
        self._ready: set[int] = set()
        self._is_prewriting = True
        self._is_sure = attempt == 1
        """True while this coordinator can be sure that the transaction has not committed, without a status check.

        Only the coordinator of the client's first attempt can be sure. It stops being sure when a commit request ends
        with an unknown outcome.
        """
        self._is_in_doubt = False
        """True if a CommitPrimary that this coordinator sent may still be chosen."""

    @property
    def lacks_versions(self) -> bool:
        """True if this coordinator does not know the new versions of some secondary keys, so it must query them.

        A version is unknown if the coordinator has received no reply to that key's prewrite. Use this property only
        after the transaction has ended as APPLIED.
        """
        return len(self._ready) < len(self.versions) - 1

    def on_prewrite_result(self, position: int, run: int, result: Result) -> Next:
        """Handle the Prewrite result of the secondary key at `position`.

        `run` numbers the coordinator's tries at committing. The result of any try but the current one is ignored.
        """
        assert 0 < position < len(self.versions)
        if run != self.run or not self._is_prewriting:
            mark("prewrite-result-outdated")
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
        """Handle the result of committing the transaction at its primary key, and return the caller's next step."""
        assert not self._is_prewriting
        if result.kind is APPLIED:
            return self._on_applied(result)
        if result.kind is CONFLICT:  # The conflict is recorded, so no run can ever commit.
            mark("primary-conflicts")
            self.failure = (0, result)
            self.refused_up_to = RUN_MAX
            return Next.REFUSED
        if result.kind is not UNKNOWN:
            mark("primary-refuses-commit")
            return self._on_refusal(0, result)
        self._is_sure = False
        self._is_in_doubt = True
        self.failure = (0, result)
        if result.code != codes.IN_DOUBT:
            mark("commit-outcome-unknown")
            return Next.UNKNOWN
        mark("commit-in-doubt")
        self.failure = None
        self.run_to_fence = self.run
        return Next.CHECK_STATUS

    def on_status_result(self, result: Result) -> Next:
        """Handle the primary key's answer to whether the transaction has committed (`CheckTxnStatus`)."""
        assert not self._is_prewriting
        if result.kind is APPLIED:
            return self._on_applied(result)
        # It may have committed, but the outcome is no longer on record (R24), or lies with another primary (R216).
        if result.kind is FENCED and not result.is_final:
            mark("transaction-outcome-expired")
            self.failure = (0, Result(UNKNOWN, code=result.code or codes.OUTCOME_EXPIRED))
            return Next.UNKNOWN
        if result.kind is not FENCED:
            if self._is_in_doubt or not self._has_failed_with(NOT_APPLIED):
                self.failure = (0, Result(UNKNOWN, code=codes.IN_DOUBT))
            mark("status-check-fails")
            return Next.UNKNOWN  # A NOT_APPLIED failure covers only this attempt; others may have taken effect.
        assert result.run >= self.run, "the current run is not fenced, and could still commit"
        self.refused_up_to = result.run
        # Without a final reply, a client that retries after the deadline could never learn the outcome.
        if result.code == codes.DEADLINE_EXCEEDED and not self._has_failed_with(CONFLICT):
            self.failure = (0, Result(NOT_APPLIED, code=result.code, is_final=True))
        return self._restart(result.run) if self.failure is None else Next.REFUSED

    def _has_failed_with(self, kind: str) -> bool:
        if self.failure is None:
            return False
        _, result = self.failure
        return result.kind is kind

    def _on_applied(self, result: Result) -> Next:
        self.versions[0] = result.version
        return Next.APPLIED

    def _on_refusal(self, position: int, result: Result) -> Next:
        self._is_prewriting = False
        if result.kind is FENCED:
            return self._restart(result.run)
        self.failure = position, result
        if self._is_sure:
            assert not self._is_in_doubt, "an earlier run could still commit"
            self.refused_up_to = last_run(self._attempt)
            return Next.REFUSED
        mark("refusal-needs-status-check")
        # A later retry must get the same conflict.
        self.run_to_fence = RUN_MAX if result.kind is CONFLICT else self.run
        return Next.CHECK_STATUS

    def _restart(self, fence: int) -> Next:
        """Start a new run of the transaction, because a request that waited for its locks has aborted the current run.

        A run is one try at committing. `fence` is the highest aborted run number, and the new run gets a greater
        number. If `fence` shows that the client has retried meanwhile, another coordinator has taken over, so the
        result is UNKNOWN.
        """
        run = 1 + (self.run if fence == RUN_MAX else max(self.run, fence))
        if run > last_run(self._attempt):
            mark("transaction-taken-over")
            self.failure = (0, Result(UNKNOWN, code=codes.IN_DOUBT))
            return Next.UNKNOWN
        mark("transaction-restarts")
        self.run = run
        self._is_prewriting = True
        self._ready.clear()
        return Next.PREWRITE
