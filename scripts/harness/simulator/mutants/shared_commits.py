"""Mutants of the commits that one client's transactions share (R288, R289)."""

from __future__ import annotations

from kvclient.ops.transactions.batch import Batch
from kvclient.ops.transactions.commit_queue import CommitQueue
from kvclient.ops.transactions.run_state import Run
from kvclient.ops.transactions.seat import Seat, Verdict
from scripts.harness.simulator.patching import Patcher


def result_precedes_its_commit(patch: Patcher) -> None:
    """The members of a batch return as soon as its commit is sent."""
    commit = CommitQueue._commit

    async def mutated(queue: CommitQueue, fresh: set[bytes], *, has_served_all: bool) -> None:
        queue._tell_all(Verdict(is_committed=True))
        await commit(queue, fresh, has_served_all=has_served_all)

    patch.setattr(CommitQueue, "_commit", mutated)


def reader_does_not_await_the_commit(patch: Patcher) -> None:
    """A call that only reads, or raises, ends at once, although it has seen a buffered write."""
    await_commit = CommitQueue.await_commit

    async def mutated(queue: CommitQueue, seat: Seat, *, writes: bool) -> Verdict:
        return await await_commit(queue, seat, writes=writes) if writes else Verdict(is_committed=True)

    patch.setattr(CommitQueue, "await_commit", mutated)


def failed_call_leaves_its_writes(patch: Patcher) -> None:
    patch.setattr(Run, "discard_writes", lambda run: None)


def batch_admits_stale_reads(patch: Patcher) -> None:
    patch.setattr(Batch, "_agrees", lambda batch, name, touched: True)


def backlog_refuses_no_call(patch: Patcher) -> None:
    patch.setattr(CommitQueue, "backlog_s", lambda queue, timeout_s: 0.0)


def batch_takes_calls_without_time_to_finish(patch: Patcher) -> None:
    patch.setattr(CommitQueue, "commit_needs_s", lambda queue, timeout_s: 0.0)
    patch.setattr(CommitQueue, "_turn_needs_s", lambda queue, timeout_s: 0.0)
