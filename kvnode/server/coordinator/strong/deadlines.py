"""Ends the strong operations whose deadline has passed, and the rounds and reads that lack replies (R18, R24, R27).

No operation has a timer of its own. `Strong.tick` calls `Deadlines.check` for all queues. `timeouts` has the limits.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from kvclient.wire import codes
from kvnode.config import Limits
from kvnode.core.marks import mark
from kvnode.core.model.operation import (
    Operation,
)
from kvnode.server.cluster.no_reply import EXPIRED
from kvnode.server.cluster.rpc import RpcTable
from kvnode.server.coordinator.strong import timeouts
from kvnode.server.coordinator.strong.key_queue import (
    KeyQueue,
    LateReply,
    State,
    fail,
    withdraw,
)
from kvnode.server.coordinator.strong.promise_cache import PromiseCache
from kvnode.server.coordinator.strong.reads import StrongReads
from kvnode.server.runtime import Runtime

_LATE_ROUNDS: Final = 4
"""Maximum number of Paxos rounds for a retried operation whose deadline has passed (R24).

A client may retry long after the deadline, and these rounds determine the outcome of its earlier attempts.
"""


class Deadlines:
    """Checks the queues of all keys against the clock."""

    def __init__(
        self,
        rpcs: RpcTable,
        promises: PromiseCache,
        reads: StrongReads,
        runtime: Runtime,
        limits: Limits,
        work: Callable[[KeyQueue], None],
        close: Callable[[KeyQueue], None],
    ) -> None:
        """`work` runs a queue's next batch, and `close` removes an empty queue."""
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._batcher = rpcs.batcher
        self._promises = promises
        self._reads = reads
        self._clock = runtime.clock
        self._round_timeout_s: float = limits.round_timeout_s
        self._work = work
        self._close = close

    def check(self, queues: list[KeyQueue], round_s: float, now_s: float) -> None:
        """End what is overdue in `queues`. `round_s` is the usual duration of a round."""
        now_ms = self._clock.wall_ms()
        for queue in queues:
            try:
                self._end_late_waiting(queue, now_ms)
                if queue.state is State.BLOCKED and queue.is_idle:
                    self._close(queue)
                else:
                    _withdraw_late_running(queue, now_ms)
                    self._check_batch(queue, round_s, now_s, now_ms)
            except Exception as error:
                self._rpcs.errors.take(error, queue)

    def _end_late_waiting(self, queue: KeyQueue, now_ms: int) -> None:
        queue.waiting = [op for op in queue.waiting if op.deadline_ms >= now_ms or not self.end_if_late(queue, op)]
        if queue.prewrites or queue.state is State.BLOCKED:
            queue.give_up(codes.DEADLINE_EXCEEDED, now_ms)

    def end_if_late(self, queue: KeyQueue, operation: Operation) -> bool:
        """Fail a queued operation if its deadline has passed, and return whether it can be removed from the queue.

        An operation that the client has retried stays queued, because a round must still determine the outcome of its
        earlier attempts.
        """
        if operation.on_result is None:
            return True
        if operation.deadline_ms >= self._clock.wall_ms():
            return False
        if operation.attempt > 1:
            mark("late-retry-kept")
            # a cached ballot may predate the deadline, and then cannot prove the outcome
            self._promises.take(queue.key)
            return False
        mark("queued-operation-late")
        fail(operation, codes.DEADLINE_EXCEEDED, is_final=True)  # there was no earlier attempt
        return True

    def _check_batch(self, queue: KeyQueue, round_s: float, now_s: float, now_ms: int) -> None:
        """Postpone the running round or read if it delays other operations, or end it if its replies are overdue."""
        if queue.awaits_slow_replica():
            queue.until_s = max(queue.until_s, queue.since_s + timeouts.SLACK * self._round_timeout_s)
        # A quorum read has no timeout of its own, so it would occupy the key after its clients have gone.
        is_abandoned_read = queue.until_s == inf and not any(op.on_result for op in queue.batch)
        overdue_s = now_s - min(queue.until_s, timeouts.split_vote_until_s(queue, round_s))
        is_overdue = overdue_s > 0 and not self._peers.is_delayed_by_links(queue.pending, overdue_s)
        if timeouts.must_postpone(queue, self._round_timeout_s, round_s, now_s, now_ms):
            self._postpone(queue, now_ms)
        elif is_overdue or (queue.batch and is_abandoned_read):
            queue.until_s = inf
            queue.on_reply(-1, EXPIRED)

    def _postpone(self, queue: KeyQueue, now_ms: int) -> None:
        for operation in queue.batch:
            if operation.deadline_ms < now_ms:  # the other rounds would keep resetting its count of `_LATE_ROUNDS`
                withdraw(operation, codes.DEADLINE_EXCEEDED)
        self._reads.forget(queue)
        late = queue.late_reply
        if late is None or not late.pending:  # otherwise, the reply to the earlier request would arrive first
            late = queue.late_reply = LateReply(queue.epoch)
            self._batcher.redirect(queue, late)
        queue.postpone_batch()
        self._work(queue)


def _withdraw_late_running(queue: KeyQueue, now_ms: int) -> None:
    for operation in queue.batch + queue.endings:  # a status check may wait behind a silent round
        # A retry may arrive long after its deadline, to learn the operation's outcome.
        needs_outcome = operation.attempt > 1 and queue.attempts < _LATE_ROUNDS
        if operation.deadline_ms < now_ms and not needs_outcome:
            withdraw(operation, codes.DEADLINE_EXCEEDED)
