"""When a Paxos round times out or gives way, and how long its retry waits (R18, R27).

`round_s` is the moving average of the duration of this node's rounds. Timeouts grow with it, because a loaded node
would otherwise retry rounds that are merely slow. `timeout_s` is the setting `round_timeout_s`.
"""

from __future__ import annotations

from math import inf
from typing import Final

from kvnode.config import Limits
from kvnode.core.paxos.proposer import Round
from kvnode.server.coordinator.strong.key_queue import KeyQueue, Setback, State

SLACK: Final = 4.0
"""The factor by which timeouts and backoffs exceed the expected duration of a round."""
_SPLIT_VOTE_S: Final = 0.1
"""The shortest timeout of a round with a split vote. It doubles with each retry, so that slow replicas can answer."""


def until_s(queue: KeyQueue, timeout_s: float, round_s: float) -> float:
    """Return the monotonic time at which the queue's round times out."""
    expected_s = timeout_s if Setback.TIMEOUT in queue.setbacks else min(round_s, timeout_s)
    return queue.since_s + max(timeout_s, SLACK * expected_s)


def split_vote_until_s(queue: KeyQueue, round_s: float) -> float:
    """Return the earlier timeout of a round with a split vote, and infinity for any other.

    The deciding replica may be unresponsive, while those that have answered would accept a higher ballot.
    """
    round_ = queue.round
    if queue.state is not State.VOTING or round_ is None or not round_.is_split:
        return inf
    return queue.since_s + max(_SPLIT_VOTE_S, SLACK * round_s) * 2.0 ** min(queue.attempts, 16)


def backoff_s_max(queue: KeyQueue, round_: Round, limits: Limits, round_s: float, now_s: float) -> float:
    """Return the upper bound of the random pause after the failed `round_`.

    After a preemption, the pause can be long enough for the competing coordinator to finish a whole round. With slow
    disks, coordinators would otherwise preempt each other until their deadlines. One slow replica does not lengthen
    the pause, because it does not raise the average duration of a round.
    """
    longest_s = min(limits.backoff_max_s, limits.backoff_min_s * 2.0 ** min(queue.attempts, 16))
    if round_.seen > round_.ballot:
        took_s = min(now_s - queue.since_s, limits.round_timeout_s, SLACK * round_s)
        longest_s = max(longest_s, SLACK * took_s)
    return longest_s


def must_postpone(queue: KeyQueue, timeout_s: float, round_s: float, now_s: float, now_ms: int) -> bool:
    """Return whether the running batch has delayed operations that need fewer replicas for too long (R27)."""
    if queue.state is not State.VOTING and queue.state is not State.READING:
        return False
    since_s = queue.since_s if queue.reading is None else queue.reading.started_s
    if now_s <= since_s + max(timeout_s, SLACK * round_s):
        return False
    delayed = queue.delayed_operations()
    if queue.awaits_slow_replica() and now_s <= since_s + SLACK * timeout_s:
        soon_ms = now_ms + round(1000 * timeout_s)
        return any(each.deadline_ms < soon_ms for each in delayed)
    return bool(delayed)
