"""What happens to a batch whose Paxos round has failed, or cannot begin (R18, R21).

Usually another coordinator has preempted the round. The batch then returns to the front of its queue, and after a
random pause the next round runs it at a higher ballot. If no retry can succeed, as without a quorum, its operations
fail: as unknown if a proposal with them may still be chosen, and otherwise as not applied.

As in `rounds`, a method returns True if the batch has ended and the key's next one can start, and False if the queue
waits.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvclient.wire import codes
from kvclient.wire.values import NO_BALLOT
from kvnode.config import Limits
from kvnode.core.full_disk import is_read_or_delete
from kvnode.core.health import DISTANCE_S
from kvnode.core.marks import mark
from kvnode.core.model.operation import (
    ACCEPT_AGAIN,
)
from kvnode.core.model.version import ballot_ms
from kvnode.core.paxos.proposer import Round
from kvnode.server.cluster.rpc import MOVED_S, RpcTable
from kvnode.server.cluster.view import RING_PREFIX
from kvnode.server.coordinator.contention import Contention
from kvnode.server.coordinator.replies import no_quorum_result
from kvnode.server.coordinator.request import NOT_A_REPLICA
from kvnode.server.coordinator.strong import timeouts
from kvnode.server.coordinator.strong.key_queue import (
    KeyQueue,
    Pause,
    Setback,
    State,
    fail,
)
from kvnode.server.replica.register_cache import Registers
from kvnode.server.runtime import Runtime

_LAST_REFUSAL_S: Final = 0.1
"""How long to wait for the remaining replies after replicas with full disks have rejected an Accept.

