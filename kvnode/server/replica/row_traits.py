"""The traits of a row that decide which background work it needs and how much it costs to handle."""

from __future__ import annotations

from kvclient.wire.values import body_is_absent
from kvnode.core.model.dedup import has_txn_state
from kvnode.core.model.record import ENTRY_BODY_AT, KeyState, expiry_ms
from kvnode.server.cluster.view import RING_PREFIX


def is_plain(key: bytes, key_state: KeyState) -> bool:
    """Return whether a key holds an ordinary value that needs no background work.

    It must have no tombstone, expiry time or transaction state, and must not be an internal key for membership changes.
    """
    committed = key_state.committed
    overlay = key_state.overlay
    if overlay and is_expiring(overlay, ENTRY_BODY_AT):
        return False
    if committed.body:
        if is_expiring(committed.body) or has_txn_state(committed.dedup_table):
            return False
    elif not overlay:
        return False  # the key has no value
    return not key.startswith(RING_PREFIX)


def is_expiring(body: bytes, at: int = 0) -> bool:
    """Return whether the encoded value at offset `at` is a tombstone or an empty CRDT, or has an expiry time."""
    return body_is_absent(body, at) or expiry_ms(body, at) > 0


def held_bytes(key_state: KeyState) -> int:
    """Return the total size of a key's accepted and committed values, deduplication tables, and eventual write."""
    accepted = key_state.accepted
    committed = key_state.committed
    records_bytes = len(accepted.body) + len(accepted.dedup_table) + len(committed.body) + len(committed.dedup_table)
    return records_bytes + len(key_state.overlay)
