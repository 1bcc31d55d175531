"""Decides which writes a nearly full disk still accepts (R68).

A node keeps some disk space in reserve. Once only that reserve is left, it accepts only these writes:

- A tombstone for a key that the replica stores.
- A Paxos round or other step that purges a deleted or expired key (R35). Without tombstones and purges, no space would
  ever be freed.
- A Paxos round that only reads and deletes. The coordinator declares such a round by sending `PrepareInReserve`.
- A round that ends a multi-key transaction, because readers wait for it.
- The steps of a membership change, because a new node brings space (R187).

This selection is safe, because the protocol lets a replica accept or reject any valid message. The accepted writes need
little space. A tombstone is stored without the value that it replaces (R95), and the other writes store no new value
from a client. Even these writes are rejected once the free space is only enough for the log and for compaction.
"""

from __future__ import annotations

from kvclient.wire.client_messages import CHECK_ETAG, CHECK_PRESENT
from kvclient.wire.values import NO_BALLOT, body_expires_ms, body_is_absent
from kvnode.core.model.crdt import DELETES
from kvnode.core.model.dedup import has_txn_state
from kvnode.core.model.edit import Edit
from kvnode.core.model.operation import EVICT, Operation
from kvnode.core.model.record import NO_RECORD, Entry, KeyState, Record
from kvnode.core.paxos.register import Register, Verdict, visible_body


def is_read_or_delete(operation: Operation) -> bool:
    """Return whether an operation only reads or deletes its key, so that it may run on a nearly full disk.

    Three kinds qualify: a client's read, an eviction, and a delete that is not part of a multi-key transaction. Other
    background Paxos rounds do not qualify, because they could complete a pending write. That write may be one that
    replicas have rejected for lack of space.
    """
    if operation.is_read:
        return operation.identity in (0, EVICT)
    return operation.txn_step is None and all(_deletes(step) for step in operation.steps)


def may_add_tombstone(operation: Operation) -> bool:
    """Return whether a read or delete may create a row for an absent key, as a delete that succeeds does (R110).

    The row may also serve only to record an outcome: any outcome of a retry, or a success with a supplied id (R23).
    """
    steps = operation.steps
    may_succeed = all(step.check not in (CHECK_ETAG, CHECK_PRESENT) for step in steps)
    stores_success = operation.has_supplied_id or any(step.crdt_op is None and not step.only_checks for step in steps)
    return not operation.is_read and (not operation.is_first_try or (may_succeed and stores_success))


def is_stored(key_state: KeyState) -> bool:
    """Return whether the replica has a record, a proposal or an eventual write of the key."""
    return bool(key_state.accepted_ballot or key_state.committed_ballot or key_state.overlay)


def admits_prepare(key_state: KeyState, now_ms: int) -> bool:
    """Return whether a nearly full disk accepts a Paxos Prepare for the key.

    It does if the key is deleted or expired, or has a transaction to finish.
    """
    body = key_state.accepted.body or visible_body(key_state)
    is_dead = bool(body) and (body_is_absent(body) or 0 < body_expires_ms(body) <= now_ms)
    return is_dead or _ends_transaction(key_state, NO_RECORD)


def admits_proposal(key_state: KeyState, record: Record) -> bool:
    """Return whether a nearly full disk accepts the Paxos proposal `record`.

    It does if the proposal deletes a stored key or ends a transaction.
    """
    return deletes_stored_key(key_state, record.body) or _ends_transaction(key_state, record)


def deletes_stored_key(key_state: KeyState, body: bytes) -> bool:
    """Return whether `body` is a tombstone for a key that the replica stores."""
    return is_stored(key_state) and body_is_absent(body)


def holds(key_state: KeyState, ballot: bytes, entry: Entry) -> bool:
    """Return whether a replica has the record chosen at `ballot` and the eventual write `entry`, or newer ones."""
    if ballot > key_state.committed_ballot and ballot != key_state.accepted_ballot:
        return False
    return not entry or Register(key_state, NO_BALLOT).store(entry) is not Verdict.DONE


def _ends_transaction(key_state: KeyState, record: Record) -> bool:
    """Return whether the proposal `record` may be finishing a transaction, and needs no additional disk space.

    Two conditions must hold (R54). The key's stored record must contain a transaction's lock or commit decision, and
    the proposal must be no larger than that stored record.
    """
    size = len(record.body) + len(record.dedup_table)
    return any(
        has_txn_state(held.dedup_table) and size <= len(held.body) + len(held.dedup_table)
        for held in (key_state.committed, key_state.accepted)
    )


def _deletes(step: Edit) -> bool:
    if step.crdt_op is not None:
        return step.crdt_op in DELETES.values()
    return not step.content and step.amount is None and not step.keeps_content
