"""Decide what the purge does next with a key, and when, from that key's row (R35).

For example, a session expires at noon in a store whose `gc_grace` is a day:

    Time         The row holds             `next_step`
    11:00        the value                 WAIT
    12:00        the expired value         FREE_EXPIRED, which usually anchors the tombstone too (R255)
    12:01        an anchored tombstone     WAIT
    next noon    an anchored tombstone     SETTLE, after which the replicas remove the row
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from kvclient.wire.values import body_expires_ms, body_is_absent
from kvnode.core.marks import mark
from kvnode.core.model import dedup
from kvnode.core.model.record import ENTRY_BODY_AT, KeyState, expiry_ms
from kvnode.core.paxos.register import visible_body

NEVER_MS: Final = 1 << 62
"""The due time of a permanent value."""


class Step(IntEnum):
    """What the purge does with a key that it checks."""

    FORGET = 0
    """The row is gone, or holds a permanent value."""
    WAIT = 1
    """The key is not due before `due_time_ms`."""
    AWAIT_DECISION = 2
    """The resolver or the proposer must first decide the key's proposal."""
    FREE_EXPIRED = 3
    """Replace an expired value with a committed tombstone (R63)."""
    FREE_DELETED = 4
    """Replace an eventual delete, and any value that it hides, with a committed tombstone (R95)."""
    ANCHOR = 5
    """Start the tombstone's grace period on all replicas."""
    RECONCILE = 6
    """The replicas differ, so a full Paxos round must anchor the tombstone."""
    SETTLE = 7
    """The grace period is over by this node's clock."""
    REMOVE = 8
    """This node has settled the tombstone, in an attempt that did not finish."""


def next_step(key_state: KeyState, now_ms: int, grace_ms: int, *, is_diverged: bool) -> Step:
    """Return the next step for a row. `is_diverged` means that some replica is known to have another tombstone."""
    body = visible_body(key_state)
    if not body:
        return Step.FORGET
    if key_state.accepted_ballot:
        mark("purge-finds-proposal")
        return Step.AWAIT_DECISION
    if is_settled(key_state) and not is_diverged:
        mark("purge-resumes-after-settle")
        return Step.REMOVE
    if not body_is_absent(body):
        return _step_for_value(body_expires_ms(body), now_ms)
    if key_state.overlay:
        mark("purge-finds-entry")
        return Step.FREE_DELETED
    return _step_for_tombstone(key_state, now_ms, grace_ms, is_diverged=is_diverged)


def _step_for_value(expires_ms: int, now_ms: int) -> Step:
    if not expires_ms:
        mark("purge-finds-new-value")
        return Step.FORGET
    return Step.WAIT if expires_ms > now_ms else Step.FREE_EXPIRED


def _step_for_tombstone(key_state: KeyState, now_ms: int, grace_ms: int, *, is_diverged: bool) -> Step:
    if dedup.ends_ms(key_state.committed.dedup_table) > now_ms:  # a client's retry may still need an outcome (R23)
        return Step.WAIT
    if is_diverged:
        return Step.RECONCILE
    if not key_state.anchored_ms:
        return Step.ANCHOR
    return Step.WAIT if now_ms - key_state.anchored_ms < grace_ms else Step.SETTLE


def due_time_ms(key_state: KeyState, grace_ms: int) -> int:
    """Return the Unix time at which the purge next has work to do on a key. It may have passed, or be `NEVER_MS`.

    That is when its value expires, its deduplication table may be dropped, or its tombstone's grace period ends.
    """
    body = visible_body(key_state)
    if not body_is_absent(body):
        return min(body_expires_ms(body) or NEVER_MS, NEVER_MS)
    if key_state.overlay or key_state.settled:
        return 0
    if key_state.anchored_ms:
        return key_state.anchored_ms + grace_ms
    return min(dedup.ends_ms(key_state.committed.dedup_table), NEVER_MS)


def needs_purge(key_state: KeyState) -> bool:
    """Return whether a row is a tombstone, or has a TTL."""
    body = visible_body(key_state)
    return bool(body) and (body_is_absent(body) or expiry_ms(body) > 0)


def steps_left(key_state: KeyState) -> int:
    """Return about how many steps the purge needs to remove a key, or 0 if the key is not its concern."""
    if not needs_purge(key_state):
        return 0
    if key_state.overlay or not body_is_absent(key_state.committed.body):
        return 3
    # A transaction that creates a key keeps its intent in a tombstone.
    return 0 if dedup.has_txn_state(key_state.committed.dedup_table) else 2


def has_value(key_state: KeyState) -> bool:
    """Return whether a deleted or expiring key still stores a value that a Paxos round must remove before the purge."""
    return not (body_is_absent(key_state.committed.body) and body_is_absent(key_state.overlay, ENTRY_BODY_AT))


def is_renewal(before: KeyState, after: KeyState) -> bool:
    """Return whether a key had a value with a TTL, and now has one that expires no earlier."""
    return 0 < _value_expiry_ms(before) <= _value_expiry_ms(after)


def _value_expiry_ms(key_state: KeyState) -> int:
    """Return the time at which the key's value expires, or 0 if it has no value or no TTL."""
    if key_state.overlay:
        return 0 if body_is_absent(key_state.overlay, ENTRY_BODY_AT) else expiry_ms(key_state.overlay, ENTRY_BODY_AT)
    return 0 if body_is_absent(key_state.committed.body) else expiry_ms(key_state.committed.body)


def is_in_grace(key_state: KeyState) -> bool:
    """Return whether the key is a tombstone whose grace period has begun, and that is not settled yet."""
    return key_state.anchored_ms > 0 and not (key_state.overlay or key_state.settled)


def is_settled(key_state: KeyState) -> bool:
    """Return whether the key is a settled tombstone that no eventual write has replaced."""
    return key_state.settled and not key_state.overlay