If every replica rejects it, the outcome is "not applied" instead of unknown (R21).
"""
_REVIEWS_PER_TRIP: Final = 4


class FailedRounds:
    """Retries or fails the batches of all keys."""

    def __init__(
        self,
        rpcs: RpcTable,
        registers: Registers,
        contention: Contention,
        runtime: Runtime,
        limits: Limits,
        pause: Pause,
    ) -> None:
        self._peers = rpcs.peers
        self._event_clock = rpcs.event_clock
        self._registers = registers
        self._contention = contention
        self._clock = runtime.clock
        self._rng = runtime.rng
        self._limits = limits
        self._pause = pause
        self.retried = 0
        """The number of rounds that have failed since startup."""

    def retry(self, queue: KeyQueue, round_: Round, round_s: float) -> bool:
        """Requeue the batch for a round at a higher ballot, after a randomized exponential backoff (R18).

        If no retry can succeed, fail the batch instead. `round_s` is the usual duration of a round.
        """
        assert queue.state is State.VOTING, queue.state
        queue.seen = max(queue.seen, round_.seen)
        queue.attempts += 1
        self.retried += 1
        if round_.seen > round_.ballot:
            self._contention.mark(queue.key)
        code = self._why_hopeless(queue, round_)
        if not code:
            queue.rejection_code = ""
            queue.refusers = 0
            now_ms = self._event_clock.now_ms()
            deadline_ms = min([op.deadline_ms for op in queue.batch if op.deadline_ms > now_ms], default=now_ms)
            queue.requeue(queue.batch)
            queue.batch = []
            longest_s = timeouts.backoff_s_max(queue, round_, self._limits, round_s, self._event_clock.now_s())
            return self._back_off(queue, round_, longest_s * self._rng.random(), (deadline_ms - now_ms) / 1000)
        is_in_doubt = any(op.may_be_chosen and not op.is_read for op in queue.batch)
        if code == codes.OVERLOADED and is_in_doubt:  # the last refusal can still prove that nothing was stored
            mark("round-awaits-last-refusal")
            return self._pause(queue, _LAST_REFUSAL_S, partial(self._end_failed, queue, round_, code))
        return self._end_failed(queue, round_, code)

    def _why_hopeless(self, queue: KeyQueue, round_: Round) -> str:
        """Return the error code with which to fail the batch if no retry can succeed now, and otherwise ""."""
        voters = queue.placement.voters
        if not (voters.can_complete_round(self._peers.up) or voters.lacks_only_joining(self._peers.up)):
            mark("round-loses-quorum")
            return codes.QUORUM_UNREACHABLE
        has_used_reserve = Setback.FULL_DISK in queue.setbacks
        if queue.rejection_code == codes.OVERLOADED and not has_used_reserve and may_use_reserve(queue):
            mark("round-retried-in-reserve")
            # the disks may be full, and then still take reads and deletes (R68)
            queue.note(Setback.FULL_DISK)
            return ""
        # One replica with a full disk or a wrong clock must not fail a round that the others can complete.
        if voters.can_complete_round(~queue.refusers, round_.operations[0].min_replies):
            return ""
        horizon_ms = self._clock.wall_ms() + self._limits.max_offset_ms
        if queue.rejection_code == codes.CLOCK_SKEW and ballot_ms(round_.ballot) > horizon_ms:
            mark("round-returns-to-local-time")
            # the ballot had outbid one from a clock that is far ahead; return to local time (R5)
            queue.seen = NO_BALLOT
            return ""
        return queue.rejection_code if queue.rejection_code in (codes.OVERLOADED, codes.CLOCK_SKEW) else ""

    def _back_off(self, queue: KeyQueue, round_: Round, backoff_s: float, left_s: float) -> bool:
        """Pause for `backoff_s` before retrying a failed Paxos round (R18).

        `left_s` is the time until the earliest deadline of the round's operations. If the pause would outlast half of
        `left_s`, the node checks at that point whether it can retry early. Between regions, where a pause lasts many
        round trips, it checks several times in each (R258).
        """
        review_s = left_s / 2
        if (trip_s := self._peers.health.quorum_trip_s) >= DISTANCE_S:
            review_s = min(review_s, trip_s / _REVIEWS_PER_TRIP)
        if self._limits.backoff_min_s < review_s < backoff_s:
            review = partial(self._review_backoff, queue, round_, backoff_s - review_s, left_s - review_s)
            return self._pause(queue, review_s, review)
        return self._pause(queue, backoff_s, partial(self._end_failed, queue, round_, ""))

    def _review_backoff(self, queue: KeyQueue, round_: Round, backoff_s: float, left_s: float) -> bool:
        """Retry a preempted round now if the competing round has committed, and otherwise continue the backoff.

        The backoff continues because an earlier retry could preempt the competing round in turn.
        """
        if self._registers.get(queue.key).latest.committed_ballot > round_.ballot:
            mark("backoff-ends-before-deadline")
            return self._end_failed(queue, round_, "")
        return self._back_off(queue, round_, backoff_s, left_s)

    def _end_failed(self, queue: KeyQueue, round_: Round, code: str) -> bool:
        """Stop collecting late replies to a failed Paxos round, and fail its operations if `code` is not empty."""
        round_.clear_if_refused(queue.reached)  # if every acceptor has rejected the record, it had no effect (R21)
        queue.end_batch()
        return not code or self.give_up(queue, code)

    def give_up(self, queue: KeyQueue, code: str, *, is_quorum_read: bool = False) -> bool:
        """Fail every operation of the queue's current batch with the error `code`.

        An operation's outcome is "unknown" if a proposal that contains it may still be chosen, and otherwise "not
        applied" (R21).
        """
        result = None
        if code == codes.QUORUM_UNREACHABLE and queue.batch:
            quorums = queue.placement.quorums
            needed = max(quorums.read if is_quorum_read else max(quorums.q1, quorums.q2), queue.batch[0].min_replies)
            result = no_quorum_result(self._peers, queue.placement, needed)
        for operation in queue.batch:
            fail(operation, code, result=result)
        queue.forget_failures()
        # yield to the event loop, because the next batches may fail just as fast
        return not queue.waiting or self._pause(queue, 0.0, None)

    def hand_back(self, queue: KeyQueue) -> bool:
        """End the batch of a key that this node has lost. Its requests start again if they have had no effect."""
        mark("coordinator-no-longer-replica")
        for operation in queue.batch:
            # Another node would take a proposed write for a first try, and could wrongly report it as not applied.
            if operation.is_read or not operation.was_proposed:
                operation.complete(NOT_A_REPLICA)
        return self.give_up(queue, codes.QUORUM_UNREACHABLE)

    def without_quorum(self, queue: KeyQueue) -> bool:
        """Fail or delay a batch whose round cannot begin, because too few replicas are connected."""
        # A node that has just been admitted needs a moment to connect, which must not fail requests.
        if not queue.placement.voters.lacks_only_joining(self._peers.up, queue.batch[0].min_replies):
            return self.give_up(queue, codes.QUORUM_UNREACHABLE)
        mark("round-waits-for-joining-node")
        queue.requeue(queue.batch)
        queue.batch = []
        return self._pause(queue, MOVED_S, None)


def isolate_error(queue: KeyQueue) -> None:
    """Handle the batch of an aborted queue, so that only the operation that has caused an internal error fails.

    A batch of several operations is retried one by one.
    """
    operations = [op for op in queue.batch if op.on_result is not None]
    queue.batch = []
    if len(operations) > 1:
        for operation in operations:
            operation.runs_alone = True
        queue.requeue(operations)
    else:
        for operation in operations:
            fail(operation, codes.INTERNAL)
    queue.forget_failures()


def may_use_reserve(queue: KeyQueue) -> bool:
    """Return whether a round may run on a nearly full disk: it adds no data, or a ring change needs it (R187)."""
    is_streamed = queue.placement.voters.joining != 0
    return queue.key.startswith(RING_PREFIX) or all(
        is_read_or_delete(each) or (is_streamed and each.identity == ACCEPT_AGAIN) for each in queue.batch
    )
