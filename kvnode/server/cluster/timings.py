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
"""Time allowed for a Paxos round to finish after a replica has accepted its proposal, without the commit delay."""
_COMMIT_DELAY_S_MAX: Final = 0.1
"""The largest `commit_delay_s` at which an eventual write waits for a commit rather than query the replicas."""


def undecided_wait_s(limits: Limits) -> float:
    """Return how long an eventual write waits for a proposal's commit before it queries the other replicas (R7)."""
    return _ROUND_S + (limits.commit_delay_s if limits.commit_delay_s <= _COMMIT_DELAY_S_MAX else 0.0)


def undecided_query_s(limits: Limits) -> float:
    """Return the age at which a replica asks in the background whether a proposal that it accepted was chosen.

    The notification usually arrives well before that, unless `resolve_after_s` asks for an earlier decision.
    """
    return min(limits.resolve_after_s, limits.commit_delay_s + 6 * _ROUND_S)


# -- recovery after a restart (R65)

RECOVERY_QUERY_S: Final = 0.25
"""How long a key's recovery waits for the remaining replicas' digests once a quorum has replied."""
RECOVERY_S: Final = 1.0
"""How long a key's recovery waits for a quorum, and how long a watch or a peer's read waits for that recovery."""

assert RECOVERY_QUERY_S < RECOVERY_S / 2, "a silent replica must leave a waiting read time for a Paxos round"

# -- outages and reconnection


def freeze_s(limits: Limits) -> float:
    """Return the shortest gap between two ticks that counts as an outage (R113). Peers suspect no node sooner."""
    return TICK_S + max(1.0, limits.heartbeat_s)


def reconnection_s(limits: Limits) -> float:
    """Return the time within which a running node reconnects and reports its state."""
    return limits.reconnect_max_s + limits.heartbeat_s


def candidate_gone_s(limits: Limits) -> float:
    """Return how long a node that wants to join stays listed without another attempt to connect (R44)."""
    return max(15.0, 2 * limits.reconnect_max_s + limits.handshake_timeout_s)


# -- transactions

INTENT_GRACE_S: Final = 0.02
"""How long a node that is blocked by an intent waits before it queries the transaction's primary key.

The time doubles with each restart of the transaction. A query that reaches a node other than the coordinator aborts the
current try. Without the doubling, a transaction that takes longer than this could be aborted repeatedly.
"""
INTENT_DOUBLINGS_MAX: Final = 5
INTENT_WAIT_S: Final = 1.0
"""Maximum time for which an eventual operation waits for a transaction's intent to be resolved."""
TXN_REPLY_S: Final = 0.5
"""Timeout after which a transaction step is sent again, to the next replica if the first is unhealthy (R102)."""
TXN_STATUS_S: Final = 2.0
"""Total time allowed for querying a transaction's status."""
TXN_LAST_QUERY_MS: Final = 1000
"""How long after a transaction's deadline its status may still be queried at the primary."""

assert INTENT_GRACE_S * 2**INTENT_DOUBLINGS_MAX < INTENT_WAIT_S, "an abandoned intent must be resolved within the wait"
assert 2 * TXN_REPLY_S <= TXN_STATUS_S, "a query must be able to try a second replica"
assert TXN_LAST_QUERY_MS < KEEP_AFTER_DEADLINE_MS, "the primary must still have the outcome"

# -- changes of membership and store settings

REPORT_S: Final = 2.0
"""How long the node that changes the membership or the store settings waits for the other nodes' reports."""
HURRIED_REPORT_S: Final = 0.4
"""How long a status query waits for the nodes' reports while one is unhealthy, so that `kvnode status` stays fast."""
FENCED_S: Final = 4.0
"""How long a change of a store's type waits for the nodes' reports before it unblocks the store's writes (R121)."""
FENCE_ABANDONED_S: Final = 10.0
"""Time after which any node lifts a store's write fence, because the node that raised it may have failed."""
RING_UPDATE_JITTER_S: Final = 1.0
"""The longest random delay before a client is sent a new ring or new store settings."""
CLIENTS_FOLLOW_S: Final = 1.5
"""Time after which the connected clients are assumed to use new store settings."""

assert HURRIED_REPORT_S < REPORT_S
assert FENCED_S + REPORT_S < FENCE_ABANDONED_S, "a change that is still running must keep its fence"
assert RING_UPDATE_JITTER_S < CLIENTS_FOLLOW_S, "every client must have been sent the settings by then"
