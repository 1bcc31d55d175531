"""The timings of a node that depend on each other or on a setting, with the relations between them.

A timing that depends on a setting is derived from it, so that every valid `Limits` works. Relations between two
settings are checked in `kvnode.config`. A timing that concerns only one module stays in that module.
"""

from __future__ import annotations

from typing import Final

from kvclient.wire.status import SLOW_DISK
from kvnode.config import Limits
from kvnode.core.health import LIMITS_S, SLOT_S
from kvnode.core.health_table import MISSED_READS_S
from kvnode.core.model.dedup import KEEP_AFTER_DEADLINE_MS

# -- the tick

TICK_S: Final = 0.05
"""Interval of a node's periodic tick. All deadlines are checked on the tick instead of having a timer each."""

assert min(SLOT_S, LIMITS_S[SLOW_DISK], MISSED_READS_S) >= 2 * TICK_S, "these are measured in ticks"

# -- commit notifications

_ROUND_S: Final = 0.03
"""Time allowed for a Paxos round to finish after a replica has accepted its proposal.

It does not include `commit_delay_s`, the delay before the commit notification is sent.
"""
_COMMIT_DELAY_S_MAX: Final = 0.1
"""The largest value of `commit_delay_s` for which an eventual write waits for a delayed commit notification.

An eventual write must know whether a pending proposal on its key was chosen. If `commit_delay_s` exceeds this value,
the write asks the other replicas instead of waiting for the notification.
"""


def undecided_wait_s(limits: Limits) -> float:
    """Return how long an eventual write waits for the commit of a pending Paxos proposal on its key (R7).

    After that, it asks the other replicas whether the proposal was chosen.
    """
    return _ROUND_S + (limits.commit_delay_s if limits.commit_delay_s <= _COMMIT_DELAY_S_MAX else 0.0)


def undecided_query_s(limits: Limits) -> float:
    """Return how many seconds a replica waits before it asks whether a proposal that it accepted was chosen.

    The query runs in the background. It is rarely needed, because the coordinator's commit message normally arrives
    much sooner. The setting `resolve_after_s` caps the result.
    """
    return min(limits.resolve_after_s, limits.commit_delay_s + 6 * _ROUND_S)


# -- recovery after a restart (R65)

RECOVERY_QUERY_S: Final = 0.25
"""How long a restarted node waits for all other replicas when it asks them for a key's chosen value.

After this time, the replies of a quorum are enough.
"""
RECOVERY_S: Final = 1.0
"""How long a node waits for a quorum when it asks the other replicas for a key's chosen value (recovery).

The same limit applies when a watch, or another node's read, waits for a key's recovery.
"""

assert RECOVERY_QUERY_S < RECOVERY_S / 2, "a silent replica must leave a waiting read time for a Paxos round"

# -- outages and reconnection

LAG_S: Final = 3.0
"""How long a disk write or a peer's hints may be outstanding before a node counts as behind (R184)."""
NOTICE_S: Final = 1.0
"""The interval at which a peer repeats that its hints for a node are overdue."""

assert 2 * LAG_S + NOTICE_S < 10, "a write may wait for two disk writes, and must be visible within the bound of R185"

RECOMPARE_S: Final = 20.0
"""The interval of anti-entropy while a link is broken, and the delay of the second session after a failure (R226)."""


def freeze_s(limits: Limits) -> float:
    """Return how long this process must be paused before the node assumes that it has missed writes (R113).

    A shorter pause does not count, because it is too short for the other nodes to suspect this one.
    """
    return TICK_S + max(1.0, limits.heartbeat_s)


def reconnection_s(limits: Limits) -> float:
    """Return the longest time that another running node needs to reconnect to this one and send a heartbeat."""
    return limits.reconnect_max_s + limits.heartbeat_s


def incumbent_wait_s(limits: Limits, *, is_linked_elsewhere: bool) -> float:
    """Return how long a node's new process waits for the previous one to answer a heartbeat (R188).

    The wait is longer if the previous process still has a link at another address, which is unusual for a restart.
    """
    return min(limits.handshake_timeout_s, limits.link_silence_s if is_linked_elsewhere else limits.heartbeat_s) / 2


def candidate_gone_s(limits: Limits) -> float:
    """Return how long a node that wants to join stays listed without another attempt to connect (R44)."""
    return max(15.0, 2 * limits.reconnect_max_s + limits.handshake_timeout_s)


# -- transactions

INTENT_GRACE_S: Final = 0.02
"""How long an operation waits for a transaction's lock (intent) before it queries that transaction's status.

A status query aborts the transaction's current try, unless the query is answered by the node that coordinates the
transaction. To avoid aborting a slow transaction again and again, the wait doubles each time the transaction restarts.
"""
INTENT_DOUBLINGS_MAX: Final = 5
INTENT_WAIT_S: Final = 1.0
"""Maximum time that an eventually consistent read or write waits for a transaction to release its lock on the key."""
HOLD_S_MAX: Final = 0.5
"""After a round and this time, strong writes that are held for turns run as soon as any of those ends (R245)."""
TXN_CHECK_S: Final = 0.5
"""Interval at which a node checks the health of a replica that has not answered a transaction step (R210)."""
TXN_DEGRADED_S: Final = 2.0
"""How long a step waits for a replica that is degraded but responsive, before it also goes to another one.

Under load, nodes take turns at being degraded, and two replicas that run the same step preempt each other.
"""
TXN_STEP_S: Final = 10.0
"""Time allowed for one step that has no client's deadline: a status query, or the resolution of one intent."""
TXN_LAST_QUERY_MS: Final = 1000
"""How long after a transaction's deadline a node may still ask whether the transaction committed.

The query goes to the transaction's primary key, which records the outcome.
"""

assert INTENT_GRACE_S * 2**INTENT_DOUBLINGS_MAX < INTENT_WAIT_S, "an abandoned intent must be resolved within the wait"
assert TXN_CHECK_S < TXN_DEGRADED_S < TXN_STEP_S / 2, "a query must be able to try a second replica"
assert TXN_LAST_QUERY_MS < KEEP_AFTER_DEADLINE_MS, "the primary must still have the outcome"

# -- changes of membership and store settings

REPORT_S: Final = 2.0
"""How long a node waits for other nodes to report their state, for example during a membership change."""
HURRIED_REPORT_S: Final = 0.4
"""How long a status query or a change of store settings waits for the report of a suspected node.

The wait is short so that commands stay fast. A change of the ring, and the check that a store is empty, wait `REPORT_S`
for every node.
"""
FENCED_S: Final = 4.0
"""How long each step of a change of a store's type waits for all nodes to report that the store is empty (R121).

The store's writes are blocked meanwhile. After this time, the change is rejected and they are unblocked.
"""
FENCE_ABANDONED_S: Final = 10.0
"""How long a store may stay blocked for a change of its type before any node may unblock it.

The limit is needed because the node that runs the change may have failed.
"""
RING_UPDATE_JITTER_S: Final = 1.0
"""The longest random delay before a client is sent a new ring or new store settings."""
CLIENTS_FOLLOW_S: Final = 1.5
"""Time after which the connected clients are assumed to use new store settings."""

assert HURRIED_REPORT_S < REPORT_S
assert FENCED_S + REPORT_S < FENCE_ABANDONED_S, "a change that is still running must keep its fence"
assert RING_UPDATE_JITTER_S < CLIENTS_FOLLOW_S, "every client must have been sent the settings by then"
